//! Decides when planned deletions may run.
//!
//! A scan is not atomic, so a file that is being moved or saved can look deleted: a second scan has to confirm it. The
//! wait also lets an `rm -r` finish, so that it is judged as a whole. A hold covers that burst of deletions, and later
//! ones are judged separately.

#[cfg(test)]
mod tests;

use crate::model::{FEW_FILES, RelPath, WINDOW, is_mass_deletion};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

const CONFIRM_AFTER: Duration = Duration::from_millis(150);
/// Bounds the wait while new deletions keep coming.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// Deletions that this many scans find, with at most this pause between them, are one slow removal.
const SLOW_SCANS: u32 = 4;
const SLOW_PAUSE: Duration = Duration::from_secs(2);
const MAX_SLOW_WAIT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deletion {
    File,
    /// A directory or an ignore file. It is held with the files around it.
    Uncounted,
    /// The remote directory of a share, which its members would lose.
    Share,
    /// A file that a program removes in its normal work, or that the user has chosen to delete. It is never held.
    Routine,
}

pub type Paths = BTreeMap<RelPath, Deletion>;

#[derive(Default)]
pub struct Guard {
    /// Deletions that wait for their second scan.
    pending: Paths,
    burst: Option<Burst>,
    removal: Option<Removal>,
    held: Paths,
    /// Whether to hold all deletions of the first scan, because an earlier release stored a hold without its paths.
    holds_everything: bool,
    /// When the last hold began or grew, and the directory of its deletions.
    last_held: Option<(Instant, RelPath)>,
    /// The files whose deletion was allowed within [`WINDOW`], and when.
    recent: BTreeMap<RelPath, Instant>,
    /// The last few new files. Temporary files come and go without adding up to a hold.
    newest: VecDeque<RelPath>,
}

#[derive(Clone, Copy)]
struct Burst {
    first: Instant,
    last: Instant,
    is_held: bool,
}

/// A series of scans that each found more files deleted.
#[derive(Clone, Copy)]
struct Removal {
    first: Instant,
    last: Instant,
    scans: u32,
    is_held: bool,
}

impl Guard {
    /// Restores a stored hold. Earlier releases stored only the count `held_files`.
    pub fn new(held: Paths, held_files: u64) -> Guard {
        match count_files(&held) == held_files {
            true => Guard { held, ..Guard::default() },
            false => Guard { holds_everything: held_files > 0, ..Guard::default() },
        }
    }

    /// Returns those deletions from a scan that may run now. `is_decided` tells whether the scan would have found a
    /// path's deletion. `total` is the folder's number of files, or `None` if the user allows any number.
    pub fn admit(
        &mut self,
        is_decided: impl Fn(&RelPath) -> bool,
        mut found: Paths,
        total: Option<u64>,
        now: Instant,
    ) -> BTreeSet<RelPath> {
        self.held
            .retain(|path, _| found.get(path).map_or_else(|| !is_decided(path), |kind| *kind != Deletion::Routine));
        self.pending.retain(|path, _| found.contains_key(path) || !is_decided(path));
        if total.is_none() || self.held_files() == 0 {
            self.pending.append(&mut self.held);
            self.last_held = None;
        }
        found.retain(|path, _| !self.held.contains_key(path));
        let mut confirmed = BTreeSet::from_iter(found.keys().filter(|path| self.pending.contains_key(path)).cloned());
        let mut burst = self.burst.unwrap_or(Burst::at(now));
        if confirmed.len() < found.len() {
            burst.last = now;
        }
        let is_removing = self.is_removing(&found, now) && total.is_some();
        self.pending.extend(found);
        self.recent.retain(|path, at| total.is_some() && now < *at + WINDOW && !self.pending.contains_key(path));
        let continues = is_removing && self.removal.is_some_and(|removal| removal.is_held && removal.last == now);
        let joins = (burst.is_held || continues) && !self.held.is_empty();
        burst.is_held = total.is_some_and(|total| self.hold(total, joins, now));
        if let Some(removal) = self.removal.as_mut().filter(|_| burst.is_held) {
            (removal.first, removal.is_held) = (now, true);
        }
        self.holds_everything = false;
        let may_run = |kind: &Deletion| now >= burst.due() && (!is_removing || *kind == Deletion::Routine);
        confirmed.retain(|path| self.pending.get(path).is_some_and(may_run));
        for path in &confirmed {
            if self.pending.remove(path) == Some(Deletion::File) && total.is_some() && !self.newest.contains(path) {
                self.recent.insert(path.clone(), now);
            }
        }
        if now >= burst.due() {
            burst = Burst::at(now);
        }
        self.burst = (burst.is_held || !self.pending.is_empty()).then_some(burst);
        confirmed
    }

    /// Holds the deletion of a file, however few others there are.
    pub fn hold_file(&mut self, path: RelPath) {
        self.pending.remove(&path);
        self.held.insert(path, Deletion::File);
    }

    /// Notes the new files of one round. Each makes up for an earlier deletion in its directory.
    pub fn added(&mut self, files: &[&RelPath]) {
        let mut gains = BTreeMap::<RelPath, usize>::new();
        for path in files.iter().take_while(|_| !self.recent.is_empty()) {
            *gains.entry(path.parent()).or_default() += 1;
        }
        self.recent.retain(|path, _| {
            let Some(gain @ 1..) = gains.get_mut(&path.parent()) else { return true };
            *gain -= 1;
            false
        });
        if files.len() as u64 <= FEW_FILES {
            files.iter().for_each(|path| self.newest.push_front(RelPath::clone(path)));
            self.newest.truncate(FEW_FILES as usize);
        }
    }

