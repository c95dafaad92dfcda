//! `O_TMPFILE` and `RENAME_WHITEOUT`. Both always wait for the server.

use super::Names;
use crate::error::FsError;
use crate::stats::{Caller, Stat};
use crate::write::File;
use kfs_client::WaitLimit;
use proto::message::{Attr, FileKind, NewInode, Refusal, RenameHow, Upload};
use proto::{Ino, Name};
use std::sync::Arc;

impl Names {
    pub(crate) async fn create_tmpfile(
        &self,
        who: Caller,
        dir: u64,
        mode: u32,
        timeout: &WaitLimit,
    ) -> Result<Attr, FsError> {
        let (dir, (uid, gid)) = (self.kernel.ino(dir), self.stats.new_owner(who));
        let (kind, mode, umask) = (FileKind::File, mode & 0o7777, who.umask);
        let new = NewInode { kind, mode, umask, uid, gid, rdev: 0, target: None, ino: None, reserved: false };
        let create = || self.changes.create_tmpfile(dir, new.clone(), timeout);
        self.add_unreserved_inode(dir, create, timeout).await
    }

    pub(super) async fn link_tmpfile(
        &self,
        file: &Arc<File>,
        dir: Ino,
        name: &Name,
        timeout: &WaitLimit,
    ) -> Result<Stat, FsError> {
        // The name must never show a partial file.
        self.writer.wait_acknowledged(file, timeout).await?;
        self.writer.files().check_complete(file.ino())?;
        let (attr, _changing) = self.changes.link_remotely(file.ino(), dir, name, true, timeout).await?;
        file.set_tmpfile(false);
        Ok(self.stats.stat(&attr))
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
        let (from_dir, to_dir, from, to) =
            (self.kernel.ino(from.0), self.kernel.ino(to.0), Name::new(from.1)?, Name::new(to.1)?);
        self.before_rename((from_dir, &from), (to_dir, &to), timeout).await?;
        let upload = Upload::Rename { from_dir, from, to_dir, to, how };
        let rename = || self.changes.rename_with_whiteout(upload.clone(), self.stats.new_owner(who), timeout);
        self.add_unreserved_inode(from_dir, rename, timeout).await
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
        drop(self.quota.reserve_inode(dir, timeout).await?);
        self.context.client().quota().free_unused();
        add().await
    }
}
