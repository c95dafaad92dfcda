//! Reads and changes attributes.

use crate::Fs;
use crate::error::FsError;
use crate::meta::covering_lease;
use crate::write::Pending;
use kfs_client::WaitLimit;
use proto::message::{Attr, AttrChange, FileKind, Lease, Upload};
use proto::{Ino, Time};
use std::pin::pin;

/// Attributes as a program sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stat {
    pub ino: u64,
    pub kind: FileKind,
    /// Permission bits with setuid, setgid and sticky.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub nlink: u32,
    /// In bytes, including this mount's unacknowledged writes.
    pub size: u64,
    /// In units of 512 bytes.
    pub blocks: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    pub rdev: u32,
    /// The lease under which these attributes were valid, if any.
    pub covering: Option<Lease>,
}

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

impl Fs {
    pub async fn getattr(&self, ino: u64, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let ino = self.ino(ino);
        let request = pin!(self.resolve_stat(|| self.volume().meta().attr(ino, timeout), timeout));
        self.volume().context().or_stale(request, || self.stale_stat(ino).map(Ok)).await
    }

    /// The root directory's attributes, or the last known values while the server is unreachable. Programs such as
    /// umount(8) only stat the mountpoint, and must not hang.
    pub async fn mountpoint(&self, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let root = self.inner.root;
        let volume = self.volume();
        let known = || self.last_root_attr();
        Ok(self.stat(&volume.context().or_known(volume.meta().attr(root, timeout), known).await?))
    }

    /// The last known attributes, fetched only if there are none.
    pub(super) async fn last_or_fetch_attr(&self, ino: Ino, timeout: &WaitLimit) -> Result<Attr, FsError> {
        let volume = self.volume();
        let request = volume.meta().last_or_fetch_attr(ino, timeout);
        if ino == self.inner.root {
            volume.context().or_known(request, || self.last_root_attr()).await
        } else {
            request.await
        }
    }

    /// Handles the kernel's `FORGET` of an inode.
    pub fn forgotten(&self, ino: u64) {
        let ino = self.ino(ino);
        self.volume().meta().forget_inode(ino);
    }

    /// Changes attributes. Earlier writes are sent first, so they cannot override the new size or times. With no field
    /// set, as in `chown(-1, -1)`, only ctime changes.
    pub async fn setattr(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        match set.size == Some(0) && self.guards_saves() && self.is_open_for_writing(ino) {
            true => Box::pin(self.empty_open_file(ino, set, timeout)).await,
            false => self.change_attr(ino, set, timeout).await,
        }
    }

    pub(super) async fn change_attr(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let ino = self.ino(ino);
        let change = self.stored_change(&set)?;
        let size = change.size;
        let volume = self.volume();
        let _writing = size.map(|_| volume.writer().path_write());
        if let Some(size) = size {
            if size > Upload::MAX_FILE_BYTES {
                return Err(FsError::FileTooLarge { max: Upload::MAX_FILE_BYTES });
            }
            if let Some(stat) = self.truncate_to_same_size(ino, &set) {
                return Ok(stat);
            }
            volume.writer().before_truncate(ino, timeout).await?;
        } else {
            // The kernel sends a mapping's pages as late as at munmap, and that write would replace the time. During a
            // truncation it holds them back, so waiting there would deadlock.
            if change.mtime.is_some() && volume.writer().file(ino).is_some_and(|file| file.may_have_dirty_pages()) {
                timeout.wait(self.inner.kernel.drop_pages(ino)).await?;
            }
            volume.writer().before_publishing(ino, timeout).await?;
        }
        if change.atime.is_some() {
            self.inner.accessed.forget(ino);
        }
        let shrinks = |size| volume.meta().last_attr(ino).is_none_or(|attr| size < attr.size);
        let old = (self.guards_saves() && size.is_some_and(shrinks)).then(|| self.old_file(ino));
        if let Some(attr) = self.change_locally(old, || volume.writer().setattr_locally(ino, &change), timeout).await? {
            return Ok(self.stat(&attr));
        }
        let locked_in = size.and_then(|_| volume.writer().locked_in(ino));
        let (attr, _changing) = volume.meta().set_remotely(ino, change, locked_in, timeout).await?;
        Ok(self.stat(&attr))
    }

