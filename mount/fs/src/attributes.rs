//! Reads and changes attributes.

mod privileges;
mod truncate;
mod xattrs;

use crate::context::Context;
use crate::error::FsError;
use crate::kernel::KernelCache;
use crate::meta::{Changes, Meta};
use crate::saves::Saves;
use crate::stats::{Stat, Stats};
use crate::volume::Volume;
use crate::write::Writer;
use bytes::Bytes;
use kfs_client::WaitLimit;
use proto::message::{AclKind, Attr, AttrChange, Upload};
use proto::{Ino, Time};
use std::pin::pin;
use std::sync::Arc;

/// The attributes that `setattr` changes. `None` leaves a field unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetAttr {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetTime {
    Now,
    At(Time),
}

/// The calls on attributes, extended attributes and ACLs.
pub struct Attributes {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    writer: Arc<Writer>,
    stats: Arc<Stats>,
    saves: Arc<Saves>,
}

impl Attributes {
    pub(crate) fn new(volume: &Volume) -> Attributes {
        let Volume { context, kernel, meta, changes, writer, stats, saves, .. } = volume.clone();
        Attributes { context, kernel, meta, changes, writer, stats, saves }
    }

    pub async fn getattr(&self, ino: u64, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let ino = self.kernel.ino(ino);
        let request = pin!(self.stats.resolve_stat(|| self.meta.attr(ino, timeout), timeout));
        self.context.or_stale(request, || self.stats.stale_stat(ino).map(Ok)).await
    }

    /// The attributes as the server stores them.
    pub async fn stored(&self, ino: u64, timeout: &WaitLimit) -> Result<Attr, FsError> {
        self.meta.attr(self.kernel.ino(ino), timeout).await
    }

    /// [`Attributes::stored`] with the owners and modes that this mount shows.
    pub fn shown(&self, attr: &Attr) -> Stat {
        self.stats.stored_stat(attr)
    }

    /// The ACL that this mount shows for these attributes, in the format of its extended attribute.
    pub fn shown_acl(&self, attr: &Attr, which: AclKind) -> Result<Bytes, FsError> {
        self.stats.shown_acl(attr, which)
    }

    /// The root directory's attributes, or the last known values while the server is unreachable. Programs such as
    /// umount(8) only stat the mountpoint, and must not hang.
    pub async fn mountpoint(&self, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let root = self.context.root();
        let known = || self.stats.last_root_attr();
        Ok(self.stats.stat(&self.context.or_known(self.meta.attr(root, timeout), known).await?))
    }

    /// The last known attributes, fetched only if there are none.
    async fn last_or_fetch_attr(&self, ino: Ino, timeout: &WaitLimit) -> Result<Attr, FsError> {
        let request = self.meta.last_or_fetch_attr(ino, timeout);
        if ino == self.context.root() {
            self.context.or_known(request, || self.stats.last_root_attr()).await
        } else {
            request.await
        }
    }

    /// Changes attributes. Earlier writes are sent first, so they cannot override the new size or times. With no field
    /// set, as in `chown(-1, -1)`, only ctime changes.
    pub async fn setattr(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        match set.size == Some(0) && self.context.config().guard_saves && self.is_open_for_writing(ino) {
            true => Box::pin(self.empty_open_file(ino, set, timeout)).await,
            false => self.change_attr(ino, set, timeout).await,
        }
    }

    async fn change_attr(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let ino = self.kernel.ino(ino);
        let change = self.stored_change(&set)?;
        let size = change.size;
        let _writing = size.map(|_| self.writer.files().path_write());
        if let Some(size) = size {
            if size > Upload::MAX_FILE_BYTES {
                return Err(FsError::FileTooLarge { max: Upload::MAX_FILE_BYTES });
            }
            if let Some(stat) = self.truncate_to_same_size(ino, &set) {
                return Ok(stat);
            }
            self.writer.before_truncate(ino, timeout).await?;
        } else {
            // The kernel sends a mapping's pages as late as at munmap, and that write would replace the time. During a
            // truncation it holds them back, so waiting there would deadlock.
            if change.mtime.is_some() && self.writer.files().get(ino).is_some_and(|file| file.may_have_dirty_pages()) {
                timeout.wait(self.kernel.drop_pages(ino)).await?;
            }
            self.writer.before_publishing(ino, timeout).await?;
        }
        if change.atime.is_some() {
            self.stats.forget_access(ino);
        }
        let shrinks = |size| self.meta.cache().last_attr(ino).is_none_or(|attr| size < attr.size);
        let old = (self.context.config().guard_saves && size.is_some_and(shrinks)).then(|| self.saves.old_file(ino));
        if let Some(attr) =
            self.saves.change_locally(old, || self.writer.setattr_locally(ino, &change), timeout).await?
        {
            return Ok(self.stats.stat(&attr));
        }
        let locked_in = size.and_then(|_| self.writer.files().locked_in(ino));
        let (attr, _changing) = self.changes.set_remotely(ino, change, locked_in, timeout).await?;
        Ok(self.stats.stat(&attr))
    }

    /// Handles a truncation to the current size without a request: it changes only the times, which the dirty data will
    /// carry. Some archivers end every file this way. `None` if the shortcut does not apply.
    fn truncate_to_same_size(&self, ino: Ino, set: &SetAttr) -> Option<Stat> {
        let is_now = !matches!(set.mtime, Some(SetTime::At(_)));
        let is_only_truncate = is_now && *set == SetAttr { size: set.size, mtime: set.mtime, ..SetAttr::default() };
        let file = self.writer.files().get(ino)?;
        let attr = self.meta.cached_attr(ino)?;
        // A truncation must clear setuid, setgid and capabilities.
        if !is_only_truncate
            || attr.mode & 0o6000 != 0
            || attr.rights.is_some()
            || Some(self.stats.stat(&attr).size) != set.size
        {
            return None;
        }
        self.writer.touch_dirty(&file).then(|| self.stats.stat(&attr))
    }

    fn stored_change(&self, set: &SetAttr) -> Result<AttrChange, FsError> {
        let now = self.context.client().now();
        let time = |time| match time {
            SetTime::Now => now,
            SetTime::At(time) => time,
        };
        Ok(AttrChange {
            mode: set.mode.map(|mode| mode & 0o7777),
            uid: set.uid.map(|uid| self.stats.stored_uid(uid)).transpose()?,
            gid: set.gid.map(|gid| self.stats.stored_gid(gid)),
            size: set.size,
            atime: set.atime.map(time),
            mtime: set.mtime.map(time),
        })
    }
}
