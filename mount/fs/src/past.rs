//! Reads the tree at a mark through the live session.
//!
//! A purge invalidates no lease, so replies never enter the metadata cache. Only chunks are shared with live files.

use crate::Fs;
use crate::attributes::is_listed;
use crate::cached::MAX_PATH_DIRS;
use crate::chunks::READ_AHEAD_BYTES;
use crate::context::{ExtentMap, Part};
use crate::error::FsError;
use crate::meta::{PAGE_ENTRIES, page_view};
use crate::read::Seek;
use crate::stats::{Stat, acl_kind, acl_name};
use bytes::{Bytes, BytesMut};
use kfs_client::reply::{Extents, ReplyType, Xattrs};
use kfs_client::{Reader, Reply, Request, WaitLimit};
use proto::message::{AclKind, Attr, Extension, FileKind, Listing, Mark, Refusal, Rights, View};
use proto::{Ino, Name};
use std::time::Duration;
use tokio::time::Instant;

/// How long a reply about the past is used. A purge or a revocation shows after this time.
pub const PAST_TTL: Duration = Duration::from_secs(1);
const PAGE_EXTENTS: u32 = 256;
/// A filesystem at a mark, for one call. The filesystem is not idle while this exists.
pub struct Past<'a> {
    fs: Fs,
    mark: Mark,
    timeout: &'a WaitLimit,
}

/// An open file of the past, with one page of its extents.
pub struct PastFile {
    ino: Ino,
    size: u64,
    extents: ExtentMap,
    known: std::ops::Range<u64>,
    fetched: Instant,
}

