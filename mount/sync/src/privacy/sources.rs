//! Tracks the files that rules come from, so that no transfer overtakes a change of its rules.

use crate::local::Disk;
use crate::model::{GIT_IGNORE_FILE, GIT_MARKER, Items, RelPath, Scope, Side, Skip};
use crate::plan::{Action, Step};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// The most symlinks to follow, as in the kernel.
const MAX_LINKS: usize = 40;

/// For each directory whose ignore file is a symlink, the paths that it leads through.
pub type Links = BTreeMap<RelPath, Vec<RelPath>>;

#[derive(Default)]
pub struct Sources {
    links: Links,
    /// The topmost directories of the last scan that obey `.gitignore` files.
    git_dirs: BTreeSet<RelPath>,
    /// Sources whose remote version has yet to arrive.
    awaited: BTreeSet<RelPath>,
}

impl Sources {
    pub fn begin_round(&self, scope: &mut Scope) {
        for (dir, targets) in &self.links {
            if targets.iter().any(|target| scope.covers(target)) {
                scope.add_tree(dir.clone());
                targets.iter().for_each(|target| scope.add_entry(target.clone()));
            }
        }
    }

    pub fn scanned(&mut self, scope: &Scope, links: Links, git_dirs: BTreeSet<RelPath>) {
        self.git_dirs = git_dirs;
        self.links.retain(|dir, _| !scope.covers_tree(dir));
        self.links.extend(links);
        self.awaited.retain(|source| !scope.covers(source));
    }

    /// The directories that take rules from this path, or from a link's target below it.
    pub fn governed_by<'a>(&'a self, path: &'a RelPath) -> impl Iterator<Item = RelPath> + 'a {
        let linked = self.links.iter().filter(|(_, targets)| targets.iter().any(|target| target.is_within(path)));
        let is_unused = path.name() == GIT_IGNORE_FILE.as_bytes() && !self.obeys_git(path);
        linked.map(|(dir, _)| dir.clone()).chain(path.ruled_dir().filter(|_| !is_unused))
    }

    pub fn obeys_git(&self, path: &RelPath) -> bool {
        path.is_within_any(&self.git_dirs)
    }

    /// Marks the sources that the server has deleted, and without which local files could become public.
    pub fn mark_needed(&self, items: &mut Items, frozen: Option<Side>) {
        let ignored = items.iter().filter(|(_, item)| item.skip() == Some(Skip::Ignored) && item.now.local.is_some());
        let dirs = BTreeSet::from_iter(ignored.flat_map(|(path, _)| path.ancestry()).map(|path| path.parent()));
        for (path, item) in items.iter_mut().filter(|(_, item)| item.now.remote.is_none() && item.base.is_some()) {
            let is_source = item.now.local.is_some_and(|node| !node.is_dir() || path.is_git_marker());
            let is_kept = is_source && frozen != Some(Side::Local);
            // A needless marker must not keep a deleted project alive.
            let is_needed = |dir: &RelPath| !path.is_git_marker() || self.git_dirs.contains(dir);
            item.covers_files = is_kept && self.governed_by(path).any(|dir| dirs.contains(&dir) && is_needed(&dir));
        }
    }

    /// Drops transfers that incoming rules may exclude. Their arrival rescans the directory.
    pub fn postpone_transfers(&mut self, actions: &mut Vec<Action>) {
        for Action { path, step } in actions.iter() {
            let is_incoming =
                matches!(step, Step::Copy(Side::Local) | Step::Compare | Step::Rename { side: Some(Side::Local), .. })
                    || *step == Step::Mkdir(Side::Local) && path.is_git_marker();
            if is_incoming && self.governed_by(path).next().is_some() {
                self.awaited.insert(path.clone());
            }
        }
        let dirs = self.awaited.iter().flat_map(|source| self.governed_by(source)).collect();
        actions.retain(|Action { path, step }| {
            // A source waits only for those of higher directories.
            let waits = |subject: RelPath| !subject.is_root() && subject.parent().is_within_any(&dirs);
            let is_transfer = matches!(step, Step::Copy(_) | Step::Compare | Step::Mkdir(_));
            // The directory that a source arrives in waits like that source.
            let inner = (*step == Step::Mkdir(Side::Local)).then(|| path.join(GIT_MARKER.as_bytes()));
            let source = inner.filter(|marker| path.is_dot_git() && self.awaited.contains(marker));
            !is_transfer || !self.governed_by(source.as_ref().unwrap_or(path)).chain([path.clone()]).all(waits)
        });
    }
}

/// The symlinks in the folder that opening `link` follows, and the file at their end, which may be missing.
pub fn follow_links(disk: &Disk, link: &RelPath) -> Vec<RelPath> {
    let (mut passed, mut at) = (Vec::new(), disk.join(&link.parent()));
    resolve(&mut at, RelPath::new(link.name()).as_path(), &mut passed);
    let inside = passed.iter().chain([&at]).filter_map(|path| path.strip_prefix(&disk.root).ok());
    inside.map(|path| RelPath::new(path.as_os_str().as_bytes())).collect()
}

fn resolve(at: &mut PathBuf, path: &Path, passed: &mut Vec<PathBuf>) {
    for part in path.components().filter(|part| *part != Component::CurDir) {
        let next = at.join(part);
        match next.read_link() {
            _ if part == Component::ParentDir => _ = at.pop(),
            Ok(target) if passed.len() < MAX_LINKS => {
                passed.push(next);
                resolve(at, &target, passed);
            }
            _ => *at = next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_wait_for_linked_rules_until_they_arrive() {
        let action = |path: &str, side| Action { path: path.into(), step: Step::Copy(side) };
        let [rules, inside, outside] =
            [action("d/e/rules", Side::Local), action("d/key", Side::Remote), action("key", Side::Remote)];
        let (mut sources, mut scope) = (Sources::default(), Scope::default());
        let mut round = |scope: &Scope, mut actions: Vec<Action>| {
            sources.scanned(scope, Links::from([("d".into(), vec!["d/e/rules".into()])]), BTreeSet::new());
            sources.postpone_transfers(&mut actions);
            actions
        };
        assert_eq!(round(&scope, vec![rules.clone(), inside.clone(), outside.clone()]), [rules, outside]);
        assert_eq!(round(&scope, vec![inside.clone()]), [], "the download has failed");
        scope.add_everything();
        assert_eq!(round(&scope, vec![inside.clone()]), [inside]);
    }
}
