//! Uploads files and symlinks under temporary names, and renames them when they are complete. A small file is
//! published with its content instead.
//!
//! A temporary file is private. The server gives it its permissions together with its name.

mod append;
mod clones;
mod copy;
mod leftover;
mod patch;
mod quota;
mod requests;
mod temporaries;
mod writer;

pub use patch::Patch;
pub use proto::message::{Inherit, Overwrite};

use super::ResumeKey;
use super::delta::{Index, Planner, is_eligible};
use super::extents::{ExtentId, is_zero};
use super::flow::Allowance;
use crate::error::{self, Result};
use crate::remote::session::{Session, SessionError};
use bytes::Bytes;
use indicatif::ProgressBar;
use kfs_client::Client;
use proto::message::{Attr, AttrChange, FileKind, Guard, NewContent, Refusal};
use proto::{Ino, Name, Time};
use quota::QuotaCheck;
use requests::Requests;
use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use temporaries::{Temporaries, Temporary};
use writer::Writer;

const PRIVATE_MODE: u32 = 0o600;
/// The largest file that is published with one request. A larger one would fill a Kafka record alone.
pub const MAX_SMALL_BYTES: usize = 64 << 10;

/// Uploads files to one namespace. Errors from the server have no path.
#[derive(Clone)]
pub struct Uploader {
    requests: Requests,
    quota: Arc<QuotaCheck>,
    index: Index,
    pub temporaries: Arc<Temporaries>,
}

/// The file from which an upload's blocks come.
#[derive(Clone, Copy)]
pub struct LocalSource<'a> {
    pub file: &'a File,
    /// Remote files of which it may be a copy.
    pub originals: &'a [Ino],
}

#[derive(Clone)]
pub struct Target {
    pub dir: Ino,
    pub name: Name,
    pub mode: u32,
    pub mtime: Option<Time>,
    pub overwrite: Overwrite,
    pub inherit: Inherit,
    /// Without any, the file follows its directory like an open one.
    pub guards: Vec<Guard>,
}

/// The next part of a file. Only a hole can be longer than one chunk.
pub enum Block {
    Data(Vec<u8>),
    Hole {
        len: u64,
    },
    /// The source is idle. The chunks so far are written, which frees the session's window for other uploads.
    Pause,
}

/// Complete content that waits for its name.
pub enum Uploaded {
    /// A small file's content, which is sent in the request that creates the file.
    Buffered(Vec<u8>),
    Stored(Box<TemporaryFile>),
}

pub struct TemporaryFile {
    temporary: Temporary,
    /// The attributes that the file had when it was created.
    attr: Attr,
    /// The size, if the writes have not set it.
    size: Option<u64>,
    extents: Vec<ExtentId>,
}

impl Uploaded {
    pub(super) fn ino(&self) -> Option<Ino> {
        if let Uploaded::Stored(file) = self { Some(file.attr.ino) } else { None }
    }

    /// The sorted ids of the extents, if the file is large enough for deltas.
    pub fn extents(&self) -> &[ExtentId] {
        if let Uploaded::Stored(file) = self { &file.extents } else { &[] }
    }
}

impl std::ops::Deref for Uploader {
    type Target = Requests;

    fn deref(&self) -> &Requests {
        &self.requests
    }
}

impl Uploader {
    pub fn new(client: Client) -> Uploader {
        Uploader::tagged(client, &leftover::machine_tag())
    }

    /// Creates an uploader whose temporary names contain `tag`, so that a later process with that tag recognises them.
    pub fn tagged(client: Client, tag: &str) -> Uploader {
        let requests = Requests::new(client);
        Uploader {
            temporaries: Temporaries::new(requests.clone(), tag),
            requests,
            quota: Arc::default(),
            index: Index::of_user(),
        }
    }

    pub fn with_index(self, index: Index) -> Uploader {
        Uploader { index, ..self }
    }

