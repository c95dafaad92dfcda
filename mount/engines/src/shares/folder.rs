//! Finds and chooses the folder of a share.

use crate::error::{Context, Result, bail, ensure};
use crate::history::renames::path_of;
use crate::remote::place::{is_own, link_target};
use crate::remote::{RemoteError, Tree};
use kfs_base::escape::shown;
use proto::message::{Delete, FileKind, Op, SessionOp, ShareInfo};
use std::ffi::{OsStr, OsString};

/// The path of the share's folder in the user's home.
pub async fn path(home: &Tree, share: &ShareInfo) -> Result<Option<OsString>, RemoteError> {
    let root = OsStr::new("/");
    let Some(link) = share.folder.link().filter(|_| is_own(share)) else { return Ok(None) };
    let Some(link) = home.linked_inode(root, link).await? else { return Ok(None) };
    path_of(home, root, link).await
}

/// Removes the entry at `path` if it is a symlink.
pub(super) async fn remove_link(home: &Tree, path: &OsStr) -> Result<(), RemoteError> {
    if home.find(path).await?.is_some_and(|attr| attr.kind == FileKind::Symlink) {
        let (dir, name) = home.parent(path).await?;
        home.call(path, Op::Delete(Delete::Unlink { dir, name })).await?;
    }
    Ok(())
}

/// Makes the link at `path` its share's folder. An earlier folder becomes a symlink.
pub async fn choose(home: &Tree, path: &OsStr) -> Result<ShareInfo> {
    let no_link =
        || format!("{} is not a link to one of your shares; give the path of its link, outside /Shared", shown(path));
    let parent = match home.enter_parent(path).await {
        Err(RemoteError::OutsideShares { .. }) => bail!(no_link()),
        entered => entered?,
    };
    ensure!(!parent.root.namespace().is_share(), no_link());
    let link = home.resolve(path).await?;
    ensure!(link.kind == FileKind::Symlink, no_link());
    ensure!(link.nlink == 1, "{} has another hard link; remove that name first", shown(path));
    let (target, shares) = (home.readlink(link.ino).await?, home.shares().await?);
    let is_target = |share: &ShareInfo| is_own(share) && link_target(share) == target;
    let share = shares.into_iter().find(is_target).with_context(no_link)?;
    home.set_folder(share.namespace, link.ino).await?;
    home.call(path, Op::Session(SessionOp::Sync)).await?;
    Ok(share)
}
