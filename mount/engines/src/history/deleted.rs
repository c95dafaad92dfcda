//! Lists deleted names.
//!
//! A directory that was deleted and created again has a new inode. Its deleted names include those of its predecessors.

use super::is_internal;
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, Tree, child, no_directory};
use kfs_client::reply::HistoryPage;
use proto::message::{Attr, FileKind, FormerEntry, HistoryRequest, Version};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

/// The directories that have had one path.
pub struct Directory {
    pub path: OsString,
    pub live: Option<Ino>,
    predecessors: BTreeSet<Ino>,
}

/// The deleted and renamed entries of a [`Directory`].
#[derive(Default)]
pub struct FormerNames {
    latest: BTreeMap<Name, FormerEntry>,
    directories: BTreeMap<Name, BTreeSet<Ino>>,
}

/// Lists the deleted names of a directory in name order, each with its last version.
pub async fn list(tree: &Tree, path: &OsStr) -> anyhow::Result<Vec<(Name, Version)>> {
    tree.session.mark_now().await?;
    let dir = Directory::open(tree, path, &tree.names(path)?).await?;
    let current = match dir.live {
        Some(ino) => tree.entries(ino).await?,
        None if dir.predecessors.is_empty() => return Err(no_directory(path).into()),
        None => BTreeMap::new(),
    };
    Ok(dir.former_names(tree, None).await?.deleted(&current))
}

impl Directory {
    /// Follows `names` from the root of the tree that holds `path`.
    pub async fn open(tree: &Tree, path: &OsStr, names: &[Name]) -> Result<Directory, RemoteError> {
        let mut dir = Directory { path: tree.root_path(path)?, live: Some(tree.root), predecessors: BTreeSet::new() };
        for name in names {
            let path = child(&dir.path, name);
            let (mut former, current) = tokio::try_join!(dir.former_names(tree, Some(name)), tree.find(&path))?;
            dir = former.directory(path, name, current.as_ref());
        }
        Ok(dir)
    }

    pub fn has_existed(&self) -> bool {
        self.live.is_some() || !self.predecessors.is_empty()
    }

    /// The deleted directory that a past tree has, under any path.
    pub(super) async fn predecessor_in(&self, past: &Tree) -> Result<Option<Attr>, RemoteError> {
        for ino in self.predecessors.iter().rev() {
            if let Some(attr) = past.linked_inode(&self.path, *ino).await? {
                return Ok(Some(attr));
            }
        }
        Ok(None)
    }

    /// Lists the names that were deleted or renamed: all, or only `name`.
    pub async fn former_names(&self, tree: &Tree, name: Option<&Name>) -> Result<FormerNames, RemoteError> {
        let mut names = FormerNames::default();
        self.each_former(tree, name, |entry| names.add(entry)).await?;
        names.note_renamed_and_saved(tree).await.map_err(RemoteError::call(&self.path))?;
        Ok(names)
    }

    /// Visits the deleted and renamed entries of every directory that has had this path.
    pub async fn each_former(
        &self,
        tree: &Tree,
        name: Option<&Name>,
        mut visit: impl FnMut(FormerEntry),
    ) -> Result<(), RemoteError> {
        for &dir in self.live.iter().chain(&self.predecessors) {
            each_former(tree, dir, name, &mut visit).await.map_err(RemoteError::call(&self.path))?;
        }
        Ok(())
    }
}

impl FormerNames {
    /// The names whose last entry was deleted, and that are not among `current`.
    pub fn deleted(&self, current: &BTreeMap<Name, Attr>) -> Vec<(Name, Version)> {
        let deleted = self.latest.values().filter(|entry| !entry.was_renamed && !current.contains_key(&entry.name));
        deleted.map(|entry| (entry.name.clone(), entry.version.clone())).collect()
    }

    pub fn contains(&self, name: &Name) -> bool {
        self.latest.contains_key(name)
    }

    /// The subdirectory `name` at `path`, which now holds `current`.
    pub fn directory(&mut self, path: OsString, name: &Name, current: Option<&Attr>) -> Directory {
        let live = current.filter(|attr| attr.kind == FileKind::Dir).map(|attr| attr.ino);
        Directory { path, live, predecessors: self.directories.remove(name).unwrap_or_default() }
    }

    /// Marks the files that were renamed and saved between two marks as renamed. They would otherwise look deleted.
    async fn note_renamed_and_saved(&mut self, tree: &Tree) -> Result<(), SessionError> {
        let is_doubtful = |entry: &&mut FormerEntry| !entry.was_renamed && entry.version.authors.deleted_by.is_none();
        let doubtful = Vec::from_iter(self.latest.values_mut().filter(is_doubtful));
        let inodes = Vec::from_iter(doubtful.iter().map(|entry| entry.version.attr.ino));
        let successors = tree.session.successors(&inodes).await?;
        for entry in doubtful {
            entry.was_renamed = successors.contains_key(&entry.version.attr.ino);
        }
        Ok(())
    }

    fn add(&mut self, entry: FormerEntry) {
        if is_internal(&entry.name) {
            return;
        }
        if entry.version.attr.kind == FileKind::Dir && !entry.was_renamed {
            self.directories.entry(entry.name.clone()).or_default().insert(entry.version.attr.ino);
        }
        if self.latest.get(&entry.name).is_none_or(|known| known.version.last.at < entry.version.last.at) {
            self.latest.insert(entry.name.clone(), entry);
        }
    }
}

/// Visits the deleted and renamed entries of the directory `dir`: all, or only those called `name`.
pub async fn each_former(
    tree: &Tree,
    dir: Ino,
    name: Option<&Name>,
    mut visit: impl FnMut(FormerEntry),
) -> Result<(), SessionError> {
    let mut cursor = Some(None);
    while let Some(after) = cursor {
        let request = HistoryRequest::Former { dir, name: name.cloned(), after };
        let (entries, next): HistoryPage<FormerEntry, _> = tree.session.history(request).await?;
        entries.into_iter().for_each(&mut visit);
        cursor = next.map(Some);
    }
    Ok(())
}
