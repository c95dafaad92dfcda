//! Moves a tree into or out of a share, as `mv` does between filesystems.
//!
//! The copy is a restore from a mark of the source. Only what that mark shows is then deleted, so a later write stays.
//!
//! A directory first gets an extended attribute that names its destination, and that disappears with it. A second run
//! sees from it that the destination is its own copy. It completes that copy, but replaces nothing in it.

use super::{Batch, Entry, Mode, Target};
use crate::remote::session::SessionError;
use crate::remote::{Destination, MOVE_XATTR_PREFIX, Move, RemoteError};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kfs_base::escape::shown;
use proto::chunk::ValuePurpose;
use proto::message::{FileKind, Op, Refusal, Upload, XattrHow};
use std::ffi::OsStr;

/// `home.live` is the home, and `to` the exact new path. A refusal changes nothing.
pub async fn move_across(home: Target<'_>, from: &OsStr, to: &OsStr) -> Result<()> {
    let planned = home.live.plan_move(from, to).await?;
    let is_repeated = is_unfinished_move(&planned).await?;
    let note = note_for(&planned.to);
    let Move { source, from: place, to: Destination { tree, dir, name, existing } } = planned;
    let refused = |path: &OsStr, refusal| RemoteError::call(path)(SessionError::Refused(refusal));
    if let Some(old) = existing.as_ref().filter(|old| old.kind == FileKind::Dir) {
        ensure!(source.is_dir(), refused(to, Refusal::IsDirectory));
        ensure!(is_repeated || tree.entries(old.ino).await?.is_empty(), refused(to, Refusal::NotEmpty));
    }
    let source_attr = source.listed.attr.clone();
    let origin = source.listed.tree.clone();
    let shares = home.live.session.shares().await?;
    let role = shares.iter().find(|share| share.namespace == origin.root.namespace()).and_then(|share| share.role);
    ensure!(role.is_none_or(|role| role.can_write()), refused(from, Refusal::NotPermitted));
    ensure!(source.listed.folders().await?.is_empty(), RemoteError::CrossShare { path: shown(from) });

    if source_attr.kind == FileKind::Dir {
        let value = origin.session.encrypt(ValuePurpose::Xattr, Bytes::new()).await?;
        let set = Upload::SetXattr { ino: source_attr.ino, name: note.as_bytes().into(), value, how: XattrHow::Set };
        // A refusal is ignored, so that files can leave a home whose quota is full.
        if let Err(error @ RemoteError::Failed { .. }) = origin.call(from, Op::Upload(set)).await {
            return Err(error.into());
        }
    }
    let (mark, undo) = tokio::try_join!(origin.session.mark_now(), tree.session.mark_now())?;
    let old = origin.at(mark).resolve(from).await?;
    let mode = if is_repeated { Mode::Keep } else { Mode::Replace };
    let mut copy = Batch::new(Target { live: &tree, ..home }, mode, undo);
    copy.original = Some(origin.clone());
    let copied = async {
        copy.restore(vec![Entry { path: to.to_owned(), place: Some((dir, name)), mark, old, current: existing }])
            .await?;
        copy.finish()
    };
    copied.await.with_context(|| format!("{} stays, because its copy failed", shown(from)))?;
    let removal = Batch::new(Target { live: &origin, ..home }, Mode::Exact, mark);
    removal.remove(from, Some(place.0)).await?;
    removal.finish().with_context(|| format!("{} was copied, but is not fully removed", shown(from)))
}

/// Whether an earlier run has started this move of a directory.
pub async fn is_unfinished_move(Move { source, to, .. }: &Move) -> Result<bool, RemoteError> {
    let source = &source.listed;
    Ok(source.is_dir() && source.tree.xattrs(&source.path, &source.attr).await?.contains_key(note_for(to).as_bytes()))
}

/// The name of the extended attribute of a directory that is moving to this place.
fn note_for(place: &Destination) -> String {
    let hash = blake3::hash(&[&place.dir.0.to_le_bytes()[..], place.name.as_bytes()].concat());
    format!("{MOVE_XATTR_PREFIX}{}", &hash.to_hex()[..16])
}
