//! Decides what a job does with each path, and in which order. It does no I/O.

#[cfg(test)]
mod tests;

use super::mass_deletion::is_mass_deletion;
use proto::Time;
use std::cmp::Reverse;
use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// What the planner knows of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    pub kind: Kind,
    /// For a source, the permissions that a copy may have.
    pub mode: u32,
    pub mtime: Time,
    /// What its copy adds to the progress and the quota.
    pub bytes: u64,
    /// The command names it, or it is the root of a share. Its mode may be what keeps a tree private.
    pub is_top: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Dir,
    File,
    Symlink,
    /// A device, fifo or socket, or a stream that is uploaded.
    Special,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Policy {
    pub existing: Existing,
    pub extras: Extras,
    /// Skip files whose target has a later mtime.
    pub keeps_newer: bool,
    /// Copy times. A mirror also copies modes to existing targets.
    pub preserves: bool,
    /// The carrier copies all attributes, and the target needs free quota for one file only.
    pub is_exact: bool,
    /// The target is on this machine, with this umask.
    pub local_umask: Option<u32>,
    /// Leave each path that is a shared folder on either side.
    pub skips_folders: bool,
    /// Enter only the directories that both sides have.
    pub is_shallow: bool,
}

/// What becomes of a file that has a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Existing {
    #[default]
    Replace,
    /// It is replaced if its content differs.
    Update,
    Skip,
    /// It fails if its content differs.
    Refuse,
}

/// What becomes of the entries that the source lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Extras {
    #[default]
    Keep,
    /// They go at once, which frees quota.
    DeleteFirst,
    /// A mirror: they go only if no path has failed, and many need consent.
    DeleteLast,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    Replace,
    /// Replaces a later edit, which needs consent.
    ReplaceNewer,
    /// Deletes the target, and creates the source. Only one of them is a directory.
    Displace,
    Delete,
    /// Both are directories.
    Merge,
    /// The target has the source's content.
    Equal,
    /// The target stays, although it has a source.
    Skip,
    /// The path is not part of the job. It keeps the directories above it.
    Spare,
    Refuse(Obstacle),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    IsDirectory,
    NotDirectory,
    IsSpecial,
    Differs,
    /// One side is a directory, and the other a link to a share that holds or should get its files.
    ShareLink,
}

/// One path of a plan. A plan lists its steps depth first and by name.
pub struct Step<T> {
    pub path: PathBuf,
    pub action: Action,
    pub source: Option<Facts>,
    pub target: Option<Facts>,
    /// It is, or lies in, a target that is displaced.
    pub is_in_the_way: bool,
    pub ends: T,
}

/// What a step sets on its target. A new entry has [`Policy::new_mode`], and a replacement keeps the old mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    pub mode: Option<u32>,
    pub mtime: Option<Time>,
}

/// The files that a mirror deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    pub files: u64,
    /// All files that the target has in the job.
    pub total: u64,
    pub needs_consent: bool,
}

impl Policy {
    pub fn deletes(&self) -> bool {
        self.extras != Extras::Keep
    }

    /// The action for a path that has a source. The caller compares content only if `is_equal` changes the result.
    pub fn decide(&self, source: &Facts, target: Option<&Facts>, is_named: bool, is_equal: bool) -> Action {
        let Some(target) = target else { return Action::Create };
        let is_local = self.local_umask.is_some();
        match (source.is_dir(), target.is_dir()) {
            (true, true) => Action::Merge,
            _ if self.existing == Existing::Skip => Action::Skip,
            (false, false) if is_local && target.kind == Kind::Special => Action::Refuse(Obstacle::IsSpecial),
            (false, false) => self.decide_file(source, target, is_equal),
            _ if self.existing == Existing::Refuse => Action::Refuse(Obstacle::Differs),
            // A local symlink is never followed, because an earlier download may have made it.
            (true, false) if self.is_exact || is_local && target.kind == Kind::Symlink => Action::Replace,
            _ if self.deletes() && (self.is_exact || !is_named) => Action::Displace,
            _ => Action::Refuse(Obstacle::of(target)),
        }
    }

    fn decide_file(&self, source: &Facts, target: &Facts, is_equal: bool) -> Action {
        let is_newer = source.kind != Kind::Special && target.mtime > source.mtime;
        match self.existing {
            _ if is_newer && self.keeps_newer => Action::Skip,
            Existing::Replace => Action::Replace,
            _ if is_equal => Action::Equal,
            Existing::Refuse => Action::Refuse(Obstacle::Differs),
            _ if is_newer && self.protects(target) => Action::ReplaceNewer,
            _ => Action::Replace,
        }
    }

    /// Whether a later edit of this target would be kept. A restore is meant to undo edits.
    pub fn protects(&self, target: &Facts) -> bool {
        self.keeps_newer || self.existing == Existing::Update && target.kind == Kind::File && !self.is_exact
    }

    /// The owner must be able to fill a local directory.
    pub fn new_mode(&self, source: &Facts) -> u32 {
        source.mode | if source.is_dir() && self.local_umask.is_some() { 0o700 } else { 0 }
    }

    pub fn attributes(&self, action: Action, source: &Facts, target: Option<&Facts>) -> Attributes {
        // An update needs the sources' times, or its next run would take a copy for a later edit.
        let is_update = self.existing == Existing::Update && !source.is_dir() && action != Action::Equal;
        let is_current = action == Action::Equal && target.is_some_and(|old| old.mtime == source.mtime);
        let sets_mtime = (self.preserves || is_update) && !is_current && source.kind != Kind::Special;
        Attributes {
            mode: target.and_then(|old| self.carried_mode(source, old)),
            mtime: sets_mtime.then_some(source.mtime),
        }
    }

