//! `O_TMPFILE` and `RENAME_WHITEOUT`. Both need machine version 2 and always wait for the server.

use super::{Opened, Stat};
use crate::error::FsError;
use crate::write::File;
use crate::{Caller, Fs};
use kfs_client::WaitLimit;
use proto::message::{FileKind, NewInode, Refusal, RenameHow, Upload};
use proto::{Ino, Name};
use std::sync::Arc;

impl Fs {
    /// Creates and opens a file without a name. [`Fs::link`] can name it while it is open.
    pub async fn tmpfile(
        &self,
        who: Caller,
        dir: u64,
        mode: u32,
        append: bool,
        timeout: &WaitLimit,
    ) -> Result<(Stat, Opened), FsError> {
        let (dir, (uid, gid)) = (self.ino(dir), self.new_owner(who));
        let (kind, mode, umask) = (FileKind::File, mode & 0o7777, who.umask);
        let new = NewInode { kind, mode, umask, uid, gid, rdev: 0, target: None, ino: None, reserved: false };
        let volume = self.volume();
        let create = || volume.meta().create_tmpfile(dir, new.clone(), timeout);
        let attr = self.add_unreserved_inode(dir, create, timeout).await?;
        let (handle, pages) = volume.writer().create_handle(&attr, append, false);
        handle.file().set_tmpfile(true);
        Ok((self.stat(&attr), Opened { handle: self.inner.handles.add_file(handle), pages }))
    }

    pub(super) async fn link_tmpfile(
        &self,
        file: &Arc<File>,
        dir: Ino,
        name: &Name,
        timeout: &WaitLimit,
    ) -> Result<Stat, FsError> {
        let volume = self.volume();
        // The name must never show a partial file.
        volume.writer().wait_acknowledged(file, timeout).await?;
        volume.writer().check_complete(file.ino())?;
        let (attr, _changing) = volume.meta().link_remotely(file.ino(), dir, name, true, timeout).await?;
        file.set_tmpfile(false);
        Ok(self.stat(&attr))
    }

    /// Renames, and in the same step puts a whiteout owned by `who` under the old name.
    pub async fn rename_with_whiteout(
        &self,
        who: Caller,
        from: (u64, &[u8]),
        to: (u64, &[u8]),
        how: RenameHow,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let (from_dir, to_dir, from, to) = (self.ino(from.0), self.ino(to.0), Name::new(from.1)?, Name::new(to.1)?);
        let volume = self.volume();
        self.before_rename((from_dir, &from), (to_dir, &to), timeout).await?;
        let upload = Upload::Rename { from_dir, from, to_dir, to, how };
        let rename = || volume.meta().rename_with_whiteout(upload.clone(), self.new_owner(who), timeout);
        match self.add_unreserved_inode(from_dir, rename, timeout).await {
            Err(error) if error.is(Refusal::NotUnderstood) => Err(FsError::BadFlags),
            result => result,
        }
    }

    /// Runs `add`. At the inode quota, reclaims what sessions have reserved and runs it again.
    async fn add_unreserved_inode<T, F>(&self, dir: Ino, add: impl Fn() -> F, timeout: &WaitLimit) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        match add().await {
            Err(error) if error.is(Refusal::QuotaExceeded) => {}
            result => return result,
        }
        drop(self.reserve_inode(dir, timeout).await?);
        self.volume().client().free_unused();
        add().await
    }
}