    /// Extends the held deletions below `from` to `to`, until a scan shows whether the rename has happened.
    pub fn renaming(&mut self, from: &RelPath, to: &RelPath) {
        let moved = Vec::from_iter(from.below(&self.held).map(|(path, kind)| (path.moved(from, to), *kind)));
        self.held.extend(moved);
    }

    /// When the unconfirmed deletions need their second scan.
    pub fn due(&self) -> Option<Instant> {
        self.burst.map(Burst::due)
    }

    pub fn unconfirmed(&self) -> impl Iterator<Item = &RelPath> {
        self.pending.keys().chain(self.held.keys().take_while(|_| self.burst.is_some_and(|burst| burst.is_held)))
    }

    /// All deletions that wait, for a second scan or for the user.
    pub fn pending(&self) -> impl Iterator<Item = &RelPath> {
        self.pending.keys().chain(self.held.keys())
    }

    pub fn held(&self) -> &Paths {
        &self.held
    }

    /// Whether deleting this path has to wait for the user.
    pub fn holds(&self, path: &RelPath) -> bool {
        self.holds_everything || self.held.contains_key(path) || path.below(&self.held).next().is_some()
    }

    pub fn held_files(&self) -> u64 {
        count_files(&self.held)
    }

    /// Whether a slow `rm -r` is still running, which has to be judged as a whole.
    fn is_removing(&mut self, found: &Paths, now: Instant) -> bool {
        self.removal.take_if(|removal| now >= (removal.last + SLOW_PAUSE).min(removal.first + MAX_SLOW_WAIT));
        let is_known = |path: &RelPath| {
            self.pending.contains_key(path) || self.recent.contains_key(path) || self.newest.contains(path)
        };
        if count_files(found.iter().filter(|(path, _)| !is_known(path))) > 0 {
            let removal = self.removal.get_or_insert(Removal { first: now, last: now, scans: 1, is_held: false });
            removal.scans += u32::from(now > removal.last);
            removal.last = now;
        }
        self.removal.is_some_and(|removal| removal.scans >= SLOW_SCANS)
    }

    /// Moves implausible deletions to the hold. Returns whether the burst is held.
    fn hold(&mut self, total: u64, is_held: bool, now: Instant) -> bool {
        let (files, earlier) = (count_files(&self.pending), self.recent.len() as u64);
        let older = count_files(self.pending.iter().filter(|(path, _)| !self.newest.contains(path)));
        let left = total.saturating_sub(self.held_files());
        let mut shares = self.pending.iter().filter(|(_, kind)| **kind == Deletion::Share);
        let is_mass = files > 0 && self.holds_everything
            || is_many(files, left)
            || is_mass_deletion(files, 0, total)
            || shares.any(|(share, _)| count_files(share.below(&self.pending)) > 0);
        let adds_up = older > 0 && is_many(older + earlier, left + earlier);
        if is_mass || adds_up {
            self.last_held = Some((now, RelPath::common_directory(files_of(&self.pending))));
        }
        let is_held = is_held || is_mass || adds_up;
        if is_held {
            let joins = |path: &RelPath, kind: &mut Deletion| {
                *kind != Deletion::Routine && (is_mass || !self.newest.contains(path))
            };
            self.held.extend(self.pending.extract_if(.., joins));
            self.recent.clear();
        }
        self.extend_hold(now);
        let above = Vec::from_iter(self.pending.extract_if(.., |dir, _| dir.below(&self.held).next().is_some()));
        self.held.extend(above);
        is_held
    }

    /// Adds further deletions in the last hold's directory to that hold, because a slow `rm -r` continues there.
    fn extend_hold(&mut self, now: Instant) {
        let Some((_, dir)) = self.last_held.clone().filter(|(at, _)| now < *at + WINDOW) else { return };
        let continues = |path: &RelPath| path.is_within(&dir) && !self.newest.contains(path);
        let files = count_files(self.pending.iter().filter(|(path, _)| continues(path)));
        let earlier = self.recent.keys().filter(|path| path.is_within(&dir)).count() as u64;
        if files > 0 && files + earlier > FEW_FILES {
            self.held.extend(self.pending.extract_if(.., |path, kind| *kind != Deletion::Routine && continues(path)));
            self.last_held = Some((now, dir));
        }
    }
}

impl Burst {
    fn at(now: Instant) -> Burst {
        Burst { first: now, last: now, is_held: false }
    }

    fn due(self) -> Instant {
        (self.first + MAX_WAIT).min(self.last + CONFIRM_AFTER)
    }
}

/// A small folder may lose its files one after another.
fn is_many(files: u64, total: u64) -> bool {
    is_mass_deletion(files, 0, total.max(FEW_FILES + 1))
}

fn files_of(paths: &Paths) -> impl Iterator<Item = &RelPath> + Clone {
    paths.iter().filter(|(_, kind)| **kind == Deletion::File).map(|(path, _)| path)
}

fn count_files<'a>(paths: impl IntoIterator<Item = (&'a RelPath, &'a Deletion)>) -> u64 {
    paths.into_iter().filter(|(_, kind)| **kind == Deletion::File).count() as u64
}

pub fn held_message(files: u64) -> String {
    format!(
        "the deletion of {files} files is on hold; run kfs sync with --allow-deletes to apply it, or with --undo-deletes to get them back"
    )
}
