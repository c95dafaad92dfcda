//! The calls that only the Python package needs: it follows symlinks and keeps modes.

use super::writer::{Intent, Writer};
use super::{ErrorKind, Kfs, Metadata, Result, View, new_path};
use crate::error::{error_at, public_kind};
use crate::view::split;
use kfs_engines::error::{self as engines, Kind};
use kfs_engines::remote::place::SHARED;
use kfs_engines::remote::{Entry, Tree, child, names, path_of, umask};
use kfs_engines::transfer::attributes::remote_mode;
use proto::message::{AttrChange, FileKind, Op, Upload};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

/// What a path leads to.
pub(crate) struct Resolved {
    /// Has no symlinks, except links to shares.
    pub path: PathBuf,
    pub metadata: Metadata,
    /// The permissions that a copy without the ACL may have.
    pub copy_mode: u32,
}

impl View {
    /// Follows each symlink in the path, like `kfs get -L`.
    pub(crate) fn resolve(&self, path: &Path) -> Result<Resolved> {
        self.connection.run(path.as_os_str(), async |home| match self.follow(home, path.as_os_str()).await {
            Err(error) if error.kind() == Kind::OutsideShares => {
                let metadata = Metadata::VIRTUAL_DIR;
                Ok(Resolved { path: path.to_owned(), copy_mode: metadata.mode, metadata })
            }
            entry => {
                let Entry { path, attr, .. } = entry?;
                Ok(Resolved { path: path.into(), metadata: Metadata::of(&attr), copy_mode: remote_mode(&attr) })
            }
        })
    }

    /// Like [`View::walk`], but shows a share that does not open as a symlink. Following that gives its error.
    pub(crate) fn walk_past_locks(&self, path: &Path, max_depth: usize) -> Result<Vec<(PathBuf, Metadata)>> {
        let all = self.walk_all(path, max_depth)?;
        let mut locked = BTreeSet::new();
        for (path, result) in &all {
            if let Err(error) = result {
                self.resolve(path).err().ok_or_else(|| error.clone())?;
                locked.insert(path.clone());
            }
        }
        let listed = all.into_iter().filter_map(|(path, metadata)| Some((path, metadata.ok()?)));
        let as_link = |(path, metadata): (PathBuf, Metadata)| {
            let kind = if locked.contains(&path) { FileKind::Symlink } else { metadata.kind };
            (path, Metadata { kind, ..metadata })
        };
        Ok(listed.map(as_link).collect())
    }

    pub(crate) async fn follow(&self, home: &Tree, path: &OsStr) -> engines::Result<Entry> {
        let entry = match (self.open(home, path).await, names(path)?.split_last()) {
            (Err(error), Some((name, above))) if public_kind(error.kind()) == ErrorKind::NotADirectory => {
                let dir = Box::pin(self.follow(home, &path_of(above))).await?;
                if !dir.is_dir() {
                    return Err(error);
                }
                self.open(home, &child(&dir.path, name)).await?
            }
            (entry, _) => entry?,
        };
        entry.follow().await.map_err(|error| match error.kind().is_connection_failure() {
            true => error,
            // Not `NotFound`, which libraries such as zarr take for an empty part of a dataset.
            false => error_at(path, Kind::InvalidInput, &format!("cannot follow the symlink: {error:#}")),
        })
    }
}

impl Kfs {
    /// Starts a file, which gets `mode` less the umask if it is new. Also returns the size that it continues from.
    pub(crate) fn open_writer(&self, path: &Path, intent: Intent, mode: u32) -> Result<(Writer, u64)> {
        Writer::open(&self.connection, new_path(path)?, intent, mode)
    }

    /// Like [`Kfs::create_dir_all`], but the last directory gets `mode` less the umask.
    pub(crate) fn create_dir_with(&self, path: &Path, mode: u32) -> Result<()> {
        let path = new_path(path)?;
        self.connection.run(path, async |home| {
            let missing = home.missing_dirs(path).await?;
            self.connection.namespace(&missing.tree).durably(missing.create(path, mode & !umask())).await
        })
    }

    /// Sets the access and modification times to now.
    pub(crate) fn touch(&self, path: &Path) -> Result<()> {
        let path = path.as_os_str();
        self.connection.run(path, async |home| {
            let Entry { tree, attr, .. } = home.open(path).await?;
            let namespace = self.connection.namespace(&tree);
            let now = Some(namespace.uploader.client.now());
            let change = AttrChange { atime: now, mtime: now, ..AttrChange::default() };
            namespace.durably(tree.call(path, Op::Upload(Upload::Setattr { ino: attr.ino, change }))).await
        })
    }
}

/// Users of object stores expect no directories. False for `/Shared`, where a real one would hide all later shares.
pub(crate) async fn create_parent(home: &Tree, path: &OsStr) -> engines::Result<bool> {
    let Some((dir, _)) = split(path).filter(|(dir, _)| Path::new(dir) != Path::new("/").join(SHARED)) else {
        return Ok(false);
    };
    Box::pin(home.mkdir(&dir, true, 0o777 & !umask())).await?;
    Ok(true)
}
