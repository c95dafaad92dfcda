//! Keeps the listings of one run for the next, which asks the change feed what is outdated.
//!
//! Only a listing that was taken after its namespace's bookmark is kept, so the feed has every later change to it.

use super::bookmark::{Bookmark, CatchUp};
use super::{RemoteError, Tree};
use bytes::Bytes;
use proto::message::{Change, ChangeKind, FileKind, Listed};
use proto::{Ino, Name, NamespaceId};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// A smaller tree is listed as fast as the feed is read. A directory counts as [`DIR_ENTRIES`].
const MIN_ENTRIES: usize = 500;
const DIR_ENTRIES: usize = 20;
/// A new feed first indexes all names of its namespace. The next run continues that.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// The feed is read for this many pages, and for one more per [`BYTES_PER_PAGE`] of listings that it can save.
const MIN_PAGES: u64 = 4;
const BYTES_PER_PAGE: u64 = 2 << 20;

#[derive(Default, Serialize, Deserialize)]
pub struct SavedListings(BTreeMap<NamespaceId, (Bookmark, Dirs)>);

pub struct Listings {
    namespaces: RefCell<BTreeMap<NamespaceId, Rc<Namespace>>>,
    /// False in a dry run, which must not start a feed.
    may_start: bool,
}

#[derive(Default)]
struct Namespace {
    /// The feed has all changes to `dirs` after this bookmark, apart from their stale names.
    bookmark: Cell<Option<Bookmark>>,
    dirs: RefCell<Dirs>,
    /// Set once this run has asked the feed.
    asked: OnceCell<()>,
    listed_entries: Cell<usize>,
}

/// By path, as the feed spells it.
#[derive(Default, Serialize, Deserialize)]
struct Dirs(BTreeMap<Bytes, Dir>);

#[derive(Clone, Serialize, Deserialize)]
struct Dir {
    ino: Ino,
    /// Encoded, which takes a third of the memory.
    entries: Bytes,
    #[serde(skip)]
    stale: BTreeSet<Name>,
}

impl Listings {
    pub fn new(SavedListings(saved): SavedListings, may_start: bool) -> Listings {
        let restore = |(id, (bookmark, dirs))| {
            let namespace =
                Namespace { bookmark: Cell::new(Some(bookmark)), dirs: RefCell::new(dirs), ..Namespace::default() };
            (id, Rc::new(namespace))
        };
        Listings { namespaces: RefCell::new(saved.into_iter().map(restore).collect()), may_start }
    }

    pub fn take(&self) -> SavedListings {
        let save = |(id, namespace): (NamespaceId, Rc<Namespace>)| {
            let mut dirs = namespace.dirs.take();
            dirs.0.retain(|_, dir| dir.stale.is_empty());
            Some((id, (namespace.bookmark.get()?, dirs)))
        };
        SavedListings(self.namespaces.take().into_iter().filter_map(save).collect())
    }

    async fn list(
        &self,
        tree: &Tree,
        path: &OsStr,
        ino: Ino,
        limit: usize,
    ) -> Result<(Vec<Listed>, bool), RemoteError> {
        // The feed's paths start at the root of the namespace.
        if tree.is_past() || tree.root != Ino::root(ino.namespace()) {
            return scan(tree, ino, limit).await;
        }
        let key = tree.feed_path(path)?;
        let namespace = Rc::clone(self.namespaces.borrow_mut().entry(ino.namespace()).or_default());
        if namespace.bookmark.get().is_none() && !namespace.asked.initialized() {
            if !self.may_start {
                return scan(tree, ino, limit).await;
            }
            if namespace.listed_entries.get() < MIN_ENTRIES {
                let (entries, is_complete) = scan(tree, ino, limit.min(MIN_ENTRIES)).await?;
                namespace.count(tree, &entries).await;
                if is_complete || limit <= MIN_ENTRIES {
                    return Ok((entries, is_complete));
                }
            }
        }
        namespace.ask_feed_once(tree).await;
        if let Some(entries) = namespace.recall(tree, path, &key, ino).await? {
            return Ok((entries, true));
        }
        let (entries, is_complete) = scan(tree, ino, limit).await?;
        if is_complete {
            namespace.keep(key, ino, &entries);
        }
        Ok((entries, is_complete))
    }
}

impl Namespace {
    /// Starts the feed as soon as the tree is known to be large, because all directories of a level are listed at once.
    async fn count(&self, tree: &Tree, entries: &[Listed]) {
        let dirs = entries.iter().filter(|entry| entry.attr.kind == FileKind::Dir).count();
        self.listed_entries.update(|count| count + entries.len() + dirs * DIR_ENTRIES);
        if self.listed_entries.get() >= MIN_ENTRIES {
            self.ask_feed_once(tree).await;
        }
    }

    async fn ask_feed_once(&self, tree: &Tree) {
        self.asked.get_or_init(|| Box::pin(self.ask_feed(tree))).await;
    }

    /// Without an answer, nothing is kept, and the listings report any lasting failure.
    async fn ask_feed(&self, tree: &Tree) {
        // A run that is cancelled here must not save listings that are half updated.
        let mut dirs = self.dirs.take();
        let result = match self.bookmark.take() {
            Some(bookmark) if !dirs.0.is_empty() => {
                let bytes: usize = dirs.0.values().map(|dir| dir.entries.len()).sum();
                let max_pages = MIN_PAGES + bytes as u64 / BYTES_PER_PAGE;
                let top = dirs.common_path();
                let note = |change| {
                    dirs.note(&change);
                    ControlFlow::Continue(())
                };
                bookmark.catch_up(&tree.session, top, max_pages, note).await.ok()
            }
            _ => {
                let started = tokio::time::timeout(START_TIMEOUT, Bookmark::now(&tree.session)).await;
                started.ok().and_then(Result::ok).map(CatchUp::Incomplete)
            }
        };
        match result {
            Some(CatchUp::Complete(bookmark)) => {
                self.bookmark.set(Some(bookmark));
                self.dirs.replace(dirs);
            }
            Some(CatchUp::Incomplete(bookmark)) => self.bookmark.set(Some(bookmark)),
            None => {}
        }
    }

