//! Uploads files and symlinks under temporary names, and renames them when they are complete. A small new file
//! is created with its content instead.
//!
//! A temporary file is private, unless it already has the directory and the permissions of the final file.

mod append;
mod clones;
mod copy;
mod leftover;
mod quota;
mod requests;
mod small;
mod temporaries;
mod writer;

use super::ResumeKey;
use super::attributes::outlives_content;
use super::delta::{Index, Planner, is_eligible};
use super::extents::{ExtentId, is_zero};
use super::flow::{Allowance, Flow, Rate};
use crate::remote::new_inode;
use crate::remote::session::{Session, SessionError};
use anyhow::Result;
use indicatif::ProgressBar;
use kfs_client::Client;
use kfs_client::reply::Xattrs;
use proto::message::{AclKind, Attr, AttrChange, Expected, FileKind, Refusal, Upload, View, XattrHow};
use proto::{Ino, Name, Time};
use quota::QuotaCheck;
use requests::Requests;
use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use temporaries::{Temporaries, Temporary};
use writer::Writer;

const PRIVATE_MODE: u32 = 0o600;

/// Uploads files to one namespace. Errors from the server are [`SessionError`]s without a path.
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
}

#[derive(Clone, Copy)]
pub enum Overwrite {
    Always,
    /// The upload fails with `Exists` if the name is taken.
    Never,
    /// The upload fails with `Conflict` unless the target is in the expected state.
    Only(Expected),
}

/// What a file keeps of the owner, group, mode, ACL and extended attributes of the file that it replaces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Inherit {
    /// The caller found no file to replace, so the upload need not look one up.
    Nothing,
    AllButMode,
    All,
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
    is_private: bool,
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
        let requests = Requests { client };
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
        if key.is_none() && small::accepts(target) {
            match next().await? {
                None => return Ok(Uploaded::Buffered(Vec::new())),
                Some(Block::Data(plain)) if plain.len() <= small::MAX_BYTES => {
                    let Some(second) = next().await? else {
                        let bytes = if is_zero(&plain) { 0 } else { plain.len() };
                        self.quota.check_small(self, bytes as u64).await?;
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
        let file = match uploaded {
            Uploaded::Stored(file) => *file,
            Uploaded::Buffered(plain) => {
                if let Some(attr) = small::create(&self.client, target, &plain).await? {
                    return Ok(attr);
                }
                // `send` has paced and counted these bytes.
                let (flow, progress) = (Flow::new(Rate::default()), ProgressBar::hidden());
                let (allowance, mut block) = (flow.admit(0).await, Some(Block::Data(plain)));
                Box::pin(self.store(target, None, None, async || Ok(block.take()), &allowance, &progress)).await?
            }
        };
        Box::pin(self.install(file, target)).await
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
        let claim = match self.quota.claim(self, source.map(|source| source.file), stored_bytes).await {
            Ok(claim) => claim,
            Err(error) => {
                // Discard the partial file only if no other upload has claimed quota, since a claim may be too high.
                if let Some((name, _)) = earlier.filter(|_| is_out_of_space(&error) && self.quota.claimed() == 0) {
                    name.discard().await;
                }
                return Err(error);
            }
        };
        let is_private = key.is_some() || target.inherit != Inherit::Nothing;
        let (temporary, mode) =
            (self.temporaries.reserve(dir, key), if is_private { PRIVATE_MODE } else { target.mode });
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
            let (attr, plan) = tokio::join!(self.create(temporary.place(), FileKind::File, mode, None), plan);
            let (attr, (mut planner, replaced)) = (attr?, plan?.unzip());
            let mut writer = Writer::new(self, attr.ino, claim, allowance, progress);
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
            anyhow::Ok((attr, size, extents))
        };
        match fill.await {
            Ok((attr, size, extents)) => Ok(TemporaryFile { temporary, attr, size, is_private, extents }),
            Err(error) => {
                if key.is_none() || is_out_of_space(&error) {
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
        Session::Direct(self.client.clone())
    }

    pub async fn symlink(&self, target: &Target, link: &[u8]) -> Result<Attr> {
        let temporary = self.temporaries.reserve(target.dir, None);
        let attr = self.create(temporary.place(), FileKind::Symlink, 0o777, Some(link)).await?;
        self.install(TemporaryFile { temporary, attr, size: None, is_private: false, extents: Vec::new() }, target)
            .await
    }

    async fn install(&self, file: TemporaryFile, target: &Target) -> Result<Attr> {
        let TemporaryFile { mut temporary, attr, size, is_private, .. } = file;
        // The directory may be what keeps other users out, so the file moves before its mode changes.
        if temporary.dir != target.dir {
            let beside = self.temporaries.reserve(target.dir, temporary.key);
            self.rename(temporary.place(), beside.place(), Overwrite::Never).await?;
            std::mem::replace(&mut temporary, beside).release();
        }
        let finish = async {
            let change = AttrChange { size, mtime: target.mtime, ..AttrChange::default() };
            match is_private {
                true => self.grant_access(&attr, target, change).await?,
                false => self.set_attributes(attr.ino, change).await?,
            }
            self.rename(temporary.place(), (target.dir, target.name.clone()), target.overwrite).await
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

    /// Applies `change`, and the attributes of the replaced file or else those of a new file in the directory.
    async fn grant_access(&self, file: &Attr, target: &Target, change: AttrChange) -> Result<(), SessionError> {
        let (ino, old) = (file.ino, self.lookup(target.dir, target.name.clone()).await?);
        let mut model = match old.filter(|old| old.kind == FileKind::File) {
            Some(old) => old,
            None => {
                let (dir, new) = (self.attributes(target.dir).await?, new_inode(FileKind::File, target.mode));
                Attr::made(ino, &dir, &new, file.ctime, file.version)
            }
        };
        if target.inherit == Inherit::AllButMode {
            model.set(&AttrChange { mode: Some(target.mode), ..AttrChange::default() }, file.ctime);
        }
        if model.has_xattrs {
            let xattrs: Xattrs = self.view(View::Xattrs { ino: model.ino }).await?;
            for (name, value) in xattrs.into_iter().filter(|(name, _)| outlives_content(name)) {
                self.change(Upload::SetXattr { ino, name: name.into_vec(), value, how: XattrHow::Set }).await?;
            }
        }
        let mut acl = model.rights.and_then(|rights| rights.access);
        if acl.is_some() || file.rights.is_some() {
            // Keep the ACL masked until the request below sets the mode, owner and group together.
            acl.iter_mut().for_each(|acl| acl.chmod(PRIVATE_MODE));
            self.change(Upload::SetAcl { ino, which: AclKind::Access, acl, clear_setgid: false }).await?;
        }
        let (mode, uid, gid) = (Some(model.mode & 0o777), Some(model.uid), Some(model.gid));
        self.set_attributes(ino, AttrChange { mode, uid, gid, ..change }).await
    }
}

fn is_out_of_space(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(SessionError::Refused(Refusal::QuotaExceeded | Refusal::NoSpace)))
}
