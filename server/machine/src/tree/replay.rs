//! Checks replayed changes for conflicts.
//!
//! A mount replays the changes that it had acknowledged or journaled when its session ended or the log was unreachable.
//! Other clients may have worked since. These changes are refused, and the mount saves them as conflicts:
//!
//! * Changing, copying, moving, replacing or removing a file that another client has changed or put there after the
//!   last position that the mount had seen.
//! * Removing a file after an earlier replayed change was refused, which may have been the copy of that file.
//! * Renaming a file over another, if a replayed change was refused since the source got its name. That change may have
//!   been its content.
//! * Naming an inode whose number the mount chose, if the log has lost that allocation and given the number to another
//!   inode before the new epoch.
//! * From version 2, changing a file after a write from a lost log could not be replayed. That would leave zeros in
//!   place of the write.

use crate::rows::{DirentRow, InodeRow, ReplayContext, Results, Transaction};
use proto::message::{Delete, FileKind, Lease, Op, Range, Refusal, RenameHow, Upload, WriteAt};
use proto::planted::{Bug, planted};
use proto::{Ino, Name};

/// Refuses a replayed change that conflicts. The operation itself reports all other errors.
pub fn check_replay(txn: &mut Transaction, op: &Op) -> Result<(), Refusal> {
    let Some(replay) = txn.ctx.replay.clone() else { return Ok(()) };
    let mut is_overtaken = false;
    match op {
        // An append overwrites nothing, but must not be applied twice.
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
            // Check the source too: an editor first renames the old file out of the way.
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

/// Whether another session has changed a clone's source file, unless the extents prove that `range` is unchanged.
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

/// Whether another session has changed the named file, or has given it this name.
fn has_conflicting_entry(txn: &mut Transaction, replay: &ReplayContext, dir: Ino, name: &Name) -> bool {
    txn.results.reads.push(Lease::Dir(dir));
    let Some(dirent) = entry_in(txn, dir, name) else { return false };
    let inode = txn.rows.inode_of(&dirent);
    has_changed(&mut txn.results, replay, &inode)
        || (inode.attr.kind != FileKind::Dir && replay.is_concurrent_change(&dirent.begin))
}

/// Whether another session has changed the inode. Directories never conflict.
fn has_changed(results: &mut Results, replay: &ReplayContext, inode: &InodeRow) -> bool {
    results.reads_attr(&inode.attr);
    inode.attr.kind != FileKind::Dir && replay.is_concurrent_change(&inode.begin)
}
