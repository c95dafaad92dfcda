//! Copies many small files and directories for Python's `get` and `put`, which choose the sources and targets.
//!
//! Only the plain cases are handled here. Python copies each remaining pair itself, and so reports its error or progress.

use super::connection::Namespace;
use super::view::{parents_of, split, unless_outage};
use super::writer::{self, Intent, target_at};
use super::{Kfs, Result, View, new_path};
use anyhow::{Context, ensure};
use futures_util::{StreamExt, stream};
use kfs_client::LossMark;
use kfs_engines::remote::place::{ALIAS, SHARED, lookup};
use kfs_engines::remote::{Destination, Entry, RemoteError, Tree, files_in_flight, umask};
use kfs_engines::transfer::attributes::{local_mode, remote_mode};
use kfs_engines::transfer::flow::{Flow, Rate};
use kfs_engines::transfer::upload::{Block, Overwrite};
use kfs_engines::transfer::{get_entry, is_large, read_chunk};
use proto::NamespaceId;
use proto::message::{FileKind, Listing, Op};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The owner must be able to fill the copy of a directory.
const OWNER_BITS: u32 = 0o700;

/// A source and its target.
pub(crate) type Pair = (PathBuf, PathBuf);

pub(crate) trait Observer {
    /// Gets the index and size of each pair that is copied.
    fn copied(&self, pairs: &[(usize, u64)]);

    /// After this, no further copy starts.
    fn is_cancelled(&self) -> bool;
}

struct Uploads<'a> {
    kfs: &'a Kfs,
    home: &'a Tree,
    umask: u32,
    /// The targets' directories, and whether each was empty. `None` for one that cannot be opened.
    parents: BTreeMap<OsString, OnceCell<Option<(Entry, bool)>>>,
    /// The changed namespaces, each with a mark from before its first change.
    changed: RefCell<BTreeMap<NamespaceId, (Arc<Namespace>, LossMark)>>,
}

impl View {
    pub(crate) fn get_each(&self, pairs: &[Pair], observer: &impl Observer) -> Result<()> {
        let parents = parents_of(pairs.iter().map(|(source, _)| source.as_os_str()));
        let flow = Flow::new(Rate::default());
        self.connection.run("/".as_ref(), async |home| {
            let get = async |source: &Path, target: &Path| {
                let entry = self.open_child(home, &parents, source.as_os_str()).await?;
                let size = entry.attr.size;
                fs::create_dir_all(target.parent().context("it is the root")?)?;
                if entry.is_dir() {
                    return Ok(DirBuilder::new()
                        .mode(remote_mode(&entry.attr) | OWNER_BITS)
                        .create(target)
                        .map(|()| 0)?);
                }
                ensure!(entry.attr.kind == FileKind::File && !is_large(size) && !target.is_symlink());
                let _memory = flow.admit(size).await;
                get_entry(entry, target).await.map(|()| size)
            };
            copy_each(pairs, observer, get).await
        })
    }
}

impl Kfs {
    pub(crate) fn put_each(&self, pairs: &[Pair], observer: &impl Observer) -> Result<()> {
        self.connection.run("/".as_ref(), async |home| {
            let parents = parents_of(pairs.iter().map(|(_, target)| target.as_os_str()));
            let uploads = Uploads { kfs: self, home, umask: umask(), parents, changed: RefCell::default() };
            let copied =
                copy_each(pairs, observer, async |source, target| uploads.put(source, new_path(target)?).await);
            copied.await?;
            for (namespace, since) in uploads.changed.into_inner().into_values() {
                namespace.confirm(since).await?;
            }
            Ok(())
        })
    }
}

impl Uploads<'_> {
    async fn put(&self, source: &Path, path: &OsStr) -> anyhow::Result<u64> {
        let meta = fs::symlink_metadata(source)?;
        let mode = local_mode(source, meta.mode())?;
        if meta.is_dir() {
            fs::read_dir(source.join("."))?;
            return self.create_dir(path, mode | OWNER_BITS).await.map(|()| 0);
        }
        let (dir, name) = split(path).context("it is the root")?;
        ensure!(
            meta.is_file() && !is_large(meta.len()) && ![ALIAS, SHARED].map(str::as_bytes).contains(&name.as_bytes())
        );
        let file = File::open(source)?;
        let open = || async { unless_outage(self.open_dir(&dir).await) };
        let (dir, was_empty) = self.parents[&dir].get_or_try_init(open).await?.as_ref().context("no directory")?;
        let existing = if *was_empty { None } else { lookup(&dir.tree.session, dir.attr.ino, &name).await? };
        ensure!(existing.as_ref().is_none_or(|old| old.kind == FileKind::File));
        let overwrite = if existing.is_some() { Overwrite::Always } else { Overwrite::Never };
        let place = Destination { tree: dir.tree.clone(), dir: dir.attr.ino, name, existing };
        let target = target_at(&place, mode & !self.umask, overwrite)?;
        let namespace = self.namespace(&place.tree);
        let allowance = namespace.flow.admit(meta.len()).await;
        let next = async || Ok(read_chunk(&file, meta.len())?.map(Block::Data));
        Ok(writer::store(&namespace, &target, Intent::Replace, next, &allowance).await?.size)
    }

    /// Also returns whether the directory is empty, which saves a lookup for each file.
    async fn open_dir(&self, path: &OsStr) -> anyhow::Result<(Entry, bool)> {
        let dir = match self.home.open(path).await {
            Err(RemoteError::NotFound { .. }) => {
                self.create_dir(path, 0o777).await?;
                self.home.open(path).await?
            }
            dir => dir?,
        };
        let first = proto::message::View::Readdir { dir: dir.attr.ino, after: None, limit: 1 };
        let page: Listing = dir.tree.ask(path, Op::View(first)).await?;
        Ok((dir, page.entries.is_empty()))
    }

    async fn create_dir(&self, path: &OsStr, mode: u32) -> anyhow::Result<()> {
        // Python checks a directory that could hide all shares.
        let missing = self.home.missing_dirs(path).await?;
        ensure!(missing.tree.root != self.home.root || !Path::new(path).starts_with(Path::new("/").join(SHARED)));
        self.namespace(&missing.tree);
        Ok(missing.create(path, mode & !self.umask).await?)
    }

    /// Call this before each change of `tree`.
    fn namespace(&self, tree: &Tree) -> Arc<Namespace> {
        let namespace = self.kfs.connection.namespace(tree);
        let note = || (Arc::clone(&namespace), namespace.uploader.client.durability().mark());
        self.changed.borrow_mut().entry(tree.root.namespace()).or_insert_with(note);
        namespace
    }
}

/// Only an outage is an error.
async fn copy_each(
    pairs: &[Pair],
    observer: &impl Observer,
    copy: impl AsyncFn(&Path, &Path) -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    let attempt = async |index: usize| {
        let (source, target) = &pairs[index];
        unless_outage(copy(source, target).await.map(|size| (index, size)))
    };
    let indices = stream::iter((0..pairs.len()).take_while(|_| !observer.is_cancelled()));
    let mut finished = indices.map(&attempt).buffer_unordered(files_in_flight()).ready_chunks(files_in_flight());
    while let Some(results) = finished.next().await {
        observer
            .copied(&results.into_iter().filter_map(anyhow::Result::transpose).collect::<anyhow::Result<Vec<_>>>()?);
    }
    Ok(())
}
