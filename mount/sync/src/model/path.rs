//! Paths inside a synced folder, and sets of paths to scan.

use kfs_base::escape::printable;
use proto::message::Change;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub use kfs_engines::remote::git_marker::GIT_MARKER;
pub use kfs_engines::transfer::own_files::STATE_DIR;

pub const IGNORE_FILE: &str = ".kfsignore";
pub const GIT_IGNORE_FILE: &str = ".gitignore";
pub const DOT_GIT: &str = ".git";
pub const RULE_FILES: [&str; 3] = [IGNORE_FILE, GIT_IGNORE_FILE, GIT_MARKER];
/// Entries of [`STATE_DIR`].
pub const LOCK_FILE: &str = "lock";
pub const STATE_FILE: &str = "state";
pub const STAGING_DIR: &str = "tmp";
pub const STATUS_FILE: &str = "status.json";
/// A larger scope becomes the whole folder.
const MAX_SCOPE_PATHS: usize = 100_000;

/// Names joined by slashes; empty for the root. A directory sorts before its content.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RelPath(#[serde(with = "serde_bytes")] Box<[u8]>);

impl RelPath {
    pub fn new(bytes: &[u8]) -> RelPath {
        RelPath(bytes.into())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }

    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    pub fn join(&self, name: &[u8]) -> RelPath {
        if self.is_root() { RelPath::new(name) } else { RelPath([self.bytes(), name].join(&b'/').into()) }
    }

    pub fn name(&self) -> &[u8] {
        self.0.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
    }

    /// The root is its own parent.
    pub fn parent(&self) -> RelPath {
        RelPath::new(&self.0[..self.0.len().saturating_sub(self.name().len() + 1)])
    }

    /// The path and the directories above it, without the root.
    pub fn ancestry(&self) -> impl Iterator<Item = RelPath> + use<> {
        std::iter::successors(Some(self.clone()), |path| Some(path.parent())).take_while(|path| !path.is_root())
    }

    pub fn depth(&self) -> usize {
        self.0.iter().filter(|byte| **byte == b'/').count()
    }

    pub fn is_within(&self, dir: &RelPath) -> bool {
        Change::relative(&dir.0, &self.0).is_some()
    }

    pub fn is_within_any(&self, dirs: &BTreeSet<RelPath>) -> bool {
        dirs.first().is_some_and(|first| first.is_root() || self.ancestry().any(|path| dirs.contains(&path)))
    }

    /// The entries of `map` that are inside this directory, which is not the root.
    pub fn below<'a, T>(&self, map: &'a BTreeMap<RelPath, T>) -> std::collections::btree_map::Range<'a, RelPath, T> {
        let [from, to] = [b'/', b'/' + 1].map(|byte| RelPath([self.bytes(), &[byte]].concat().into()));
        map.range(from..to)
    }

    /// Whether `paths` has one inside this directory, which is not the root.
    pub fn has_below(&self, paths: &BTreeSet<RelPath>) -> bool {
        paths.range(self.join(b"")..).next().is_some_and(|path| path.is_within(self))
    }

    /// This path after `from`, which contains it, was renamed.
    pub fn moved(&self, from: &RelPath, to: &RelPath) -> RelPath {
        RelPath([to.bytes(), &self.0[from.0.len()..]].concat().into())
    }

    /// The lowest directory above all of these paths.
    pub fn common_directory<'a>(paths: impl Iterator<Item = &'a RelPath> + Clone) -> RelPath {
        let first = paths.clone().next().cloned().unwrap_or_default();
        first.parent().ancestry().find(|dir| paths.clone().all(|path| path.is_within(dir))).unwrap_or_default()
    }

    /// Whether the file can change the rules of its directory.
    pub fn may_have_rules(&self) -> bool {
        RULE_FILES.iter().any(|name| name.as_bytes() == self.name())
    }

    /// The directory whose rules the file can change. A marker in `.git` applies to the work tree.
    pub fn ruled_dir(&self) -> Option<RelPath> {
        let dir = self.may_have_rules().then(|| self.parent())?;
        Some(if self.is_git_marker() && dir.is_dot_git() { dir.parent() } else { dir })
    }

    pub fn is_git_marker(&self) -> bool {
        self.name() == GIT_MARKER.as_bytes()
    }

    pub fn is_dot_git(&self) -> bool {
        self.name() == DOT_GIT.as_bytes()
    }

    pub fn is_ignore_file(&self) -> bool {
        self.name() == IGNORE_FILE.as_bytes()
    }

    /// Whether it is a `.git`, or inside one.
    pub fn is_in_dot_git(&self) -> bool {
        self.0.split(|byte| *byte == b'/').any(|name| name == DOT_GIT.as_bytes())
    }

    pub fn may_be_git_index(&self) -> bool {
        self.name() == b"index"
    }
}

#[cfg(test)]
impl From<&str> for RelPath {
    fn from(text: &str) -> RelPath {
        RelPath::new(text.as_bytes())
    }
}

impl fmt::Display for RelPath {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&printable(if self.is_root() { b"." } else { &self.0 }))
    }
}

impl fmt::Debug for RelPath {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

/// The paths that a round scans, besides the directories that lead there.
#[derive(Default)]
pub struct Scope {
    entries: BTreeSet<RelPath>,
    trees: BTreeSet<RelPath>,
}

impl Scope {
    /// Leaves out a directory's content, unless the directory turns out to be new, gone or replaced.
    pub fn add_entry(&mut self, path: RelPath) {
        if let Some(dir) = path.ruled_dir() {
            self.add_tree(dir);
        } else if self.entries.len() >= MAX_SCOPE_PATHS {
            self.add_tree(path.parent());
        } else if !path.is_root() {
            self.entries.insert(path);
        }
    }

    pub fn add_tree(&mut self, path: RelPath) {
        self.trees.insert(path.ruled_dir().unwrap_or(path));
    }

    pub fn add_everything(&mut self) {
        *self = Scope { entries: BTreeSet::new(), trees: BTreeSet::from([RelPath::default()]) };
    }

    /// Bounds a scope that grows while no round runs.
    pub fn limit(&mut self) {
        if self.trees.len() > MAX_SCOPE_PATHS {
            self.add_everything();
        }
    }

    pub fn paths(&self) -> impl Iterator<Item = &RelPath> {
        self.entries.union(&self.trees)
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.trees.is_empty()
    }

    pub fn is_everything(&self) -> bool {
        self.covers_tree(&RelPath::default())
    }

    pub fn covers_tree(&self, path: &RelPath) -> bool {
        path.is_within_any(&self.trees)
    }

    pub fn covers(&self, path: &RelPath) -> bool {
        self.entries.contains(path) || self.covers_tree(path)
    }
}
