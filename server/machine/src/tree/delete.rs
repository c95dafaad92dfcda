//! Requests that take a name away. An inode that loses its last name is only noted
//! here: whether some session may have it open is the session's side of the machine.

use super::{free, save, upload};
use crate::history;
use crate::rows::{DirentRow, InodeRow, Turn, covering};
use proto::message::{Attr, Delete, FileKind, Outcome, Promise, Refusal};
use proto::planted::{Bug, planted};
use proto::{Ino, Name};

pub fn delete_name(turn: &mut Turn, delete: &Delete) -> Result<Outcome, Refusal> {
    match delete {
        Delete::Unlink { dir, name } => unlink(turn, *dir, name),
        Delete::Rmdir { dir, name } => rmdir(turn, *dir, name),
    }
}

fn unlink(turn: &mut Turn, dir: Ino, name: &Name) -> Result<Outcome, Refusal> {
    turn.results.reads.push(Promise::Dir(dir));
    let parent = turn.dir(dir)?;
    let dirent = turn.rows.dirent(dir, name).ok_or(Refusal::NotFound)?;
    let child = turn.rows.named(&dirent);
    turn.results.reads_attr(&child.attr);
    if child.attr.kind == FileKind::Dir {
        return Err(Refusal::IsDirectory);
    }

    upload::leave(turn, dir, name, &DirentRow { deleted_by: turn.ctx.author, ..dirent });
    upload::update_dir(turn, parent, -1, 0);
    Ok(Outcome::Removed(lose_name(turn, child)))
}

fn rmdir(turn: &mut Turn, dir: Ino, name: &Name) -> Result<Outcome, Refusal> {
    turn.results.reads.push(Promise::Dir(dir));
    let parent = turn.dir(dir)?;
    let dirent = turn.rows.dirent(dir, name).ok_or(Refusal::NotFound)?;
    let child = turn.rows.named(&dirent);
    turn.results.reads_attr(&child.attr);
    if child.attr.kind != FileKind::Dir {
        return Err(Refusal::NotDirectory);
    }
    if child.entries > 0 && !planted(Bug::RemoveFullDirectory) {
        return Err(Refusal::NotEmpty);
    }

    upload::leave(turn, dir, name, &DirentRow { deleted_by: turn.ctx.author, ..dirent });
    upload::update_dir(turn, parent, -1, -1);
    Ok(Outcome::Removed(lose_name(turn, child)))
}

/// An inode one of whose names has just gone. A directory goes with its name;
/// anything else stays, nameless, until it is known that nobody has it open.
pub(super) fn lose_name(turn: &mut Turn, old: InodeRow) -> Attr {
    turn.results.changes.push(covering(&old.attr));
    let mut new = old.clone();
    let ino = new.attr.ino;
    new.attr.unlink(turn.ctx.time);
    if new.attr.kind == FileKind::Dir {
        save(turn, &old, new.clone());
        free(turn, ino);
        return new.attr;
    }
    if planted(Bug::UnlinkDoesNotCount) {
        (new.attr.nlink, new.attr.parent) = (old.attr.nlink, old.attr.parent);
    }
    if new.attr.nlink == 0 {
        turn.results.changes.extend([Promise::Inode(ino), Promise::Content(ino)]);
        turn.results.nameless.push(ino);
        history::note_loss(turn, &old);
        history::identity::note_unlinked(turn, ino);
    }
    save(turn, &old, new.clone());
    new.attr
}
