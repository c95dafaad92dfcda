//! Moves a tree into or out of a share, as `mv` does between filesystems.
//!
//! The copy is a restore from a mark of the source. Only what that mark shows is then deleted, so a later write stays.
//!
//! A directory first gets an extended attribute that names its copy, and that disappears with it. A second run
//! sees from it that the destination is its own copy. It completes that copy, but replaces nothing in it.

use super::{Batch, Entry, Mode, Target};
use crate::error::{Context, Result, ensure};
use crate::remote::session::SessionError;
use crate::remote::{self, Destination, MOVE_XATTR_PREFIX, Move, RemoteError};
use kfs_base::escape::shown;
use proto::chunk::ValuePurpose;
use proto::message::{Extension, FileKind, Op, Refusal, Upload, XattrHow};
use proto::{Ino, Name};
use std::ffi::OsStr;

/// `home.live` is the home, and `to` the exact new path. A refusal changes nothing.
pub async fn move_across(home: Target<'_>, from: &OsStr, to: &OsStr) -> Result<()> {
    let planned = home.live.plan_move(from, to).await?;
    let is_repeated = is_unfinished_move(&planned).await?;
    let Move { source, from: place, to: Destination { tree, dir, name, mut existing } } = planned;
    let refused = |path: &OsStr, refusal| RemoteError::call(path)(SessionError::Refused(refusal));
    if let Some(old) = existing.as_ref().filter(|old| old.kind == FileKind::Dir) {
        ensure!(source.is_dir(), refused(to, Refusal::IsDirectory));
        ensure!(is_repeated || tree.entries(old.ino).await?.is_empty(), refused(to, Refusal::NotEmpty));
    }
    let origin = source.listed.tree.clone();
    let shares = home.live.session.shares().await?;
    let role = shares.iter().find(|share| share.namespace == origin.root.namespace()).and_then(|share| share.role);
    ensure!(role.is_none_or(|role| role.can_write()), refused(from, Refusal::NotPermitted));
    ensure!(source.listed.clone().folders().await?.is_empty(), RemoteError::CrossShare { path: shown(from) });

    if is_repeated && let Some(attr) = existing.clone() {
        // The copy would skip a shared folder, and its source would still be deleted.
        let folders = remote::Entry { tree: tree.clone(), path: to.to_owned(), attr }.folders().await?;
        ensure!(folders.is_empty(), RemoteError::CrossShare { path: shown(to) });
    }

    if source.is_dir() && existing.is_none() {
        let intent = note_for(dir, &name, None);
        note(&source.listed, &intent).await?;
        // The copy gets its mode last.
        let copy = existing.insert(tree.create_dir(to, (dir, name.clone()), 0o700).await?).ino;
        note(&source.listed, &note_for(dir, &name, Some(copy))).await?;
        change_note(
            &source.listed,
            Upload::RemoveXattr { ino: source.listed.attr.ino, name: intent.as_bytes().into() },
            None,
        )
        .await?;
    } else if let Some(copy) = existing.as_ref().filter(|old| old.kind == FileKind::Dir) {
        note(&source.listed, &note_for(dir, &name, Some(copy.ino))).await?;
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
    let hint = if is_repeated { " (if a file differs from its copy, remove one of them)" } else { "" };
    copied.await.with_context(|| format!("{} stays, because its copy failed{hint}", shown(from)))?;
    let removal = Batch::new(Target { live: &origin, ..home }, Mode::Exact, mark);
    removal.remove(from, Some(place.0)).await?;
    removal.finish().with_context(|| format!("{} was copied, but is not fully removed", shown(from)))
}

/// Whether an earlier run of this move has made the directory at its destination.
pub async fn is_unfinished_move(Move { source, to, .. }: &Move) -> Result<bool, RemoteError> {
    let source = &source.listed;
    let Some(copy) = to.existing.as_ref().filter(|old| old.kind == FileKind::Dir && source.is_dir()) else {
        return Ok(false);
    };
    let notes = source.tree.xattrs(&source.path, &source.attr).await?;
    let has_note = |copy| notes.contains_key(note_for(to.dir, &to.name, copy).as_bytes());
    // A run that ended before it could note the inode has left the directory empty.
    Ok(has_note(Some(copy.ino)) || has_note(None) && to.tree.scan_up_to(copy.ino, 1).await?.is_empty())
}

/// The name of the extended attribute of a directory that is moving to this place, where it has this copy.
fn note_for(dir: Ino, name: &Name, copy: Option<Ino>) -> String {
    let inodes = [dir.0, copy.map_or(0, |copy| copy.0)].map(u64::to_le_bytes);
    let hash = blake3::hash(&[inodes.as_flattened(), name.as_bytes()].concat());
    format!("{MOVE_XATTR_PREFIX}{}", &hash.to_hex()[..16])
}

/// The note may exceed the quota, so that files can leave a full home.
async fn note(dir: &remote::Entry, name: &str) -> Result<()> {
    let value = dir.tree.session.encrypt(ValuePurpose::Xattr, b"");
    let set = Upload::SetXattr { ino: dir.attr.ino, name: name.as_bytes().into(), value, how: XattrHow::Set };
    change_note(dir, set, Some(Extension::Overdraft)).await
}

async fn change_note(dir: &remote::Entry, change: Upload, modifier: Option<Extension>) -> Result<()> {
    let guards = dir.tree.guard(&dir.path, dir.attr.ino)?;
    match dir.tree.change(&dir.path, Op::Upload(change), modifier, guards).await {
        // Another run of this move has removed the note.
        Ok(_) | Err(RemoteError::Refused { refusal: Refusal::NoAttribute, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
