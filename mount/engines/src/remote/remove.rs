//! Removes one file or empty directory. Like a mount point, a shared folder with members stays.

use super::{Child, Entry, RemoteError, Tree};
use kfs_base::escape::shown;
use proto::message::{Delete, Listing, Op, Refusal, SessionOp, View};
use proto::{Ino, Name, NamespaceId};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

impl Tree {
    /// Removes a file or an empty directory.
    pub async fn remove_entry(&self, path: &OsStr) -> Result<(), RemoteError> {
        refuse_dot(path)?;
        let (child, place) = self.child_at(path).await?;
        child.remove(place).await
    }

    /// The server checks this only for the shares in the home's partition.
    async fn refuse_members(&self, path: &OsStr, id: NamespaceId) -> Result<(), RemoteError> {
        let shares = Box::pin(self.session.shares()).await.map_err(RemoteError::call(path))?;
        match shares.iter().any(|share| share.namespace == id && share.keeps_folder()) {
            true => Err(RemoteError::HasMembers { path: shown(path) }),
            false => Ok(()),
        }
    }
}

impl Child {
    /// Removes a file or an empty directory from its directory.
    pub async fn remove(&self, (dir, name): (Ino, Name)) -> Result<(), RemoteError> {
        let Entry { tree, path, .. } = &self.listed;
        if let Some(share) = self.folder {
            Box::pin(self.check_folder(share)).await?;
        }
        let guards = match self.folder {
            Some(_) => tree.guard(path, self.listed.attr.ino)?,
            None => tree.guard_parent(path, dir)?,
        };
        let delete = if self.listed.is_dir() { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } };
        tree.change(path, Op::Delete(delete), None, guards).await.map(drop)
    }

    /// Fails for a folder that has members.
    pub async fn refuse_members(&self) -> Result<(), RemoteError> {
        let Some(share) = self.folder else { return Ok(()) };
        self.listed.tree.refuse_members(&self.listed.path, share).await
    }

    /// Fails unless the folder is empty and has no members.
    async fn check_folder(&self, id: NamespaceId) -> Result<(), RemoteError> {
        let Entry { tree, path, .. } = &self.listed;
        let share = tree.enter_share(path, id, 0).await?;
        // Callers wait only for the home's changes to become durable.
        share.call(path, Op::Session(SessionOp::Sync)).await?;
        let first = View::Readdir { dir: share.root, after: None, limit: 1 };
        if !share.ask::<Listing>(path, Op::View(first)).await?.entries.is_empty() {
            return Err(RemoteError::Refused { path: shown(path), refusal: Refusal::NotEmpty });
        }
        tree.refuse_members(path, id).await
    }
}

pub(crate) fn refuse_dot(path: &OsStr) -> Result<(), RemoteError> {
    if path.as_bytes().split(|b| *b == b'/').rfind(|part| !part.is_empty()) == Some(b".") {
        return Err(RemoteError::BadName {
            path: shown(path),
            reason: "`.` cannot be removed; give the directory's name",
        });
    }
    Ok(())
}
