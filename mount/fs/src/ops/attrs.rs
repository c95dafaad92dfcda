//! Attributes: looking at them and changing them.

use crate::Fs;
use crate::error::FsError;
use crate::meta::covering_lease;
use crate::write::Pending;
use kfs_client::Patience;
use proto::message::{Attr, AttrChange, FileKind, Promise, Upload};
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
    /// In bytes, with what has been written here and not been answered yet.
    pub size: u64,
    /// Of 512 bytes.
    pub blocks: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    pub rdev: u32,
    /// What the promise is about under which these attributes were known to be right, if there was one.
    pub covering: Option<Promise>,
}

/// What `setattr` is to change; `None` stays.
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
    pub async fn getattr(&self, ino: u64, timeout: &Patience) -> Result<Stat, FsError> {
        let ino = self.ino(ino);
        let request = pin!(self.resolve_stat(|| self.volume(ino).meta().attr(ino, timeout), timeout));
        self.volume(ino).context().or_stale(request, || self.stale_stat(ino).map(Ok)).await
    }

    /// The attributes of the root directory: as they were last known while the server is not heard. Whoever looks at a
    /// mountpoint from outside, as umount(8) does, wants nothing of it, and must not hang.
    pub async fn mountpoint(&self, timeout: &Patience) -> Result<Stat, FsError> {
        let root = self.inner.root;
        let volume = self.root_volume();
        let known = || self.last_root_attr();
        Ok(self.stat(&volume.context().or_known(volume.meta().attr(root, timeout), known).await?))
    }

    /// The last known attributes, fetched only if there are none.
    pub(super) async fn last_or_fetch_attr(&self, ino: Ino, timeout: &Patience) -> Result<Attr, FsError> {
        let volume = self.volume(ino);
        let request = volume.meta().last_or_fetch_attr(ino, timeout);
        if ino == self.inner.root {
            volume.context().or_known(request, || self.last_root_attr()).await
        } else {
            request.await
        }
    }

    /// The kernel does not know an inode any more.
    pub fn forgotten(&self, ino: u64) {
        let ino = self.ino(ino);
        self.volume(ino).meta().forget_inode(ino);
    }

    /// Changes attributes. Data written before leaves before, so that a size or a
    /// time set now is what remains. With nothing set (a chown that keeps both owners)
    /// only ctime moves.
    pub async fn setattr(&self, ino: u64, set: SetAttr, timeout: &Patience) -> Result<Stat, FsError> {
        let ino = self.ino(ino);
        let change = self.stored_change(&set)?;
        let size = change.size;
        let volume = self.volume(ino);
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
            volume.writer().before_publishing(ino, timeout).await?;
        }
        if change.atime.is_some() {
            self.inner.accessed.forget(ino);
        }
        volume.meta().wait_for_slot(timeout).await?;
        if let Some(done) = volume.writer().setattr_locally(ino, &change) {
            return Ok(self.stat(&done?));
        }
        let locked_in = size.and_then(|_| volume.writer().locked_in(ino));
        let (attr, _changing) = volume.meta().set_remotely(ino, change, locked_in, timeout).await?;
        Ok(self.stat(&attr))
    }

    /// A file that is cut where it ends gets another time and no more, and what was written to it and is not sent yet takes that
    /// along: some archivers end each file like this. `None` where there is more to it.
    fn truncate_to_same_size(&self, ino: Ino, set: &SetAttr) -> Option<Stat> {
        let is_now = !matches!(set.mtime, Some(SetTime::At(_)));
        let is_only_truncate = is_now && *set == SetAttr { size: set.size, mtime: set.mtime, ..SetAttr::default() };
        let volume = self.volume(ino);
        let file = volume.writer().file(ino)?;
        let attr = volume.meta().cached_attr(ino)?;
        // Cutting takes privileges away.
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

    /// [`Fs::stat`] of what `find` finds. Where what was written here is in doubt its answer is waited for, and the inode is
    /// found anew: anything may have happened meanwhile.
    pub(super) async fn resolve_stat<F>(&self, find: impl Fn() -> F, timeout: &Patience) -> Result<Stat, FsError>
    where
        F: Future<Output = Result<Attr, FsError>>,
    {
        // The file of which all is answered that was written before this call; a name may lead to another one by now.
        let (mut round, mut flushed) = (0, None);
        loop {
            let found = find().await?;
            let Some(file) = self.volume(found.ino).writer().in_doubt(&found) else { return Ok(self.stat(&found)) };
            if flushed == Some(found.ino) {
                return Ok(Stat { covering: None, ..self.stat_with_pending(&found, None) });
            }
            round += 1;
            flushed = self.volume(found.ino).writer().resolve_doubt(&file, round, timeout).await?.then_some(found.ino);
        }
    }

    /// What a program is shown of an inode that has been found: what is known of it by now, and over that what is still
    /// to be sent.
    pub(super) fn stat(&self, found: &Attr) -> Stat {
        // First what was written here: what is answered for has left the file, and the file has been forgotten, after
        // it entered the cache; and that may be later than `found` was taken from there.
        let pending = match found.kind {
            FileKind::File => self.volume(found.ino).writer().file(found.ino).and_then(|file| file.pending()),
            _ => None,
        };
        self.stat_with_pending(found, pending)
    }

    fn stat_with_pending(&self, found: &Attr, pending: Option<Pending>) -> Stat {
        let (attr, is_valid) = self.volume(found.ino).meta().newest_attr(found);
        let mut stat = Stat { covering: is_valid.then(|| covering_lease(&attr)), ..self.stored_stat(&attr) };
        if let Some(pending) = pending {
            stat.size = stat.size.max(pending.end);
            stat.blocks = stat.blocks.max(pending.end.min(stat.blocks * 512 + pending.bytes).div_ceil(512));
            // As the server will have it. Where the last change is later, it is one of ours that came behind the
            // write in the log, whose answer has only not been taken in; or another mount's, by another clock.
            if pending.mtime >= stat.ctime {
                (stat.mtime, stat.ctime) = (pending.mtime, pending.mtime);
            }
        }
        if let Some(accessed) = self.inner.accessed.of(attr.ino, stat.ctime) {
            stat.atime = stat.atime.max(accessed);
        }
        stat
    }

    /// Without unsent changes, and without a lease.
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
            // Other users must not open this machine's devices to anyone.
            rdev: if attr.ino.namespace().is_share() { 0 } else { attr.rdev },
            covering: None,
        }
    }
}
