//! Lists deleted names.
//!
//! A directory that was deleted and created again has a new inode. Its deleted names include those of its predecessors.

use super::is_internal;
use crate::error::Result;
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, Tree, VISITS_IN_FLIGHT, child, no_directory};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::mutex::lock;
use kfs_client::reply::HistoryPage;
use proto::message::{Attr, FileKind, FormerEntry, HistoryRequest, Mark, Version};
use proto::{Ino, Name, NamespaceId};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::sync::Mutex;

/// Small, because a walk lists many directories at once.
const PREDECESSORS_IN_FLIGHT: usize = 8;
/// The suffixes of SQLite's journals, starting with the rollback journal.
const JOURNAL_SUFFIXES: [&[u8]; 3] = [b"-journal", b"-wal", b"-shm"];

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

/// What a search for deleted names needs of one [`Directory`].
#[derive(Default)]
pub(super) struct Contents {
    pub current: BTreeMap<Name, Attr>,
    pub former: FormerNames,
    pub subdirectories: Vec<Directory>,
    /// The current shared folders.
    pub folders: Vec<(OsString, NamespaceId)>,
}

/// Lists the deleted names of a directory in name order, each with its last version.
pub async fn list(tree: &Tree, path: &OsStr) -> Result<Vec<(Name, Version)>> {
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
        Ok(Directory::along(tree, path, names).await?.pop().expect("the root is always there"))
    }

    /// The root, and the directory that each of `names` leads to. Only predecessors cost a round trip per level.
    pub(super) async fn along(tree: &Tree, path: &OsStr, names: &[Name]) -> Result<Vec<Directory>, RemoteError> {
        let entries = tree.entries_along(names).await.map_err(RemoteError::call(path))?;
        let below = entries.iter().filter(|attr| attr.kind == FileKind::Dir).map(|attr| attr.ino);
        let live = Vec::from_iter([tree.root].into_iter().chain(below));
        let searches = Vec::from_iter(live.iter().zip(names).map(|(dir, name)| deleted_as(tree, vec![*dir], name)));
        let in_live: Result<Vec<_>, _> = stream::iter(searches).buffered(VISITS_IN_FLIGHT).try_collect().await;
        let mut in_live = in_live.map_err(RemoteError::call(path))?.into_iter();

        let root = Directory { path: tree.root_path(path)?, live: Some(tree.root), predecessors: BTreeSet::new() };
        let mut all = vec![root];
        for (depth, name) in names.iter().enumerate() {
            let parent = &all[depth];
            let earlier = Vec::from_iter(parent.predecessors.iter().copied());
            let mut predecessors = deleted_as(tree, earlier, name).await.map_err(RemoteError::call(path))?;
            predecessors.extend(in_live.next().unwrap_or_default());
            let path = child(&parent.path, name);
            all.push(Directory { path, live: live.get(depth + 1).copied(), predecessors });
        }
        Ok(all)
    }

    /// The directory `ino` at `path`, without its predecessors.
    pub(super) fn only(path: &OsStr, ino: Ino) -> Directory {
        Directory { path: path.to_owned(), live: Some(ino), predecessors: BTreeSet::new() }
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

    /// A directory that another client has just removed has no contents.
    pub(super) async fn contents(&self, tree: &Tree) -> Result<Contents, RemoteError> {
        let Some(ino) = self.live else { return Ok(Contents::default()) };
        let (mut former, current) = match tokio::try_join!(self.former_names(tree, None), tree.entries(ino)) {
            Err(RemoteError::NotFound { .. }) => return Ok(Contents::default()),
            listed => listed?,
        };
        let (mut subdirectories, mut folders) = (Vec::new(), Vec::new());
        for (name, attr) in current.iter().filter(|(name, attr)| attr.kind != FileKind::File && !is_internal(name)) {
            let path = child(&self.path, name);
            if attr.kind == FileKind::Dir {
                subdirectories.push(former.directory(path, name, Some(attr)));
            } else if let Some(share) = tree.folder_of(&path, attr).await? {
                folders.push((path, share));
            }
        }
        Ok(Contents { current, former, subdirectories, folders })
    }

    /// Lists the names that were deleted or renamed: all, or only `name`.
    pub async fn former_names(&self, tree: &Tree, name: Option<&Name>) -> Result<FormerNames, RemoteError> {
        let mut names = FormerNames::default();
        self.each_former(tree, name, |entry| names.add(entry)).await?;
        names.note_renamed_and_saved(tree).await.map_err(RemoteError::call(&self.path))?;
        Ok(names)
    }

    /// Visits the deleted and renamed entries of every directory that has had this path, in no order.
    pub async fn each_former(
        &self,
        tree: &Tree,
        name: Option<&Name>,
        visit: impl FnMut(FormerEntry),
    ) -> Result<(), RemoteError> {
        let dirs = Vec::from_iter(self.live.iter().chain(&self.predecessors).copied());
        each_former_in(tree, dirs, name, visit).await.map_err(RemoteError::call(&self.path))
    }
}

impl FormerNames {
    /// The names whose last entry was deleted, and that are not among `current`.
    pub fn deleted(&self, current: &BTreeMap<Name, Attr>) -> Vec<(Name, Version)> {
        let deleted = self.latest.values().filter(|entry| !entry.was_renamed && !current.contains_key(&entry.name));
        deleted.map(|entry| (entry.name.clone(), entry.version.clone())).collect()
    }

    /// The last mark that shows one of the entries, unless those that it shows were all renamed.
    pub(super) fn before_last_deletion(&self) -> Option<Mark> {
        let last = self.latest.values().max_by_key(|entry| (entry.version.last.at, !entry.was_renamed))?;
        (!last.was_renamed).then_some(last.version.last)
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

/// Whether `name` is the journal of a database, and was not deleted together with it. SQLite would apply it to a
/// later state of the database. `deleted` is in name order.
pub(super) fn is_stale_journal(
    name: &Name,
    version: &Version,
    current: &BTreeMap<Name, Attr>,
    deleted: &[(Name, Version)],
) -> bool {
    let stem = JOURNAL_SUFFIXES.iter().find_map(|suffix| Name::new(name.as_bytes().strip_suffix(*suffix)?).ok());
    let Some(stem) = stem else { return false };
    let Ok(index) = deleted.binary_search_by(|(name, _)| name.cmp(&stem)) else {
        return current.get(&stem).is_some_and(|database| database.kind != FileKind::Dir);
    };
    let database = &deleted[index].1.attr;
    // SQLite commits by deleting a rollback journal, even if the database does not change again.
    let is_rollback = name.as_bytes().ends_with(JOURNAL_SUFFIXES[0]);
    database.kind != FileKind::Dir && (is_rollback || database.version >= version.last.at)
}

/// The directories called `name` that were deleted from `dirs`.
async fn deleted_as(tree: &Tree, dirs: Vec<Ino>, name: &Name) -> Result<BTreeSet<Ino>, SessionError> {
    let mut names = FormerNames::default();
    each_former_in(tree, dirs, Some(name), |entry| names.add(entry)).await?;
    Ok(names.directories.remove(name).unwrap_or_default())
}

/// [`each_former`] for several directories at once.
async fn each_former_in(
    tree: &Tree,
    dirs: Vec<Ino>,
    name: Option<&Name>,
    visit: impl FnMut(FormerEntry),
) -> Result<(), SessionError> {
    let visit = &Mutex::new(visit);
    let list = |dir: Ino| each_former(tree, dir, name, move |entry| (*lock(visit))(entry));
    stream::iter(dirs).map(list).buffer_unordered(PREDECESSORS_IN_FLIGHT).try_collect().await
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