    /// Sends blocks until `next` returns `None`. With a `key`, the upload can resume, and can be published anywhere in
    /// the namespace. If the blocks come from a `source` file that does not fit the quota, nothing is sent.
    pub async fn send(
        &self,
        target: &Target,
        key: Option<ResumeKey>,
        source: Option<LocalSource<'_>>,
        mut next: impl AsyncFnMut() -> Result<Option<Block>>,
        allowance: &Allowance<'_>,
        progress: &ProgressBar,
    ) -> Result<Uploaded> {
        let mut peeked = Vec::new();
        if key.is_none() {
            match next().await? {
                None => return Ok(Uploaded::Buffered(Vec::new())),
                Some(Block::Data(plain)) if plain.len() <= MAX_SMALL_BYTES => {
                    let Some(second) = next().await? else {
                        let bytes = if is_zero(&plain) { 0 } else { plain.len() };
                        if self.quota.is_tight.load(Ordering::Relaxed) {
                            self.quota.check_small(&self.replacing(target), bytes as u64).await?;
                        }
                        allowance.pace(bytes).await;
                        progress.inc(plain.len() as u64);
                        return Ok(Uploaded::Buffered(plain));
                    };
                    peeked.extend([second, Block::Data(plain)]);
                }
                Some(first) => peeked.push(first),
            }
        }
        let all = async || if peeked.is_empty() { next().await } else { Ok(peeked.pop()) };
        // The boxes here and below keep the futures of small files small.
        Ok(Uploaded::Stored(Box::new(Box::pin(self.store(target, key, source, all, allowance, progress)).await?)))
    }

    pub async fn publish(&self, uploaded: Uploaded, target: &Target) -> Result<Attr> {
        match uploaded {
            Uploaded::Stored(file) => Box::pin(self.install(*file, target)).await,
            Uploaded::Buffered(plain) => {
                let encrypted = (!is_zero(&plain)).then(|| self.client.content().encrypt_now(&plain)).transpose()?;
                let (key, payload) = encrypted.map(|content| (content.key, content.sealed)).unzip();
                let content = NewContent::Inline { size: plain.len() as u32, key };
                Ok(self.create_within_quota(target, content, payload.unwrap_or_default(), plain.len() as u64).await?)
            }
        }
    }

    /// Creates or replaces the target with one request. It names the replaced file only once the quota is tight.
    async fn create_within_quota(
        &self,
        target: &Target,
        content: NewContent,
        payload: Bytes,
        bytes: u64,
    ) -> Result<Attr, SessionError> {
        if !self.quota.is_tight.load(Ordering::Relaxed) {
            match self.create_whole(target, content.clone(), payload.clone()).await {
                Err(SessionError::Refused(Refusal::QuotaExceeded | Refusal::NoSpace)) => {}
                created => return created,
            }
            self.quota.is_tight.store(true, Ordering::Relaxed);
            // This also releases the files that the session has deleted or replaced.
            Box::pin(self.quota.check_small(&self.replacing(target), bytes)).await?;
        }
        Box::pin(self.replacing(target).create_whole(target, content, payload)).await
    }

