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

use crate::rows::{Again, DirentRow, InodeRow, Results, Turn};
use proto::message::{Delete, FileKind, Op, Promise, Range, Refusal, RenameHow, Upload, WriteAt};
use proto::planted::{Bug, planted};
use proto::{Ino, Name};

/// Whether a change may still be made, if it is entered again. What cannot be made at all is refused where it is tried.
pub fn may_still(turn: &mut Turn, op: &Op) -> Result<(), Refusal> {
    let Some(again) = turn.ctx.again.clone() else { return Ok(()) };
    let mut is_overtaken = false;
    match op {
        // Undoes nothing, but must not stand there twice.
        Op::Upload(Upload::Write { at: WriteAt::End, .. }) if !again.may_be_done => {}
        Op::Upload(
            Upload::Write { ino, .. }
            | Upload::Setattr { ino, .. }
            | Upload::SetAcl { ino, .. }
            | Upload::Fallocate { ino, .. }
            | Upload::Clone { to: ino, .. },
        ) => {
            if let Ok(inode) = turn.inode(*ino) {
                is_overtaken = has_changed(&mut turn.results, &again, &inode);
            }
            if let Op::Upload(Upload::Clone { from, .. }) = op {
                is_overtaken |= has_other_content(turn, &again, from);
            }
        }
        Op::Upload(Upload::Rename { from_dir, from, to_dir, to, how }) => {
            // An editor moves what it replaces out of the way first.
            is_overtaken = is_others_file(turn, &again, *from_dir, from) || is_others_file(turn, &again, *to_dir, to);
            if let Some(at) = again.refused_at.filter(|at| again.seen < *at)
                && !is_overtaken
                && *how == RenameHow::Replace
                && entry_in(turn, *from_dir, from).is_some_and(|moved| moved.begin.at < at)
                && entry_in(turn, *to_dir, to).is_some()
            {
                return Err(Refusal::NotWithoutEarlier);
            }
        }
        Op::Delete(Delete::Unlink { dir, name }) => {
            is_overtaken = is_others_file(turn, &again, *dir, name);
            if !is_overtaken && again.refused_at.is_some_and(|at| again.seen < at) && !planted(Bug::RemovedAfterRefused)
            {
                return Err(Refusal::NotWithoutEarlier);
            }
        }
        _ => {}
    }
    if is_overtaken && !planted(Bug::OvertakenApplied) { Err(Refusal::Overtaken) } else { Ok(()) }
}

/// Whether others have changed a file's content, unless all of this range is seen to stand as it stood.
fn has_other_content(turn: &mut Turn, again: &Again, range: &Range) -> bool {
    let Ok(inode) = turn.inode(range.ino) else { return false };
    if !has_changed(&mut turn.results, again, &inode) || inode.attr.version <= again.seen {
        return false;
    }
    let end = range.offset.saturating_add(range.len);
    let (extents, _) = turn.rows.extents_in(inode.content(), range.offset, end, Upload::MAX_CLONED);
    let own = extents.iter().filter(|extent| !again.is_others(&extent.begin));
    own.map(|extent| extent.end().min(end) - extent.offset.max(range.offset)).sum::<u64>() < range.len
}

fn entry_in(turn: &mut Turn, dir: Ino, name: &Name) -> Option<DirentRow> {
    turn.dir(dir).ok().and_then(|_| turn.rows.dirent(dir, name))
}

/// Whether others have changed a file, or put it under this name.
fn is_others_file(turn: &mut Turn, again: &Again, dir: Ino, name: &Name) -> bool {
    turn.results.reads.push(Promise::Dir(dir));
    let Some(dirent) = entry_in(turn, dir, name) else { return false };
    let inode = turn.rows.named(&dirent);
    has_changed(&mut turn.results, again, &inode)
        || (inode.attr.kind != FileKind::Dir && again.is_others(&dirent.begin))
}

/// Whether others have changed it, unless it is a directory.
fn has_changed(results: &mut Results, again: &Again, inode: &InodeRow) -> bool {
    results.reads_attr(&inode.attr);
    inode.attr.kind != FileKind::Dir && again.is_others(&inode.begin)
}