    /// A kept listing, with its stale names looked up again.
    async fn recall(
        &self,
        tree: &Tree,
        path: &OsStr,
        key: &Bytes,
        ino: Ino,
    ) -> Result<Option<Vec<Listed>>, RemoteError> {
        let Some(dir) = self.dirs.borrow().0.get(key).filter(|dir| dir.ino == ino).cloned() else { return Ok(None) };
        let Ok(mut entries) = proto::msgpack::decode::<Vec<Listed>>(&dir.entries) else { return Ok(None) };
        if dir.stale.is_empty() {
            return Ok(Some(entries));
        }
        entries.retain(|entry| !dir.stale.contains(&entry.name));
        entries.extend(tree.find_names(path, ino, &Vec::from_iter(dir.stale)).await?);
        self.keep(key.clone(), ino, &entries);
        Ok(Some(entries))
    }

    fn keep(&self, key: Bytes, ino: Ino, entries: &[Listed]) {
        if self.bookmark.get().is_some() {
            let entries = rmp_serde::to_vec(entries).expect("a listing has an encoding").into_boxed_slice().into();
            self.dirs.borrow_mut().0.insert(key, Dir { ino, entries, stale: BTreeSet::new() });
        }
    }
}

impl Dirs {
    /// The deepest path that contains all directories.
    fn common_path(&self) -> Bytes {
        let mut common = self.0.keys().next().map_or(&[][..], |first| first);
        for path in self.0.keys() {
            while Change::relative(common, path).is_none() {
                common = split(common).0;
            }
        }
        Bytes::copy_from_slice(common)
    }

    fn note(&mut self, change: &Change) {
        let keeps_entries = matches!(change.kind, ChangeKind::Write | ChangeKind::Attributes | ChangeKind::Close);
        for path in change.paths() {
            self.mark_stale(path);
            if !keeps_entries {
                // The directory that holds the name has a new mtime.
                self.mark_stale(split(path).0);
                self.drop_tree(path);
            }
        }
    }

    fn mark_stale(&mut self, path: &[u8]) {
        let (parent, name) = split(path);
        if let Some(dir) = self.0.get_mut(parent)
            && let Ok(name) = Name::new(name)
        {
            dir.stale.insert(name);
        }
    }

    fn drop_tree(&mut self, top: &[u8]) {
        let similar = self.0.range(Bytes::copy_from_slice(top)..).map(|(path, _)| path);
        let similar = similar.take_while(|path| path.starts_with(top));
        for path in Vec::from_iter(similar.filter(|path| Change::relative(top, path).is_some()).cloned()) {
            self.0.remove(&path);
        }
    }
}

/// [`Tree::scan_up_to`] for the directory `ino` at `path`. Also returns whether these are all its entries.
pub async fn list(
    listings: Option<&Listings>,
    tree: &Tree,
    path: &OsStr,
    ino: Ino,
    limit: usize,
) -> Result<(Vec<Listed>, bool), RemoteError> {
    match listings {
        Some(listings) => Box::pin(listings.list(tree, path, ino, limit)).await,
        None => scan(tree, ino, limit).await,
    }
}

async fn scan(tree: &Tree, dir: Ino, limit: usize) -> Result<(Vec<Listed>, bool), RemoteError> {
    let entries = tree.scan_up_to(dir, limit).await?;
    let is_complete = entries.len() < limit;
    Ok((entries, is_complete))
}

/// A path's directory and last name.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Time;

    fn dirs(paths: &[&'static str]) -> Dirs {
        let dir = Dir { ino: Ino(1), entries: Bytes::new(), stale: BTreeSet::new() };
        Dirs(paths.iter().map(|path| (Bytes::from_static(path.as_bytes()), dir.clone())).collect())
    }

    /// Each kept path with its number of stale names.
    fn after(kind: ChangeKind, path: &'static str) -> Vec<String> {
        let mut dirs = dirs(&["a", "a/b", "a/b-2", "a/b/c"]);
        dirs.note(&Change::new(Time::default(), kind, FileKind::Dir, Bytes::from_static(path.as_bytes())));
        dirs.0.iter().map(|(path, dir)| format!("{}:{}", path.escape_ascii(), dir.stale.len())).collect()
    }

    #[test]
    fn a_change_outdates_its_name_and_a_removal_its_tree() {
        assert_eq!(after(ChangeKind::Write, "a/b/file"), ["a:0", "a/b:1", "a/b-2:0", "a/b/c:0"]);
        assert_eq!(after(ChangeKind::Create, "a/b/file"), ["a:1", "a/b:1", "a/b-2:0", "a/b/c:0"]);
        assert_eq!(after(ChangeKind::Delete, "a/b"), ["a:1", "a/b-2:0"]);
        assert!(after(ChangeKind::Rescan, "").is_empty());
    }

    #[test]
    fn the_common_path_has_whole_names() {
        assert_eq!(dirs(&["a/b", "a/b-2/c"]).common_path(), "a");
        assert_eq!(dirs(&["a", "b"]).common_path(), "");
    }
}