    async fn store(
        &self,
        target: &Target,
        key: Option<ResumeKey>,
        source: Option<LocalSource<'_>>,
        mut next: impl AsyncFnMut() -> Result<Option<Block>>,
        allowance: &Allowance<'_>,
        progress: &ProgressBar,
    ) -> Result<TemporaryFile> {
        let (dir, earlier) = match key {
            Some(key) => (self.client.root(), self.temporaries.claim(key, target.dir).await?),
            None => (target.dir, None),
        };
        let stored_bytes = earlier.as_ref().map_or(0, |(_, old)| old.allocated);
        let requests = &self.replacing(target);
        let claim = match self.quota.claim(requests, source.map(|source| source.file), stored_bytes).await {
            Ok(claim) => claim,
            Err(error) => {
                // Discard the partial file only if no other upload has claimed quota, since a claim may be too high.
                if let Some((name, _)) = earlier.filter(|_| error.kind().lacks_space() && self.quota.claimed() == 0) {
                    name.discard().await;
                }
                return Err(error);
            }
        };
        let temporary = self.temporaries.reserve(dir, key);
        let fill = async {
            let first = next().await?;
            let plan = async {
                match &first {
                    Some(Block::Data(plain)) if !is_eligible(plain.len() as u64) => Ok(None),
                    Some(_) => Box::pin(self.plan(target, source)).await.map(Some),
                    None => Ok(None),
                }
            };
            // A resumed upload gets a new inode too, in case the old one's writer is alive.
            let (attr, plan) = tokio::join!(requests.create_temporary(temporary.place(), target, None), plan);
            let (attr, (mut planner, replaced)) = (attr?, plan?.unzip());
            let mut writer = Writer::new(requests, attr.ino, claim, allowance, progress);
            if let Some((name, old)) = earlier {
                let free_bytes = self.temporaries.space().await.map_or(u64::MAX, |(free, _)| free);
                writer.take_over(old.ino, old.size, free_bytes).await?;
                name.discard().await;
            }
            let (size, layout) = writer.write_all(key.is_some(), planner.as_mut(), first, next).await?;
            let mut extents = Vec::new();
            if let Some((planner, replaced)) = planner.zip(replaced) {
                extents = layout.ids();
                self.index.supersede(&replaced);
                Box::pin(self.index.save(&self.session(), layout, planner.into_signature())).await;
            }
            error::ok((attr, size, extents))
        };
        match fill.await {
            Ok((attr, size, extents)) => Ok(TemporaryFile { temporary, attr, size, extents }),
            Err(error) => {
                if key.is_none() || error.kind().lacks_space() {
                    temporary.discard().await;
                }
                Err(error)
            }
        }
    }

    /// Prepares a delta against the file that the upload replaces. Also returns the ids of that file's extents.
    async fn plan(&self, target: &Target, source: Option<LocalSource<'_>>) -> Result<(Planner, Vec<ExtentId>)> {
        let mut originals = BTreeSet::from_iter(source.iter().flat_map(|source| source.originals).copied());
        let (mut bases, mut replaced) = (Vec::new(), Vec::new());
        if target.inherit != Inherit::Nothing
            && let Some(old) = self.lookup(target.dir, target.name.clone()).await?
            && is_eligible(old.size)
            && let Some(mut basis) = clones::read_basis(self, old.ino).await?
        {
            originals.remove(&old.ino);
            replaced = basis.load_signature(&self.index, &self.session()).await;
            bases.push(basis);
        }
        for ino in originals.into_iter().filter(|ino| ino.namespace() == target.dir.namespace()) {
            bases.extend(clones::read_basis(self, ino).await?);
        }
        let size = source.map(|source| source.file.metadata()).transpose()?.map(|meta| meta.len());
        Ok((Planner::new(self.client.clone(), bases, size), replaced))
    }

    fn session(&self) -> Session {
        Session(self.client.clone())
    }

    pub async fn symlink(&self, target: &Target, link: &[u8]) -> Result<Attr> {
        let temporary = self.temporaries.reserve(target.dir, None);
        let attr = self.create_temporary(temporary.place(), target, Some(link)).await?;
        self.install(TemporaryFile { temporary, attr, size: None, extents: Vec::new() }, target).await
    }

    async fn install(&self, file: TemporaryFile, target: &Target) -> Result<Attr> {
        let TemporaryFile { temporary, attr, size, .. } = file;
        let finish = async {
            if attr.kind == FileKind::Symlink {
                self.set_attributes(attr.ino, AttrChange { mtime: target.mtime, ..AttrChange::default() }).await?;
                let to = (target.dir, target.name.clone());
                return self.rename_if(temporary.place(), to, target.overwrite, target.guards.clone()).await;
            }
            self.set_attributes(attr.ino, AttrChange { size, ..AttrChange::default() }).await?;
            let inherit = match target.inherit {
                // A file may have appeared during a long upload.
                Inherit::Nothing if temporary.key.is_some() => Inherit::All,
                inherit => inherit,
            };
            self.replacing(target).rename_whole(temporary.place(), &Target { inherit, ..target.clone() }).await
        };
        let result = finish.await;
        match &result {
            Ok(_) => temporary.release(),
            // Keep the temporary file, so that the next attempt can resume.
            Err(SessionError::Failed(_)) if temporary.key.is_some() => {}
            Err(_) => temporary.discard().await,
        }
        Ok(result?)
    }
}
