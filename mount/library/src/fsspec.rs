//! The calls that only the Python package needs: it follows symlinks, keeps modes, and empties shared folders.

use super::writer::{Intent, Writer};
use super::{Error, ErrorKind, Kfs, Metadata, Result, View, engine_kind, new_path};
use indicatif::ProgressBar;
use kfs_engines::remote::place::{PRIMARY_LINK_MODE, Place, may_link_to_share};
use kfs_engines::remote::{
    Entry, RemoteError, Tree, Visited, child, is_connection_failure, is_moved, names, path_of, umask, walk,
};
use kfs_engines::transfer::attributes::remote_mode;
use proto::message::{Attr, FileKind, Listed};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// What a path leads to.
pub(crate) struct Resolved {
    /// Has no symlinks, except links to shares.
    pub path: PathBuf,
    pub metadata: Metadata,
    /// The permissions that a copy without the ACL may have.
    pub copy_mode: u32,
}

/// A path that leads to the root of a share.
pub(crate) struct ShareEntrance {
    pub path: PathBuf,
    /// A copy of the link, rather than the shared folder or its name under `/Shared`.
    pub is_copy: bool,
}

impl View {
    /// Follows each symlink in the path, like `kfs get -L`.
    pub(crate) fn resolve(&self, path: &Path) -> Result<Resolved> {
        self.connection.run(path.as_os_str(), async |home| match self.follow(home, path.as_os_str()).await {
            Err(error) if matches!(error.downcast_ref(), Some(RemoteError::OutsideShares { .. })) => {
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

    async fn follow(&self, home: &Tree, path: &OsStr) -> anyhow::Result<Entry> {
        let entry = match (self.open(home, path).await, names(path)?.split_last()) {
            (Err(error), Some((name, above))) if engine_kind(&error) == ErrorKind::NotADirectory => {
                let dir = Box::pin(self.follow(home, &path_of(above))).await?;
                if !dir.is_dir() {
                    return Err(error);
                }
                self.open(home, &child(&dir.path, name)).await?
            }
            (entry, _) => entry?,
        };
        entry.follow().await.map_err(|error| match is_connection_failure(&error) {
            true => error,
            // Not `NotFound`, which libraries such as zarr take for an empty part of a dataset.
            false => Error::at(path, ErrorKind::InvalidInput, format!("cannot follow the symlink: {error:#}")).into(),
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

    /// The entrances at `path`, or also below it. Enters no share.
    pub(crate) fn share_entrances(&self, path: &Path, recursive: bool) -> Result<Vec<ShareEntrance>> {
        let top = path.as_os_str();
        self.connection.run(top, async |home| {
            let mut found = Vec::new();
            if home.session.shares().await?.is_empty() {
                return Ok(found);
            }
            let names = names(top)?;
            match home.place(top, &names).await? {
                Place::Share { depth, .. } if depth == names.len() => {}
                Place::Home if recursive => {}
                _ => return Ok(found),
            }
            // `/Shared` is not in the home.
            let Some(attr) = home.find(top).await? else {
                let is_share = matches!(home.place(top, &names).await?, Place::Share { .. });
                return Ok(Vec::from_iter(is_share.then(|| ShareEntrance { path: path.to_owned(), is_copy: false })));
            };
            let add = |entrance| {
                found.push(entrance);
                Ok(())
            };
            let roots = vec![(top.to_owned(), attr)];
            walk(roots, &ProgressBar::hidden(), |(path, attr)| find_entrances(home, path, attr), add).await?;
            Ok(found)
        })
    }
}

async fn find_entrances(
    home: &Tree,
    path: OsString,
    attr: Attr,
) -> Result<Visited<(OsString, Attr), ShareEntrance>, RemoteError> {
    if attr.kind != FileKind::Dir {
        let is_entrance =
            may_link_to_share(&attr) && matches!(home.place(&path, &names(&path)?).await?, Place::Share { .. });
        let entrance = ShareEntrance { path: path.into(), is_copy: attr.mode != PRIMARY_LINK_MODE };
        return Ok(Visited::leaf(is_entrance.then_some(entrance)));
    }
    let mut children = Vec::new();
    let add = |Listed { name, attr, .. }| {
        if (attr.kind == FileKind::Dir || may_link_to_share(&attr)) && !is_moved(name.as_bytes()) {
            children.push((child(&path, &name), attr));
        }
    };
    match home.scan(attr.ino, add).await {
        Err(RemoteError::NotFound { .. }) => Ok(Visited::leaf(None)),
        scanned => scanned.map(|()| Visited { output: None, children }),
    }
}
