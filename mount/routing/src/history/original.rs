//! Shows a share's directories from before the folder was shared.
//!
//! That history is in the home of the user who shared the folder, so no other user's session can read it.

use crate::volumes::Volumes;
use kfs_client::WaitLimit;
use kfs_engines::remote::moved_name;
use kfs_fs::error::FsError;
use kfs_fs::{Fs, unless_removed};
use proto::message::{Mark, Refusal};
use proto::{Ino, NamespaceId};

/// The folder that a share was made from.
pub struct Original {
    pub home: Fs,
    folder: Ino,
}

impl Original {
    /// The folder that a share was made from; `None` unless this user has created the share.
    pub async fn of(volumes: &Volumes, share: NamespaceId, timeout: &WaitLimit) -> Result<Option<Original>, FsError> {
        let origin = volumes.share(share).map(|share| share.origin);
        match origin.filter(|origin| origin.namespace() == volumes.home().namespace()) {
            Some(folder) => Ok(Some(Original { home: volumes.home_fs(timeout).await?, folder })),
            None => Ok(None),
        }
    }

    /// Finds the directory in the original folder that had the path of `live_dir` at a mark of the home.
    pub async fn find_dir(&self, share: &Fs, live_dir: u64, mark: Mark, timeout: &WaitLimit) -> Result<Ino, FsError> {
        let (past, missing) = (self.home.clone().at(mark, timeout), || FsError::refused(Refusal::NotFound));
        let folder = unless_removed(past.getattr(self.folder).await)?.ok_or_else(missing)?;
        // A folder that has its hidden name was already shared at this mark, and was being removed.
        let hidden = past.lookup(folder.parent.ok_or_else(missing)?, moved_name(share.client().namespace())).await;
        if unless_removed(hidden)?.is_some_and(|attr| attr.ino == folder.ino) || !past.was_in_mount(&folder).await? {
            return Err(missing());
        }
        Ok(past.descend(folder, share.cached().names_up_from(live_dir).ok_or_else(missing)?).await?.ino)
    }
}
