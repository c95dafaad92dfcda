//! Changes that are entered again: a mount had answered for them, or had them in its journal, when its session ended or the log
//! could not be reached. Their programs have gone on since, and others have worked meanwhile. What would undo that is refused,
//! and the mount sets it aside:
//!
//! * what changes, copies, moves, replaces or removes a file that somebody else has changed or put there, behind all that the mount had
//!   heard of;
//! * what removes a file, if an earlier one of these changes was refused: that may have been the copy of this very file;
//! * what replaces a file by another one, if one of these changes was refused since that got its name: it may have been its content;
//! * what names an inode that the mount had numbered itself, if the log has lost that it was given the number, and what came to
//!   stand there before the new epoch has given it to another inode;
//! * from version 2, changes to a file after a write from a lost log could not be replayed: they would leave zeros in its place.

use crate::rows::{DirentRow, InodeRow, ReplayContext, Results, Transaction};
use proto::message::{Delete, FileKind, Op, Promise, Range, Refusal, RenameHow, Upload, WriteAt};
use proto::planted::{Bug, planted};
use proto::{Ino, Name};

/// Whether a change may still be made, if it is entered again. What cannot be made at all is refused where it is tried.
pub fn check_replay(txn: &mut Transaction, op: &Op) -> Result<(), Refusal> {
    let Some(replay) = txn.ctx.replay.clone() else { return Ok(()) };
    let mut is_overtaken = false;
    match op {
        // Undoes nothing, but must not stand there twice.
        Op::Upload(Upload::Write { at: WriteAt::End, .. }) if !replay.may_be_applied => {}
        Op::Upload(
            Upload::Write { ino, .. }
            | Upload::Setattr { ino, .. }
            | Upload::SetAcl { ino, .. }
            | Upload::Fallocate { ino, .. }
            | Upload::Clone { to: ino, .. },
        ) => {
            if let Ok(inode) = txn.inode(*ino) {
                is_overtaken = has_changed(&mut txn.results, &replay, &inode);
            }
            if let Op::Upload(Upload::Clone { from, .. }) = op {
                is_overtaken |= has_source_changed(txn, &replay, from);
            }
        }
        Op::Upload(Upload::Rename { from_dir, from, to_dir, to, how }) => {
            // An editor moves what it replaces out of the way first.
            is_overtaken = has_conflicting_entry(txn, &replay, *from_dir, from)
                || has_conflicting_entry(txn, &replay, *to_dir, to);
            if let Some(at) = replay.refused_at.filter(|at| replay.seen < *at)
                && !is_overtaken
                && *how == RenameHow::Replace
                && entry_in(txn, *from_dir, from).is_some_and(|moved| moved.begin.at < at)
                && entry_in(txn, *to_dir, to).is_some()
            {
                return Err(Refusal::NotWithoutEarlier);
            }
        }
        Op::Delete(Delete::Unlink { dir, name }) => {
            is_overtaken = has_conflicting_entry(txn, &replay, *dir, name);
            if !is_overtaken
                && replay.refused_at.is_some_and(|at| replay.seen < at)
                && !planted(Bug::RemovedAfterRefused)
            {
                return Err(Refusal::NotWithoutEarlier);
            }
        }
        _ => {}
    }
    if is_overtaken && !planted(Bug::OvertakenApplied) { Err(Refusal::Overtaken) } else { Ok(()) }
}

/// Whether others have changed a file's content, unless all of this range is seen to stand as it stood.
fn has_source_changed(txn: &mut Transaction, replay: &ReplayContext, range: &Range) -> bool {
    let Ok(inode) = txn.inode(range.ino) else { return false };
    if !has_changed(&mut txn.results, replay, &inode) || inode.attr.version <= replay.seen {
        return false;
    }
    let end = range.offset.saturating_add(range.len);
    let (extents, _) = txn.rows.extents_in(inode.content(), range.offset, end, Upload::MAX_CLONED);
    let own = extents.iter().filter(|extent| !replay.is_concurrent_change(&extent.begin));
    own.map(|extent| extent.end().min(end) - extent.offset.max(range.offset)).sum::<u64>() < range.len
}

fn entry_in(txn: &mut Transaction, dir: Ino, name: &Name) -> Option<DirentRow> {
    txn.dir(dir).ok().and_then(|_| txn.rows.dirent(dir, name))
}

/// Whether others have changed a file, or put it under this name.
fn has_conflicting_entry(txn: &mut Transaction, replay: &ReplayContext, dir: Ino, name: &Name) -> bool {
    txn.results.reads.push(Promise::Dir(dir));
    let Some(dirent) = entry_in(txn, dir, name) else { return false };
    let inode = txn.rows.inode_of(&dirent);
    has_changed(&mut txn.results, replay, &inode)
        || (inode.attr.kind != FileKind::Dir && replay.is_concurrent_change(&dirent.begin))
}

/// Whether others have changed it, unless it is a directory.
fn has_changed(results: &mut Results, replay: &ReplayContext, inode: &InodeRow) -> bool {
    results.reads_attr(&inode.attr);
    inode.attr.kind != FileKind::Dir && replay.is_concurrent_change(&inode.begin)
}
