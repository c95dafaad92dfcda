//! Downloads a remote file into a temporary one, or finds that the local file equals it.
//!
//! Extents that a local file has are copied from there.

mod local_file;

pub use local_file::LocalFile;

use super::queue::{Context, Transfer};
use super::{has_several_blocks, partial_dir, signatures};
use crate::local::{Disk, Staged, hash_blocks, stat};
use crate::model::{Busy, Content, Hash, Node, RelPath, Sketch, Stamp, hash};
use kfs_client::Client;
use kfs_engines::error::{Result, ensure};
use kfs_engines::job::only_mtime;
use kfs_engines::remote::Tree;
use kfs_engines::transfer::delta::{Extent, Layout, Locator, Signature, is_eligible};
use kfs_engines::transfer::download::Download;
use kfs_engines::transfer::flow::Flow;
use kfs_engines::transfer::partial::Partial;
use kfs_engines::transfer::{ResumeKey, is_large};
use proto::message::{Attr, FileKind, StoredExtent};
use std::fs;
use std::io::ErrorKind;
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

    async fn prepare(&mut self, flow: &Flow) -> Result<()> {
        let (path, ino) = (self.path.as_path().as_os_str(), self.remote.ino());
        if self.may_be_equal().is_some() {
            self.tree = self.tree.prefetch_layout(path, ino).await?;
        } else if flow.may_prefetch(self.remote.size) {
            self.tree = self.tree.prefetch_extents(path, ino).await?;
        }
        Ok(())
    }

    async fn run(mut self, Context { disk, allowance, progress, .. }: Context<'_>) -> Result<Fetched> {
        if let Some(own) = self.known.first_mut().filter(|file| file.path == self.path)
            && let Some((layout, _)) = Box::pin(signatures(disk).load(&self.tree.session, &own.synced.extents)).await
        {
            own.locator = layout.into_locator();
        }
        let (path, ino) = (self.path.as_path().as_os_str(), self.remote.ino());
        let download = Download { tree: &self.tree, path, ino, allowance, progress };
        if let Some(local) = self.may_be_equal()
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
                if error.kind().is_local() {
                    partial.remove();
                }
                Err(error)
            }
        }
    }
}

impl Fetching {
    fn may_be_equal(&self) -> Option<Node> {
        self.compared.filter(|local| (local.kind, local.size) == (FileKind::File, self.remote.size))
    }

    async fn compare(&self, download: &Download<'_>, disk: &Disk, local: Node) -> Result<Option<Fetched>> {
        let (file, mut extents) = (disk.open(&self.path, local)?, Vec::new());
        let Some(attr) = download.compare(&file, |extent| extents.push(extent.into())).await? else {
            return Ok(None);
        };
        let (mut fetched, signature) = self.describe(&attr, &file, &disk.locate(&self.path)?)?;
        disk.ensure_idle(&self.path, local)?;
        fetched.content.extents = self.remember(disk, extents, signature).await;
        Ok(Some(fetched))
    }

    async fn fill(&self, download: &Download<'_>, disk: &Disk, partial: &Partial) -> Result<Fetched> {
        if let Stamp::Version { allocated, .. } = self.remote.stamp {
            disk.ensure_space(allocated.saturating_sub(partial.file.metadata()?.blocks() * STAT_BLOCK_BYTES))?;
        }
        let mut extents = Vec::new();
        let reuse = |extent: &StoredExtent| {
            // A file that has become large must not hold up the round.
            ensure!(is_large(self.remote.size) || !is_large(extent.offset), Busy::Changed);
            extents.push(extent.into());
            let mut useful = self.known.iter().filter(|_| extent.inline.is_none());
            Ok(useful.find_map(|file| file.read(disk, &self.client, extent)))
        };
        let attr = download.fill(partial, reuse).await?;
        let (mut fetched, signature) = self.describe(&attr, &partial.file, &partial.path)?;
        fetched.content.extents = self.remember(disk, extents, signature).await;
        // Concurrent downloads have all counted on the same free space.
        disk.ensure_space(0)?;
        rustix::fs::futimens(&partial.file, &only_mtime(fetched.remote.mtime))?;
        if is_large(self.remote.size) {
            // The round flushes the file too, and should not have to wait.
            partial.file.sync_data()?;
        }
        Ok(fetched)
    }

    /// Stores the file's signature, if it has one, and returns the extent ids by which the base finds it.
    async fn remember(&self, disk: &Disk, extents: Vec<Extent>, signature: Option<Signature>) -> Vec<Hash> {
        let Some(signature) = signature else { return Vec::new() };
        let (index, own) = (signatures(disk), self.known.first().filter(|file| file.path == self.path));
        let layout = Layout::new(extents, own.map_or(&Locator::default(), |own| &own.locator));
        let ids = layout.ids();
        if let Some(own) = own {
            index.supersede(&own.synced.extents);
        }
        Box::pin(index.save(&self.tree.session, layout, signature)).await;
        ids
    }

    fn describe(&self, attr: &Attr, file: &fs::File, path: &Path) -> Result<(Fetched, Option<Signature>)> {
        let remote = Node { mode: self.remote.mode, ..Node::remote(attr) };
        // Any change but an append may be the middle of a save.
        ensure!(remote.stamp == self.remote.stamp || remote.size > self.remote.size, Busy::Changed);
        let content = if has_several_blocks(remote.size) {
            Content { blocks: hash_blocks(path, stat(path)?)?, sketch: Sketch::read(path), ..Content::default() }
        } else {
            let mut block = vec![0; remote.size as usize];
            match file.read_exact_at(&mut block, 0) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(Busy::Changed.into()),
                read => read?,
            }
            let blocks = Vec::from_iter((!block.is_empty()).then(|| hash(&block)));
            Content { blocks, sketch: Sketch::of(&block), ..Content::default() }
        };
        let signature = is_eligible(remote.size).then(|| Signature::of_file(file)).transpose()?;
        Ok((Fetched { remote, content, copy: None }, signature))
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
