//! Downloads a remote file into a temporary one, or finds that the local file equals it.
//!
//! Extents that a local file has are copied from there.

use super::queue::{Context, Transfer};
use super::{has_several_blocks, partial_dir};
use crate::disk::{self, Disk, Staged, hash_blocks, stat};
use crate::node::{Content, Hash, Node, Stamp, hash};
use crate::path::RelPath;
use crate::retry::Busy;
use crate::sketch::Sketch;
use anyhow::{Result, ensure};
use kfs_client::Client;
use kfs_engines::remote::Tree;
use kfs_engines::transfer::download::{Download, only_mtime};
use kfs_engines::transfer::extents::{extent_id, holds, read_extent};
use kfs_engines::transfer::partial::Partial;
use kfs_engines::transfer::{ResumeKey, is_large};
use proto::message::{Attr, FileKind, StoredExtent};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

const STAT_BLOCK_BYTES: u64 = 512;

pub struct Fetching {
    pub path: RelPath,
    pub remote: Node,
    /// The local file, if it may be equal.
    pub compared: Option<Node>,
    pub tree: Tree,
    pub client: Client,
    pub staged: Staged,
    pub known: Vec<LocalFile>,
}

/// A file that may have some of the content.
pub struct LocalFile {
    pub path: RelPath,
    pub node: Node,
    /// The sorted ids of the extents that it has while it matches `node`.
    pub extents: Vec<Hash>,
}

pub struct Fetched {
    /// The version that was read.
    pub remote: Node,
    pub content: Content,
    /// `None` if the local file is equal.
    pub copy: Option<Staged>,
}

impl Transfer for Fetching {
    type Output = Fetched;
    const GRACE: Duration = Duration::ZERO;

    fn key(&self) -> Option<ResumeKey> {
        is_large(self.remote.size).then(|| ResumeKey::of(&[self.path.bytes()]))
    }

    async fn run(self, Context { disk, allowance, progress, .. }: Context<'_>) -> Result<Fetched> {
        let (path, ino) = (self.path.as_path().as_os_str(), self.remote.ino());
        let download = Download { tree: &self.tree, path, ino, allowance, progress };
        if let Some(local) =
            self.compared.filter(|local| (local.kind, local.size) == (FileKind::File, self.remote.size))
            && let Some(equal) = self.compare(&download, disk, local).await?
        {
            return Ok(equal);
        }
        let partial = match self.key() {
            Some(key) => resume(&partial_dir(disk), key)?,
            None => Partial::create(&self.staged.0, 0o600)?,
        };
        match self.fill(&download, disk, &partial).await {
            Ok(fetched) => {
                let staged = if self.key().is_some() { Staged(partial.path) } else { self.staged };
                Ok(Fetched { copy: Some(staged), ..fetched })
            }
            Err(error) => {
                // The disk may be full.
                if error.is::<io::Error>() {
                    partial.remove();
                }
                Err(error)
            }
        }
    }
}

impl Fetching {
    async fn compare(&self, download: &Download<'_>, disk: &Disk, local: Node) -> Result<Option<Fetched>> {
        let (file, mut ids) = (disk.open(&self.path, local)?, Vec::new());
        let Some(attr) = download.compare(&file, &self.client, |extent| ids.push(extent_id(extent))).await? else {
            return Ok(None);
        };
        let fetched = self.describe(&attr, ids, &file, &disk.locate(&self.path)?)?;
        disk.ensure_idle(&self.path, local)?;
        Ok(Some(fetched))
    }

    async fn fill(&self, download: &Download<'_>, disk: &Disk, partial: &Partial) -> Result<Fetched> {
        if let Stamp::Version { allocated, .. } = self.remote.stamp {
            disk.ensure_space(allocated.saturating_sub(partial.file.metadata()?.blocks() * STAT_BLOCK_BYTES))?;
        }
        let mut ids = Vec::new();
        let reuse = |extent: &StoredExtent| {
            // A file that has become large must not hold up the round.
            ensure!(is_large(self.remote.size) || !is_large(extent.offset), Busy::Changed);
            ids.push(extent_id(extent));
            let mut useful = self.known.iter().filter(|_| extent.inline.is_none());
            Ok(useful.find_map(|file| file.read(disk, &self.client, extent)))
        };
        let attr = download.fill(partial, reuse).await?;
        let fetched = self.describe(&attr, ids, &partial.file, &partial.path)?;
        // Concurrent downloads have all counted on the same free space.
        disk.ensure_space(0)?;
        rustix::fs::futimens(&partial.file, &only_mtime(fetched.remote.mtime))?;
        if is_large(self.remote.size) {
            // The round flushes the file too, and should not have to wait.
            partial.file.sync_data()?;
        }
        Ok(fetched)
    }

    fn describe(&self, attr: &Attr, mut extents: Vec<Hash>, file: &fs::File, path: &Path) -> Result<Fetched> {
        let remote = Node { mode: self.remote.mode, ..Node::remote(attr) };
        extents.sort_unstable();
        // Any change but an append may be the middle of a save.
        ensure!(remote.stamp == self.remote.stamp || remote.size > self.remote.size, Busy::Changed);
        let content = if has_several_blocks(remote.size) {
            Content { blocks: hash_blocks(path, stat(path)?)?, extents, sketch: Sketch::read(path) }
        } else {
            let mut block = vec![0; remote.size as usize];
            match file.read_exact_at(&mut block, 0) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(Busy::Changed.into()),
                read => read?,
            }
            let blocks = Vec::from_iter((!block.is_empty()).then(|| hash(&block)));
            Content { blocks, extents: Vec::new(), sketch: Sketch::of(&block) }
        };
        Ok(Fetched { remote, content, copy: None })
    }
}

impl LocalFile {
    fn read(&self, disk: &Disk, client: &Client, extent: &StoredExtent) -> Option<Vec<u8>> {
        let file = disk::open(&disk.locate(&self.path).ok()?).ok()?;
        let plain = read_extent(&file, extent)?;
        let is_listed = self.extents.binary_search(&extent_id(extent)).is_ok();
        let is_unchanged = !self.node.is_recent() && self.node.matches(Node::local(&file.metadata().ok()?));
        (is_listed && is_unchanged || holds(client, extent, &plain)).then_some(plain)
    }
}

fn resume(dir: &Path, key: ResumeKey) -> Result<Partial> {
    // This must not create the folder again if it is gone.
    let _ = fs::DirBuilder::new().mode(0o700).create(dir);
    match Partial::reclaim(dir, key) {
        // A cancelled download still has it.
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(Busy::Changed.into()),
        partial => Ok(partial?),
    }
}
