//! Renames, with Linux's order of refusals: missing names first, then loops, then
//! kinds that do not fit, then directories that are not empty.

use super::{delete, save, upload};
use crate::history::identity;
use crate::rows::{DirentRow, InodeRow, Turn, covering, inode_key};
use proto::message::{Attr, FileKind, Outcome, Promise, Refusal, RenameHow};
use proto::planted::{Bug, planted};
use proto::{Ino, Name};

/// One side of a rename: a directory and a name in it.
#[derive(Clone, Copy)]
struct Place<'a> {
    dir: Ino,
    name: &'a Name,
}

/// What stands at a place.
struct Found {
    dirent: DirentRow,
    inode: InodeRow,
}

impl Found {
    fn is_dir(&self) -> bool {
        self.inode.attr.kind == FileKind::Dir
    }
}

pub(super) fn rename(
    turn: &mut Turn,
    from_dir: Ino,
    from: &Name,
    to_dir: Ino,
    to: &Name,
    how: RenameHow,
) -> Result<Outcome, Refusal> {
    if from_dir.namespace() != to_dir.namespace() {
        return Err(Refusal::CrossNamespace);
    }
    let (from, to) = (Place { dir: from_dir, name: from }, Place { dir: to_dir, name: to });
    turn.results.reads.extend([Promise::Dir(from_dir), Promise::Dir(to_dir)]);
    turn.dir(from_dir)?;
    turn.dir(to_dir)?;
    let moved = found(turn, from).ok_or(Refusal::NotFound)?;
    let target = found(turn, to);
    match (how, &target) {
        (RenameHow::NoReplace, Some(_)) => return Err(Refusal::Exists),
        (RenameHow::Exchange, None) => return Err(Refusal::NotFound),
        _ => {}
    }
    let exchange = how == RenameHow::Exchange;
    // What stays in its directory comes to stand below nothing else, and so those above have nothing to do with it: whoever
    // is delegated the directory answers for that itself.
    let moves = from_dir != to_dir;
    if moves && moved.is_dir() && is_within(turn, to_dir, moved.dirent.ino) {
        return Err(Refusal::Invalid);
    }
    if let Some(target) = &target {
        if moves && target.is_dir() && is_within(turn, from_dir, target.dirent.ino) {
            return Err(if exchange { Refusal::Invalid } else { Refusal::NotEmpty });
        }
        if target.dirent.ino == moved.dirent.ino {
            // Two names of one inode: POSIX wants nothing to happen.
            let attr = turn.results.shown(moved.inode.attr);
            return Ok(Outcome::Renamed { moved: attr.clone(), other: Some(attr.into()) });
        }
        if !exchange {
            match (moved.is_dir(), target.is_dir()) {
                (true, false) => return Err(Refusal::NotDirectory),
                (false, true) => return Err(Refusal::IsDirectory),
                _ => {}
            }
            if target.inode.entries > 0 {
                return Err(Refusal::NotEmpty);
            }
        }
    }

    match target {
        Some(target) if exchange => Ok(swap(turn, from, to, moved, target)),
        target => Ok(replace(turn, from, to, moved, target)),
    }
}

fn replace(turn: &mut Turn, from: Place, to: Place, moved: Found, target: Option<Found>) -> Outcome {
    if !planted(Bug::RenameKeepsName) {
        upload::leave(turn, from.dir, from.name, &moved.dirent);
    }
    let subdir = i64::from(moved.is_dir());
    update_dir_of(turn, from.dir, -1, -subdir);
    let other = match target {
        Some(target) => {
            upload::leave(turn, to.dir, to.name, &target.dirent);
            let replaced_subdir = i64::from(target.is_dir());
            let gone = delete::lose_name(turn, target.inode);
            identity::note_replacement(turn, &gone, &moved.inode.attr);
            upload::enter(turn, to.dir, to.name, moved.dirent.ino);
            update_dir_of(turn, to.dir, 0, subdir - replaced_subdir);
            Some(gone.into())
        }
        None => {
            upload::enter(turn, to.dir, to.name, moved.dirent.ino);
            update_dir_of(turn, to.dir, 1, subdir);
            None
        }
    };
    let moved = after_move(turn, moved.inode, to.dir);
    Outcome::Renamed { moved, other }
}

fn swap(turn: &mut Turn, from: Place, to: Place, moved: Found, target: Found) -> Outcome {
    upload::leave(turn, from.dir, from.name, &moved.dirent);
    upload::leave(turn, to.dir, to.name, &target.dirent);
    upload::enter(turn, from.dir, from.name, target.dirent.ino);
    upload::enter(turn, to.dir, to.name, moved.dirent.ino);
    let gained = i64::from(target.is_dir()) - i64::from(moved.is_dir());
    update_dir_of(turn, from.dir, 0, gained);
    update_dir_of(turn, to.dir, 0, -gained);
    let other = Some(after_move(turn, target.inode, from.dir).into());
    let moved = after_move(turn, moved.inode, to.dir);
    Outcome::Renamed { moved, other }
}

/// An inode after one of its names has moved to `dir`.
fn after_move(turn: &mut Turn, old: InodeRow, dir: Ino) -> Attr {
    turn.results.changes.push(covering(&old.attr));
    let mut new = old.clone();
    new.attr.rename(dir, turn.ctx.time);
    save(turn, &old, new.clone());
    turn.results.changed(new.attr)
}

/// Like `update_dir`, for a row that this same record may have changed already.
fn update_dir_of(turn: &mut Turn, dir: Ino, entries: i64, subdirs: i64) {
    let row: InodeRow = turn.rows.get(&inode_key(dir)).expect("a rename was checked to be between directories");
    upload::update_dir(turn, row, entries, subdirs);
}

fn found(turn: &mut Turn, place: Place) -> Option<Found> {
    let dirent = turn.rows.dirent(place.dir, place.name)?;
    let inode = turn.rows.named(&dirent);
    turn.results.reads_attr(&inode.attr);
    Some(Found { dirent, inode })
}

/// Whether `dir` is `ancestor` or below it. Work grows with the depth.
fn is_within(turn: &mut Turn, dir: Ino, ancestor: Ino) -> bool {
    let mut at = dir;
    loop {
        turn.results.reads.push(Promise::Dir(at));
        if at == ancestor {
            return true;
        }
        let row: InodeRow = turn.rows.get(&inode_key(at)).expect("every directory's parent exists");
        match row.attr.parent {
            Some(parent) if parent != at => at = parent,
            _ => return false,
        }
    }
}
