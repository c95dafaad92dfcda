//! Says why some paths of a synced folder may differ from the server, and what the user can do.

use super::{Line, List, Report};
use crate::model::RelPath;
use crate::safety::{Deletion, Paths, held_message};
use kfs_base::escape::{quoted, shown};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// All text is escaped for terminals.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lag {
    Stopped {
        held_files: u64,
    },
    Busy,
    Held {
        files: u64,
    },
    Failed {
        path: String,
        reason: String,
    },
    /// Sync leaves the path out on purpose.
    Omitted {
        path: String,
    },
    /// The report lists only some of its problems.
    Unknown,
}

impl Lag {
    /// Why `paths` still differ from the server, although sync has nothing left to do there.
    pub(super) fn of_idle(paths: &BTreeSet<RelPath>, held: &Paths, report: &Report) -> Option<Lag> {
        let files = held.iter().filter(|(path, kind)| **kind == Deletion::File && path.is_within_any(paths)).count();
        if files > 0 {
            return Some(Lag::Held { files: files as u64 });
        }
        let find = |list: &List| {
            let is_meant = |line: &&Line| !line.is_harmless && paths.iter().any(|path| line.overlaps(path));
            list.items.iter().find(is_meant).cloned()
        };
        let omitted = [&report.skipped, &report.differences];
        // Ignored paths further down do not count, as for `kfs flush`.
        let ignored = report.ignored.items.iter().find(|line| paths.iter().any(|path| line.covers(path)));
        find(&report.errors)
            .map(|Line { path, reason, .. }| Lag::Failed { path, reason })
            .or_else(|| omitted.into_iter().find_map(find).map(|line| Lag::Omitted { path: line.path }))
            .or_else(|| ignored.map(|line| Lag::Omitted { path: line.path.clone() }))
            .or_else(|| omitted.into_iter().chain([&report.errors]).any(List::is_cut).then_some(Lag::Unknown))
    }

    /// Like [`Lag::of_idle`], for paths of a stopped sync that have nothing to send.
    pub fn of_last_run(dir: &Path, paths: &[PathBuf]) -> Option<Lag> {
        let paths = BTreeSet::from_iter(paths.iter().map(|path| RelPath::new(path.as_os_str().as_bytes())));
        Lag::of_idle(&paths, &Paths::new(), &super::saved(dir))
    }

    /// Whether a running sync cannot catch up without the user.
    pub fn is_stuck(&self) -> bool {
        matches!(self, Lag::Held { .. } | Lag::Failed { .. })
    }

    pub fn describe(&self, folder: &Path) -> String {
        let (dir, word) = (shown(folder), quoted(folder));
        match self {
            Lag::Stopped { held_files: 0 } => format!("sync is not running in {dir}; run `kfs sync --once {word}`"),
            Lag::Stopped { held_files } => format!("sync is not running in {dir}, and {}", held_message(*held_files)),
            Lag::Busy => format!("the sync of {dir} is behind; wait for it with `kfs flush {word}`"),
            Lag::Held { files } => format!("in {dir}, {}", held_message(*files)),
            Lag::Failed { path, reason } => format!("cannot sync {path} in {dir}: {reason}"),
            Lag::Omitted { path } => format!("sync leaves out {path}; see .kfsignore and `kfs status -v {word}`"),
            Lag::Unknown => format!("many paths in {dir} are not synced; see `kfs status {word}`"),
        }
    }
}

/// Whether `path` is at, below or above one of `paths`.
pub(super) fn overlaps(path: &RelPath, paths: &BTreeSet<RelPath>) -> bool {
    paths.iter().any(|other| path.is_within(other) || other.is_within(path))
}

impl List {
    pub(super) fn may_have(&self, path: &RelPath) -> bool {
        self.is_cut() || self.items.iter().any(|line| line.overlaps(path))
    }

    /// Whether a path at or below `tree` may have a question that `flag` answers.
    pub(super) fn may_ask_for(&self, flag: &str, tree: &RelPath) -> bool {
        self.is_cut()
            || self.items.iter().any(|line| line.reason.contains(flag) && (tree.is_root() || line.is_within(tree)))
    }

    fn is_cut(&self) -> bool {
        self.count > self.items.len()
    }
}

impl Line {
    pub(super) fn covers(&self, path: &RelPath) -> bool {
        self.path == "." || path.ancestry().any(|above| above.to_string() == self.path)
    }

    fn overlaps(&self, path: &RelPath) -> bool {
        self.covers(path) || self.is_within(path)
    }

    fn is_within(&self, path: &RelPath) -> bool {
        // One odd byte makes a whole path appear escaped.
        let spellings = [path.to_string(), path.bytes().escape_ascii().to_string()];
        spellings.iter().any(|dir| Path::new(&self.path).starts_with(dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_is_ignored_now_is_not_in_sync() {
        let report = Report { ignored: List::of([RelPath::from("a/out")].iter()), ..Report::default() };
        let lag = |path: &str| Lag::of_idle(&BTreeSet::from([path.into()]), &Paths::new(), &report);
        assert_eq!(lag("a/out/file"), Some(Lag::Omitted { path: "a/out".to_owned() }));
        assert_eq!(lag("a"), None);
    }

    #[test]
    fn only_problems_at_above_or_below_the_path_count() {
        let held = Paths::from([("held/file".into(), Deletion::File)]);
        let errors = List::with_reasons([(&RelPath::from("a/bad"), "quota")].into_iter());
        let report = Report { errors, differences: List::of([RelPath::from("mine")].iter()), ..Report::default() };
        let lag = |path: &str, held: &Paths| Lag::of_idle(&BTreeSet::from([path.into()]), held, &report);
        assert_eq!(lag("held", &held), Some(Lag::Held { files: 1 }));
        assert_eq!(lag("mine", &held), Some(Lag::Omitted { path: "mine".to_owned() }));
        assert_eq!([lag("a/ba", &held), lag("held/other", &held)], [None, None]);
        for path in ["", "a", "a/bad", "a/bad/below"] {
            assert!(matches!(lag(path, &Paths::new()), Some(Lag::Failed { .. })), "{path}");
        }
    }
}
