//! Maps a feed's paths to the directories that the kernel holds. No other directory can have a watch.

use super::Emitter;
use super::names::Place;
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_engines::remote::{RemoteError, Tree};
use kfs_engines::watch::split;
use kfs_fs::ROOT;
use proto::message::{Attr, Change, FileKind, Op, View};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

const MAX_CACHED: usize = 4096;

pub struct Dirs {
    emitter: Arc<Emitter>,
    /// Rooted at the followed directory.
    tree: Tree,
    /// The followed directory's inode number in the mount. `root_path` is its path in the feed.
    root: u64,
    root_path: Bytes,
    /// The server's directories, by their path below the root.
    cache: BTreeMap<Vec<u8>, Option<Ino>>,
}

impl Dirs {
    pub fn new(emitter: Arc<Emitter>, tree: Tree, root: u64, root_path: Bytes) -> Dirs {
        Dirs { emitter, tree, root, root_path, cache: BTreeMap::new() }
    }

    pub fn root(&self) -> u64 {
        self.root
    }

    /// Clears the cache. Call this when a directory may have changed its path.
    pub fn reset(&mut self, root_path: Bytes) {
        self.root_path = root_path;
        self.cache.clear();
    }

    /// Prepares [`Dirs::place`] for these paths, with at most one round trip per level.
    pub async fn load(&mut self, paths: &[Bytes]) -> Result<(), RemoteError> {
        if self.cache.len() > MAX_CACHED {
            self.cache.clear();
        }
        let mut levels = BTreeMap::<usize, BTreeSet<&[u8]>>::new();
        for path in paths.iter().filter_map(|path| Change::relative(&self.root_path, path)) {
            for (depth, dir) in ancestors(path).enumerate().filter(|(_, dir)| !self.cache.contains_key(*dir)) {
                levels.entry(depth).or_default().insert(dir);
            }
        }
        for level in levels.into_values() {
            let (dirs, lookups): (Vec<_>, Vec<_>) =
                level.into_iter().filter_map(|dir| Some((dir.to_vec(), self.lookup(self.place_below(dir)?)))).unzip();
            let found = try_join_all(lookups).await?;
            let inos = found.into_iter().map(|attr| attr.filter(|attr| attr.kind == FileKind::Dir).map(|dir| dir.ino));
            self.cache.extend(dirs.into_iter().zip(inos));
        }
        Ok(())
    }

    /// The directory and name for a path in the feed, if the kernel has cached that directory.
    pub fn place(&self, path: &[u8]) -> Option<Place> {
        self.place_below(Change::relative(&self.root_path, path).filter(|below| !below.is_empty())?)
    }

    /// Looks a name up on the server.
    pub async fn lookup(&self, (dir, name): Place) -> Result<Option<Attr>, RemoteError> {
        let (path, dir) = (OsStr::from_bytes(&name), if dir == ROOT { self.tree.root } else { Ino(dir) });
        let Ok(name) = Name::new(&name) else { return Ok(None) };
        match self.tree.entry(path, Op::View(View::Lookup { dir, name })).await {
            Err(RemoteError::NotFound { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    fn place_below(&self, path: &[u8]) -> Option<Place> {
        let (names, mut dir) = (self.emitter.names(), self.root);
        for above in ancestors(path) {
            let held = match self.cache.get(above)? {
                Some(ino) => names.stat(ino.0),
                // The directory has been removed or renamed since the change, so use the kernel's entry.
                None => names.get(dir, split(above).1),
            }?;
            let is_own = held.kind == FileKind::Dir && Ino(held.ino).namespace() == self.tree.root.namespace();
            dir = is_own.then_some(held.ino)?;
        }
        Some((dir, Bytes::copy_from_slice(split(path).1)))
    }
}

/// The directories between the root and `path`, from the top.
fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..path.len()).filter(move |end| path[*end] == b'/').map(move |end| &path[..end])
}
