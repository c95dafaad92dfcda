//! Removes and replaces folders like directories. One with members stays, like a mount point.

use super::{Folders, Place};
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_fs::{Fs, Stat, unless_removed};
use proto::message::{FileKind, Refusal};
use proto::{Ino, NamespaceId};

impl Folders {
    /// Removes an empty directory or folder of `fs`.
    pub async fn rmdir(&self, fs: &Fs, place @ (dir, name): Place<'_>, timeout: &WaitLimit) -> Result<(), FsError> {
        if self.may_be_one_of(place, &[FileKind::Symlink]) {
            let link = fs.names().lookup(dir, name, timeout).await?;
            if let Some(share) = self.share_at(place, &link, timeout).await? {
                return Box::pin(self.remove(share, place, link.ino, timeout)).await;
            }
        }
        fs.names().rmdir(dir, name, timeout).await
    }

    /// Removes the target of a rename, if either name is a folder. The server would not replace a directory with a
    /// link, or the reverse, nor check that a share is empty.
    pub async fn clear_target(&self, fs: &Fs, [from, to]: [Place<'_>; 2], timeout: &WaitLimit) -> Result<(), FsError> {
        if from == to || !self.may_be_one_of(from, &[FileKind::Dir, FileKind::Symlink]) {
            return Ok(());
        }
        let Some(target) = unless_removed(fs.names().lookup(to.0, to.1, timeout).await)? else { return Ok(()) };
        let source = fs.names().lookup(from.0, from.1, timeout).await?;
        if self.share_at(from, &source, timeout).await?.is_none() {
            if self.share_at(to, &target, timeout).await?.is_none() {
                return Ok(());
            }
            if source.kind != FileKind::Dir {
                return Err(FsError::refused(Refusal::IsDirectory));
            }
        }
        self.rmdir(fs, to, timeout).await
    }

    /// Fails if the entry is or contains a folder with members. `mv` would empty that folder before it found out.
    pub async fn check_removable(&self, place: Place<'_>, timeout: &WaitLimit) -> Result<(), FsError> {
        if !self.may_be_one_of(place, &[FileKind::Dir, FileKind::Symlink]) {
            return Ok(());
        }
        let shares = self.volumes.shares();
        for share in shares.iter() {
            let path = if share.keeps_folder() { self.path(share.namespace, timeout).await? } else { Vec::new() };
            if path.iter().any(|(dir, name)| (*dir, name.as_bytes()) == place) {
                return Err(FsError::HasMembers);
            }
            timeout.renew();
        }
        Ok(())
    }

    async fn remove(
        &self,
        share: NamespaceId,
        (dir, name): Place<'_>,
        link: u64,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        if !self.volumes.open(share, timeout).await?.directories().is_empty(Ino::root(share).0, timeout).await? {
            return Err(FsError::refused(Refusal::NotEmpty));
        }
        // The server checks only the registered shares of the home's partition.
        self.volumes.refresh().await;
        if self.volumes.share(share).is_some_and(|share| share.keeps_folder()) {
            return Err(FsError::HasMembers);
        }
        // Another client may have put a file there during those waits.
        let home = self.volumes.root();
        if home.names().lookup(dir, name, timeout).await?.ino != link {
            return Err(FsError::refused(Refusal::NotFound));
        }
        match home.names().unlink(dir, name, timeout).await {
            Err(error) if error.is(Refusal::NotPermitted) => return Err(FsError::HasMembers),
            unlinked => unlinked?,
        }
        lock(&self.shown).remove(&share);
        *lock(&self.removals).entry(share).or_default() += 1;
        Ok(())
    }

    async fn share_at(
        &self,
        place: Place<'_>,
        stored: &Stat,
        timeout: &WaitLimit,
    ) -> Result<Option<NamespaceId>, FsError> {
        if stored.kind != FileKind::Symlink {
            return Ok(None);
        }
        Ok(self.root_at(place, stored.ino, timeout).await?.map(|root| Ino(root.ino).namespace()))
    }

    /// Whether folders are possible here, and the stored entry may have one of these kinds. It sends no request.
    fn may_be_one_of(&self, (dir, name): Place<'_>, kinds: &[FileKind]) -> bool {
        self.is_in_home(dir)
            && self.may_exist()
            && self.volumes.root().cached().last_known(dir, name).is_none_or(|known| kinds.contains(&known.kind))
    }
}