    /// Handles a truncation to the current size without a request: it changes only the times, which the dirty data will
    /// carry. Some archivers end every file this way. `None` if the shortcut does not apply.
    fn truncate_to_same_size(&self, ino: Ino, set: &SetAttr) -> Option<Stat> {
        let is_now = !matches!(set.mtime, Some(SetTime::At(_)));
        let is_only_truncate = is_now && *set == SetAttr { size: set.size, mtime: set.mtime, ..SetAttr::default() };
        let volume = self.volume();
        let file = volume.writer().file(ino)?;
        let attr = volume.meta().cached_attr(ino)?;
        // A truncation must clear setuid, setgid and capabilities.
        if !is_only_truncate
            || attr.mode & 0o6000 != 0
            || attr.rights.is_some()
            || Some(self.stat(&attr).size) != set.size
        {
            return None;
        }
        volume.writer().touch_dirty(&file).then(|| self.stat(&attr))
    }

    pub(super) fn stored_change(&self, set: &SetAttr) -> Result<AttrChange, FsError> {
        let now = self.client().now();
        let time = |time| match time {
            SetTime::Now => now,
            SetTime::At(time) => time,
        };
        Ok(AttrChange {
            mode: set.mode.map(|mode| mode & 0o7777),
            uid: set.uid.map(|uid| self.stored_uid(uid)).transpose()?,
            gid: set.gid.map(|gid| self.stored_gid(gid)),
            size: set.size,
            atime: set.atime.map(time),
            mtime: set.mtime.map(time),
        })
    }

    /// [`Fs::stat`] of the inode that `find` returns. If another client may have moved or overwritten its
    /// unacknowledged writes, waits for their replies and calls `find` again, because anything may have changed
    /// meanwhile.
    pub(super) async fn resolve_stat<F>(&self, find: impl Fn() -> F, timeout: &WaitLimit) -> Result<Stat, FsError>
    where
        F: Future<Output = Result<Attr, FsError>>,
    {
        // `flushed` is the file whose writes from before this call are all acknowledged. A name may since refer to
        // another file.
        let (mut round, mut flushed) = (0, None);
        loop {
            let found = find().await?;
            let Some(file) = self.volume().writer().in_doubt(&found) else { return Ok(self.stat(&found)) };
            if flushed == Some(found.ino) {
                return Ok(Stat { covering: None, ..self.stat_with_pending(&found, None) });
            }
            round += 1;
            flushed = self.volume().writer().resolve_doubt(&file, round, timeout).await?.then_some(found.ino);
        }
    }

    /// The attributes to show to a program: `found`, refreshed from the cache, with unacknowledged writes overlaid.
    pub(super) fn stat(&self, found: &Attr) -> Stat {
        // Read pending writes before the cache. An acknowledged write enters the cache before it leaves the buffer, and
        // both may have happened since `found` was read.
        let pending = match found.kind {
            FileKind::File => self.volume().writer().file(found.ino).and_then(|file| file.pending()),
            _ => None,
        };
        self.stat_with_pending(found, pending)
    }

    fn stat_with_pending(&self, found: &Attr, pending: Option<Pending>) -> Stat {
        let (attr, is_valid) = self.volume().meta().newest_attr(found);
        let mut stat = Stat { covering: is_valid.then(|| covering_lease(&attr)), ..self.stored_stat(&attr) };
        if let Some(pending) = pending {
            stat.size = stat.size.max(pending.end);
            stat.blocks = stat.blocks.max(pending.end.min(stat.blocks * 512 + pending.bytes).div_ceil(512));
            // Predict the server's times. A later ctime comes from this mount's change after the write, whose reply is
            // not processed yet, or from another mount's clock.
            if pending.mtime >= stat.ctime {
                (stat.mtime, stat.ctime) = (pending.mtime, pending.mtime);
            }
        }
        if let Some(accessed) = self.inner.accessed.of(attr.ino, stat.ctime) {
            stat.atime = stat.atime.max(accessed);
        }
        stat
    }

    /// Converts stored attributes, without unsent changes and without a lease.
    pub(super) fn stored_stat(&self, attr: &Attr) -> Stat {
        Stat {
            ino: self.inner.kernel.kernel_ino(attr.ino),
            kind: attr.kind,
            mode: match attr.kind {
                FileKind::Symlink => attr.mode,
                _ => attr.mode & !self.hidden_mode_bits(attr),
            },
            uid: self.shown_uid(attr.uid),
            gid: self.shown_gid(attr.gid),
            nlink: attr.nlink,
            size: attr.size,
            blocks: attr.allocated.div_ceil(512),
            atime: attr.atime,
            mtime: attr.mtime,
            ctime: attr.ctime,
            // Hide device numbers in shares, or a member could give anyone access to this machine's devices.
            rdev: if attr.ino.namespace().is_share() { 0 } else { attr.rdev },
            covering: None,
        }
    }
}
