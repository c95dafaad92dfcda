//! Operations on an inode that another client removes or replaces between a program's lookup and its call.

use super::{Files, OpenHow, Opened};
use crate::attributes::{SetAttr, SetTime};
use crate::error::FsError;
use crate::stats::Stat;
use kfs_client::WaitLimit;
use proto::message::{FileKind, Refusal};

impl Files {
    /// Like [`crate::Attributes::getattr`], but a removed inode shows its last cached attributes.
    pub async fn getattr_in_use(&self, ino: u64, timeout: &WaitLimit) -> Result<Stat, FsError> {
        match self.attributes.getattr(ino, timeout).await {
            Err(error) if error.is(Refusal::Stale) && !self.is_open_file(ino) => self.cached.removed_stat(ino),
            result => result,
        }
    }

    pub fn is_open_file(&self, ino: u64) -> bool {
        let ino = self.kernel.ino(ino);
        self.handles.any(|(handle, _)| handle.ino() == ino)
    }

    /// Opens a file that exists although the kernel asked to create it. The kernel then checks no permissions, so this
    /// fails with `Stale` unless the file is an ordinary one of the caller's own.
    pub async fn open_instead_of_create(
        &self,
        uid: u32,
        (dir, name): (u64, &[u8]),
        flags: i32,
        timeout: &WaitLimit,
    ) -> Result<(Stat, Opened), FsError> {
        let is_ordinary = |stat: &Stat| stat.kind == FileKind::File && !self.attributes.is_armed(stat.ino);
        let found = self.names.lookup_and_open(dir, name, timeout).await?;
        let own = found.filter(|(stat, _)| is_ordinary(stat) && stat.uid == uid && stat.mode & 0o600 == 0o600);
        let (mut stat, _open) = own.ok_or(FsError::refused(Refusal::Stale))?;
        let _writing = self.writer.files().path_write();
        let opened = self.open_as(stat.ino, OpenHow::of_flags(flags), timeout).await?;
        if flags & libc::O_TRUNC != 0 {
            let set = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
            let truncated = self.attributes.truncate_on_open(stat.ino, set, timeout).await;
            stat = truncated.inspect_err(|_| drop(self.release(opened.handle)))?;
        }
        Ok((stat, opened))
    }
}
