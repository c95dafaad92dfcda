//! What a folder syncs on this machine, and in which direction.

use super::{RelPath, Side, is_reserved};
use kfs_base::escape::shown;
use kfs_engines::error::{Result, ensure};
use kfs_engines::remote::names;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub const NOTHING_TO_REVERT: &str = "--revert needs a one-way folder; add --receive-only to discard local changes, or --send-only to discard remote ones";

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Choices {
    pub only: Selection,
    pub direction: Direction,
    /// `--no-delete`: the server keeps what is deleted locally.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_delete: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    #[default]
    TwoWay,
    SendOnly,
    ReceiveOnly,
}

/// The trees that are synced; empty for the whole folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection(BTreeSet<RelPath>);

impl Direction {
    /// The side that sync must not change.
    pub fn frozen(self) -> Option<Side> {
        match self {
            Direction::TwoWay => None,
            Direction::SendOnly => Some(Side::Local),
            Direction::ReceiveOnly => Some(Side::Remote),
        }
    }
}

impl Selection {
    /// Each path is relative to the folder `dir`, or absolute and inside it.
    pub fn parse(dir: &Path, paths: &[PathBuf]) -> Result<Selection> {
        let parse = |typed: &PathBuf| {
            let path = typed.strip_prefix(dir).unwrap_or(typed);
            ensure!(
                path.is_relative(),
                "{} is outside {}; give a path relative to that folder",
                shown(typed),
                shown(dir)
            );
            let names = names(path.as_os_str())?;
            let has_reserved = names.iter().any(|name| is_reserved(name.as_bytes()));
            ensure!(!has_reserved, "{} belongs to kfs and is never synced", shown(typed));
            Ok(names.iter().fold(RelPath::default(), |path, name| path.join(name.as_bytes())))
        };
        let paths: BTreeSet<RelPath> = paths.iter().map(parse).collect::<Result<_>>()?;
        Ok(if paths.iter().any(RelPath::is_root) { Selection::default() } else { Selection(paths) })
    }

    pub fn paths(&self) -> &BTreeSet<RelPath> {
        &self.0
    }

    /// The selected paths at or below `dir`, which is not the root.
    pub fn within<'a>(&'a self, dir: &'a RelPath) -> impl Iterator<Item = &'a RelPath> {
        self.0.get(dir).into_iter().chain(self.0.range(dir.join(b"")..).take_while(move |path| path.is_within(dir)))
    }

    /// Selects at `to` what is selected within `from`. Returns whether that adds anything.
    pub fn follow(&mut self, from: &RelPath, to: &RelPath) -> bool {
        let has_followed = |path: &RelPath| to.is_within(from) && path.is_within(to);
        let inside = self.within(from).filter(|path| !has_followed(path));
        let moved = Vec::from_iter(inside.map(|path| path.moved(from, to)));
        moved.iter().filter(|path| self.add(path)).count() > 0
    }

    /// Returns whether the tree is new.
    pub fn add(&mut self, tree: &RelPath) -> bool {
        !self.includes(tree, false) && self.0.insert(tree.clone())
    }

    /// Drops the paths within a directory that has been renamed.
    pub fn leave(&mut self, dir: &RelPath) {
        // An empty selection would be the whole folder.
        if !self.0.iter().all(|path| path.is_within(dir)) {
            self.0.retain(|path| !path.is_within(dir));
        }
    }

    /// The directories above a selected path are included, without their other entries.
    pub fn includes(&self, path: &RelPath, is_dir: bool) -> bool {
        self.0.is_empty() || path.is_within_any(&self.0) || is_dir && self.0.iter().any(|tree| tree.is_within(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(paths: &[&str]) -> Result<Selection> {
        Selection::parse(Path::new("/folder"), &Vec::from_iter(paths.iter().map(PathBuf::from)))
    }

    #[test]
    fn a_selection_has_its_trees_and_the_directories_above() {
        let only = parse(&["./a//b/", "/folder/c"]).unwrap();
        let includes = |path: &str| only.includes(&path.into(), true);
        assert_eq!(["a", "a/b", "a/b/x", "c"].map(includes), [true; 4]);
        assert_eq!(["a/x", "a/bb", "b"].map(includes), [false; 3]);
        assert!(!only.includes(&"a".into(), false));
        assert_eq!(parse(&["a", "."]).unwrap(), Selection::default());
    }

    #[test]
    fn paths_that_cannot_be_in_the_folder_are_refused() {
        for path in ["/other", "../a", "a/../../b", ".kfs/trash", &"x".repeat(256)] {
            assert!(parse(&[path]).is_err(), "{path}");
        }
    }
}