    /// Only a job that deletes makes the target an exact copy, which may open it to more users. It never does that to a
    /// top directory. The umask limits only the bits that are added.
    fn carried_mode(&self, source: &Facts, old: &Facts) -> Option<u32> {
        let is_mirror = self.preserves && (self.existing == Existing::Update || self.deletes());
        let is_alike = source.kind == old.kind && matches!(old.kind, Kind::File | Kind::Dir);
        let is_top_dir = old.is_dir() && (source.is_top || old.is_top);
        let executable_by_readers = (old.mode & 0o044) >> 2;
        let allowed = if self.deletes() && !is_top_dir { 0o777 } else { 0o700 | old.mode | executable_by_readers };
        let unmasked = old.mode | !self.local_umask.unwrap_or(0);
        let mode = (old.mode & 0o7000) | (self.new_mode(source) & allowed & unmasked & 0o777);
        (is_mirror && is_alike && mode != old.mode).then_some(mode)
    }
}

impl Facts {
    pub fn is_dir(&self) -> bool {
        self.kind == Kind::Dir
    }
}

impl Obstacle {
    /// For a target of the other type than its source.
    pub fn of(target: &Facts) -> Obstacle {
        if target.is_dir() { Obstacle::IsDirectory } else { Obstacle::NotDirectory }
    }
}

impl<T> Step<T> {
    pub fn writes(&self) -> bool {
        matches!(self.action, Action::Create | Action::Replace | Action::ReplaceNewer | Action::Displace)
    }

    pub fn has_dir_source(&self) -> bool {
        self.source.is_some_and(|source| source.is_dir())
    }

    pub fn has_dir_target(&self) -> bool {
        self.target.is_some_and(|target| target.is_dir())
    }

    /// The target that the copy replaces, unless that is deleted first.
    pub fn replaced(&self) -> Option<&Facts> {
        self.target.as_ref().filter(|_| self.action != Action::Displace)
    }

    fn depth(&self) -> usize {
        self.path.iter().filter(|name| *name != "/" && *name != ".").count()
    }
}

impl Loss {
    pub fn of<T>(steps: &[Step<T>], removals: &[&Step<T>]) -> Loss {
        let files = removals.iter().filter(|step| !step.has_dir_target()).count() as u64;
        let sources = || steps.iter().filter(|step| step.source.is_some() && !step.has_dir_source());
        let remaining = sources().filter(|step| step.replaced().is_some()).count() as u64;
        let new = sources().count() as u64 - remaining;
        let total = files + remaining;
        // The source may be a disk that is not mounted.
        let has_empty_source = files > 0 && remaining + new == 0;
        Loss { files, total, needs_consent: has_empty_source || is_mass_deletion(files, new, total) }
    }
}

/// The steps whose targets can be deleted, because nothing in them is spared.
pub fn removals<T>(steps: &[Step<T>]) -> Vec<&Step<T>> {
    let mut kept = Kept::default();
    let spared = steps.iter().filter(|step| step.action == Action::Spare);
    spared.filter_map(|step| step.path.parent()).for_each(|dir| kept.add(dir));
    let deletes = |step: &&Step<T>| matches!(step.action, Action::Delete | Action::Displace);
    steps.iter().filter(deletes).filter(|step| !kept.contains(&step.path)).collect()
}

/// Batches of deletions that may run at once: all files, and then the directories from the bottom up.
pub fn bottom_up<T>(steps: Vec<&Step<T>>) -> Vec<Vec<&Step<T>>> {
    batches(steps, |step| step.has_dir_target().then(|| Reverse(step.depth())))
}

/// Batches of directories that may be created at once.
pub fn top_down<T>(steps: Vec<&Step<T>>) -> Vec<Vec<&Step<T>>> {
    batches(steps, Step::depth)
}

/// Files that shrink, and then those that grow, each in the order that needs the least free quota.
pub fn thriftily<T>(mut steps: Vec<&Step<T>>) -> Vec<Vec<&Step<T>>> {
    let [new, old] = [|step: &Step<T>| step.source, |step: &Step<T>| step.replaced().copied()]
        .map(|side| move |step: &Step<T>| side(step).map(|facts| facts.bytes));
    let grows = |step: &Step<T>| new(step) > old(step);
    steps.sort_by_key(|step| if grows(step) { (None, Reverse(old(step))) } else { (new(step), Reverse(None)) });
    batches(steps, grows)
}

/// The steps with each key, in the order of the keys.
pub fn batches<T, K: Ord>(steps: Vec<&Step<T>>, key: impl Fn(&Step<T>) -> K) -> Vec<Vec<&Step<T>>> {
    let mut batches = std::collections::BTreeMap::<K, Vec<_>>::new();
    steps.into_iter().for_each(|step| batches.entry(key(step)).or_default().push(step));
    batches.into_values().collect()
}

/// Paths that stay, with the directories above them.
#[derive(Default)]
pub struct Kept<'a>(HashSet<&'a Path>);

impl<'a> Kept<'a> {
    pub fn add(&mut self, path: &'a Path) {
        for path in path.ancestors() {
            if !self.0.insert(path) {
                break;
            }
        }
    }

    pub fn contains(&self, path: &Path) -> bool {
        self.0.contains(path)
    }
}