impl Past<'_> {
    pub(crate) fn new(fs: Fs, mark: Mark, timeout: &WaitLimit) -> Past<'_> {
        Past { fs, mark, timeout }
    }

    /// Finds a live directory at the mark or, if it did not exist yet, the directory that had its name. The result is
    /// never outside the mount.
    pub async fn find_dir(&self, live: u64) -> Result<Attr, FsError> {
        let (mut dir, mut names) = (self.fs.inner.volume.kernel.ino(live), Vec::new());
        let found = loop {
            match self.getattr(dir).await {
                Ok(attr) if self.was_in_mount(&attr).await? => break attr,
                Err(error) if !error.is(Refusal::Stale) && !error.is(Refusal::NotFound) => return Err(error),
                _ => {}
            }
            let above = self
                .fs
                .client()
                .names()
                .get(dir)
                .filter(|_| dir != self.fs.mounted_dir() && names.len() < MAX_PATH_DIRS);
            let (parent, name) = above.ok_or(FsError::refused(Refusal::NotFound))?;
            names.push(name);
            dir = parent;
        };
        self.descend(found, names).await
    }

    /// The directory below `found` that `names` lead to, from the last name to the first.
    pub async fn descend(&self, mut found: Attr, mut names: Vec<Name>) -> Result<Attr, FsError> {
        while let Some(name) = names.pop() {
            found = self.lookup(found.ino, name).await?;
            if found.kind != FileKind::Dir {
                return Err(FsError::refused(Refusal::NotFound));
            }
        }
        Ok(found)
    }

    pub async fn lookup(&self, dir: Ino, name: Name) -> Result<Attr, FsError> {
        Ok(self.view(View::Lookup { dir, name }).await?.outcome)
    }

    pub async fn getattr(&self, ino: Ino) -> Result<Attr, FsError> {
        Ok(self.view(View::Getattr { ino }).await?.outcome)
    }

    /// Attributes without a file's setuid, setgid and device number. A program or device that was removed for safety
    /// must not keep its privileges here.
    pub fn stat(&self, attr: &Attr) -> Stat {
        let stat = self.fs.inner.volume.stats.stored_stat(attr);
        Stat { mode: if attr.kind == FileKind::Dir { stat.mode } else { stat.mode & !0o6000 }, rdev: 0, ..stat }
    }

    /// The page after a directory offset.
    pub async fn list(&self, dir: Ino, offset: u64) -> Result<Listing, FsError> {
        match self.view::<Listing>(page_view(dir, offset, PAGE_ENTRIES)).await?.outcome {
            page if page.end || !page.entries.is_empty() => Ok(page),
            _ => Err(FsError::WrongAnswer { op: "readdir" }),
        }
    }

    pub async fn readlink(&self, ino: Ino) -> Result<Bytes, FsError> {
        let target = self.view(View::Readlink { ino }).await?.outcome;
        Ok(self.fs.inner.volume.context.decrypt_target(&target)?.into())
    }

    pub async fn getxattr(&self, attr: &Attr, name: &[u8]) -> Result<Bytes, FsError> {
        if let Some(which) = acl_kind(name) {
            return self.fs.inner.volume.stats.shown_acl(attr, which);
        }
        let found = self.xattrs(attr).await?.into_iter().find(|(stored, _)| stored == name);
        found.map(|(_, value)| value).ok_or(FsError::NoAttribute)
    }

    /// See [`crate::Attributes::listxattr`].
    pub async fn listxattr(&self, attr: &Attr, trusted: bool) -> Result<Bytes, FsError> {
        let xattrs = self.xattrs(attr).await?;
        let mut names =
            Vec::from_iter(xattrs.iter().map(|(name, _)| &name[..]).filter(|name| is_listed(name, trusted)));
        for which in [AclKind::Access, AclKind::Default] {
            names.extend(self.fs.inner.volume.stats.shown_acl(attr, which).map(|_| acl_name(which)));
        }
        Ok(names.into_iter().flat_map(|name| [name, b"\0"].concat()).collect())
    }

    /// Fetches the extents from a byte offset on.
    pub async fn open(&self, ino: Ino, from: u64) -> Result<PastFile, FsError> {
        let Reply { outcome, payload, .. } = self.view(View::Extents { ino, from, limit: PAGE_EXTENTS }).await?;
        let Extents { attr, extents: stored, end } = outcome;
        self.fs.inner.volume.chunks.cache_inline(&stored, &payload);
        let mut extents = ExtentMap::default();
        let known = from..extents.insert_page(from, &stored, end);
        if known.is_empty() {
            return Err(FsError::WrongAnswer { op: "read" });
        }
        Ok(PastFile { ino, size: attr.size, extents, known, fetched: Instant::now() })
    }

    pub async fn read(&self, file: &mut PastFile, reader: Reader, offset: u64, len: u32) -> Result<Bytes, FsError> {
        let volume = &self.fs.inner.volume;
        let end = file.size.min(offset.saturating_add(len.into()));
        let mut data = BytesMut::with_capacity(end.saturating_sub(offset) as usize);
        while offset + (data.len() as u64) < end {
            let parts = self.parts(file, offset + data.len() as u64, end).await?;
            volume.chunks.load_all(&parts, Some(reader));
            // The kernel's reads grow while a program reads in sequence, and the read-ahead grows with them.
            let ahead =
                (u64::from(len) * 64).min(end).min(READ_AHEAD_BYTES).min(volume.chunks.capacity_bytes() as u64 / 4);
            let ahead = ahead.min(self.fs.client().content().max_read_ahead_bytes());
            volume.chunks.load_all(&file.parts(end, end + ahead), None);
            for part in parts {
                match part {
                    Part::Hole { len } => data.resize(data.len() + len as usize, 0),
                    Part::Data(extent) => {
                        data.extend_from_slice(&volume.reader.data(&extent, reader, false, self.timeout).await?);
                    }
                }
            }
        }
        Ok(data.into())
    }

    pub async fn seek(&self, file: &mut PastFile, offset: u64, what: Seek) -> Result<Option<u64>, FsError> {
        let (mut at, size) = (offset, file.size);
        while at < size {
            let parts = self.parts(file, at, size).await?;
            if what.advance(&mut at, &parts) {
                return Ok(Some(at));
            }
        }
        Ok((what == Seek::Hole && offset < size).then_some(size))
    }

    /// The extents of `from..to`, or of its start if the range spans several pages.
    async fn parts(&self, file: &mut PastFile, from: u64, to: u64) -> Result<Vec<Part>, FsError> {
        if !file.known.contains(&from) || file.fetched.elapsed() > PAST_TTL {
            *file = self.open(file.ino, from).await?;
        }
        Ok(file.parts(from, to))
    }

    /// The extended attributes, without capabilities; see [`Past::stat`].
    async fn xattrs(&self, attr: &Attr) -> Result<Vec<(Vec<u8>, Bytes)>, FsError> {
        if !attr.has_xattrs {
            return Ok(Vec::new());
        }
        let stored: Xattrs = self.view(View::Xattrs { ino: attr.ino }).await?.outcome;
        let shown = stored.iter().filter(|(name, _)| &name[..] != Rights::CAPABILITY);
        shown
            .map(|(name, value)| Ok((name.to_vec(), self.fs.inner.volume.context.decrypt_xattr(value)?.into())))
            .collect()
    }

    pub async fn was_in_mount(&self, dir: &Attr) -> Result<bool, FsError> {
        let (mut ino, mut parent) = (dir.ino, dir.parent);
        for _ in 0..MAX_PATH_DIRS {
            if ino == self.fs.mounted_dir() || self.fs.is_whole_namespace() {
                return Ok(true);
            }
            let Some(above) = parent.filter(|above| *above != ino) else { break };
            (ino, parent) = (above, self.getattr(above).await?.parent);
        }
        Ok(false)
    }

    async fn view<T: ReplyType>(&self, view: View) -> Result<Reply<T>, FsError> {
        let request = Request::from(view).with_modifier(Extension::At { mark: self.mark, cache: false });
        Ok(self.fs.client().requests().call(request, self.timeout).await?.typed()?)
    }
}

impl PastFile {
    /// The extents of `from..to`, as far as the fetched page covers them.
    fn parts(&self, from: u64, to: u64) -> Vec<Part> {
        self.extents.parts(from, to.min(self.known.end).max(from)).unwrap_or_default()
    }
}
