//! Chooses the link that `share_dirs` shows as a share's directory.

use crate::remote::place::{PRIMARY_LINK_MODE, is_visible, link_target};
use crate::remote::{RemoteError, Tree};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, bail, ensure};
use kfs_sys::text::shown;
use proto::Ino;
use proto::message::{AttrChange, FileKind, Op, Role, SessionOp, ShareInfo, Upload};
use std::ffi::OsStr;

/// Makes the link at `path` its share's only primary link.
pub async fn make_primary(home: &Tree, path: &OsStr, reporter: &dyn Reporter) -> Result<ShareInfo> {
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
    let (target, shares) = (home.readlink(link.ino).await?, home.session.shares().await?);
    let is_target = |share: &ShareInfo| is_own(share, home.root) && link_target(share) == target;
    let share = shares.into_iter().find(is_target).with_context(no_link)?;
    // Demote the old primary link first, so that an interruption never leaves two.
    for (other, other_target) in home.primary_links(&reporter.progress(Work::Entries("searching"))).await? {
        if other_target == target && other != link.ino {
            home.call(path, chmod(other, 0o777)).await?;
        }
    }
    home.call(path, chmod(link.ino, PRIMARY_LINK_MODE)).await?;
    super::places::remember(home, &share, path).await;
    home.call(path, Op::Session(SessionOp::Sync)).await?;
    Ok(share)
}

/// Whether the user owns or created the share. The folder thus stays a directory for its creator after a transfer.
pub fn is_own(share: &ShareInfo, home: Ino) -> bool {
    is_visible(share) && (share.origin.namespace() == home.namespace() || share.role == Some(Role::Owner))
}

fn chmod(ino: Ino, mode: u32) -> Op {
    Op::Upload(Upload::Setattr { ino, change: AttrChange { mode: Some(mode), ..AttrChange::default() } })
}
