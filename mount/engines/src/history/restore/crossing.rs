//! Moves a tree into or out of a share, as `mv` does between filesystems.
//!
//! The copy is a restore from a mark of the source. Only what that mark shows is then deleted, so a later write stays.

use super::{Batch, Entry, Mode, Target, prune};
use crate::remote::session::SessionError;
use crate::remote::{Destination, Move, RemoteError};
use anyhow::{Context, Result, ensure};
use kfs_base::escape::shown;
use proto::message::{FileKind, Refusal};
use std::ffi::OsStr;

/// `home.live` is the home, and `to` the exact new path. A refusal changes nothing.
pub async fn move_across(home: Target<'_>, from: &OsStr, to: &OsStr) -> Result<()> {
    let Move { source, from: place, to: Destination { tree, dir, name, existing } } =
        home.live.plan_move(from, to).await?;
    let refused = |path: &OsStr, refusal| RemoteError::call(path)(SessionError::Refused(refusal));
    if let Some(old) = existing.as_ref().filter(|old| old.kind == FileKind::Dir) {
        ensure!(source.is_dir(), refused(to, Refusal::IsDirectory));
        ensure!(tree.entries(old.ino).await?.is_empty(), refused(to, Refusal::NotEmpty));
    }
    let origin = source.listed.tree.clone();
    let shares = home.live.session.shares().await?;
    let role = shares.iter().find(|share| share.namespace == origin.root.namespace()).and_then(|share| share.role);
    ensure!(role.is_none_or(|role| role.can_write()), refused(from, Refusal::NotPermitted));
    ensure!(source.listed.folders().await?.is_empty(), RemoteError::CrossShare { path: shown(from) });

    let (mark, undo) = tokio::try_join!(origin.session.mark_now(), tree.session.mark_now())?;
    let old = origin.at(mark).resolve(from).await?;
    let mut copy = Batch::new(Target { live: &tree, ..home }, Mode::Replace, undo);
    copy.restorer.original = Some(origin.clone());
    let copied = async {
        copy.restore(vec![Entry { path: to.to_owned(), place: Some((dir, name)), mark, old, current: existing }])
            .await?;
        copy.finish(to).await
    };
    copied.await.with_context(|| format!("{} stays, because its copy failed", shown(from)))?;
    let removal = Batch::new(Target { live: &origin, ..home }, Mode::Exact, mark);
    prune::run(&removal.restorer, from, Some(place), None, &removal.progress).await?;
    removal.finish(from).await.with_context(|| format!("{} was copied, but is not fully removed", shown(from)))
}
