//! Turns stored attributes into those that programs see: with their owners, unacknowledged writes and access times.

mod accessed;
mod acls;
mod owners;

pub use acls::{acl_kind, acl_name, parse_acl};
pub use owners::Caller;

use crate::context::Context;
use crate::error::FsError;
use crate::kernel::KernelCache;
use crate::meta::Meta;
use crate::write::{Pending, Writer};
use accessed::AccessTimes;
use kfs_client::WaitLimit;
use proto::message::{Attr, FileKind, Folder, Lease, covering_lease};
use proto::{Ino, Time};
use std::sync::Arc;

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

impl Stat {
    /// Whether it is a directory, or a share's [`Folder`], which a mount shows as one.
    pub fn appears_as_dir(&self) -> bool {
        let is_folder = self.kind == FileKind::Symlink && (self.rdev != 0 || self.mode == Folder::LINK_MODE);
        self.kind == FileKind::Dir || is_folder
    }
}

/// Builds the attributes that programs see, and owns the unsent access times.
pub struct Stats {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    writer: Arc<Writer>,
    /// The root directory's attributes at mount time.
    root_attr: Attr,
    accessed: AccessTimes,
}

impl Stats {
    pub fn new(
        context: Arc<Context>,
        kernel: Arc<KernelCache>,
        meta: Arc<Meta>,
        writer: Arc<Writer>,
        root_attr: Attr,
    ) -> Stats {
        Stats { context, kernel, meta, writer, root_attr, accessed: AccessTimes::default() }
    }

    /// The attributes to show to a program: `found`, refreshed from the cache, with unacknowledged writes overlaid.
    pub fn stat(&self, found: &Attr) -> Stat {
        // Read pending writes before the cache. An acknowledged write enters the cache before it leaves the buffer, and
        // both may have happened since `found` was read.
        let pending = match found.kind {
            FileKind::File => self.writer.files().get(found.ino).and_then(|file| file.pending()),
            _ => None,
        };
        self.stat_with_pending(found, pending)
    }

    /// [`Self::stat`] of the inode that `find` returns. If another client may have moved or overwritten its
    /// unacknowledged writes, waits for their replies and calls `find` again, because anything may have changed
    /// meanwhile.
    pub async fn resolve_stat<F>(&self, find: impl Fn() -> F, timeout: &WaitLimit) -> Result<Stat, FsError>
    where
        F: Future<Output = Result<Attr, FsError>>,
    {
        // `flushed` is the file whose writes from before this call are all acknowledged. A name may since refer to
        // another file.
        let (mut round, mut flushed) = (0, None);
        loop {
            let found = find().await?;
            let Some(file) = self.writer.in_doubt(&found) else { return Ok(self.stat(&found)) };
            if flushed == Some(found.ino) {
                return Ok(Stat { covering: None, ..self.stat_with_pending(&found, None) });
            }
            round += 1;
            flushed = self.writer.resolve_doubt(&file, round, timeout).await?.then_some(found.ino);
        }
    }

    /// Converts stored attributes, without unsent changes and without a lease.
    pub fn stored_stat(&self, attr: &Attr) -> Stat {
        Stat {
            ino: self.kernel.kernel_ino(attr.ino),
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

    pub fn last_root_attr(&self) -> Attr {
        self.meta.cache().last_attr(self.context.root()).unwrap_or_else(|| self.root_attr.clone())
    }

    pub fn stale_stat(&self, ino: Ino) -> Option<Stat> {
        Some(self.stat(&self.meta.cache().last_attr(ino)?))
    }

    fn stat_with_pending(&self, found: &Attr, pending: Option<Pending>) -> Stat {
        let (attr, is_valid) = self.meta.newest_attr(found);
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
        if let Some(accessed) = self.accessed.of(attr.ino, stat.ctime) {
            stat.atime = stat.atime.max(accessed);
        }
        stat
    }
}
