//! Renames, with Linux's order of refusals: missing names first, then loops, then
//! kinds that do not fit, then directories that are not empty.

use super::{delete, save_inode, upload};
use crate::history::identity;
use crate::rows::{DirentRow, InodeRow, Transaction, inode_key};
use proto::message::{Attr, FileKind, Lease, Outcome, Refusal, RenameHow, covering_lease};
use proto::planted::{Bug, planted};
use proto::{Ino, Name};

/// One side of a rename: a directory and a name in it.
#[derive(Clone, Copy)]
pub(super) struct EntryName<'a> {
    pub dir: Ino,
    pub name: &'a Name,
}

/// A directory entry with its inode.
pub(super) struct Entry {
    dirent: DirentRow,
    pub inode: InodeRow,
}

impl Entry {
    fn is_dir(&self) -> bool {
        self.inode.attr.kind == FileKind::Dir
    }
}

pub(super) fn rename(
    txn: &mut Transaction,
    from_dir: Ino,
    from: &Name,
    to_dir: Ino,
    to: &Name,
    how: RenameHow,
) -> Result<Outcome, Refusal> {
    if from_dir.namespace() != to_dir.namespace() {
        return Err(Refusal::CrossNamespace);
    }
    let (from, to) = (EntryName { dir: from_dir, name: from }, EntryName { dir: to_dir, name: to });
    txn.results.reads.extend([Lease::Dir(from_dir), Lease::Dir(to_dir)]);
    txn.dir(from_dir)?;
    txn.dir(to_dir)?;
    let moved = find_entry(txn, from).ok_or(Refusal::NotFound)?;
    let target = find_entry(txn, to);
    match (how, &target) {
        (RenameHow::NoReplace, Some(_)) => return Err(Refusal::Exists),
        (RenameHow::Exchange, None) => return Err(Refusal::NotFound),
        _ => {}
    }
    let exchange = how == RenameHow::Exchange;
    // A rename within one directory cannot create a loop. It must not read the ancestors, because the directory's
    // delegation suffices to complete it locally.
    let moves = from_dir != to_dir;
    if moves && moved.is_dir() && is_within(txn, to_dir, moved.dirent.ino) {
        return Err(Refusal::Invalid);
    }
    if let Some(target) = &target {
        if moves && target.is_dir() && is_within(txn, from_dir, target.dirent.ino) {
            return Err(if exchange { Refusal::Invalid } else { Refusal::NotEmpty });
        }
        if target.dirent.ino == moved.dirent.ino {
            // Two names of one inode: POSIX wants nothing to happen.
            let attr = txn.results.note_shown(moved.inode.attr);
            return Ok(Outcome::Renamed { moved: attr.clone(), other: Some(attr.into()) });
        }
        if !exchange {
            check_replacement(txn, moved.is_dir(), target)?;
        }
    }

    match target {
        Some(target) if exchange => Ok(swap(txn, from, to, moved, target)),
        target => Ok(replace(txn, from, to, moved, target)),
    }
}

/// Whether a directory, or an inode of another kind, may take the name of `target`.
pub(super) fn check_replacement(txn: &mut Transaction, is_dir: bool, target: &Entry) -> Result<(), Refusal> {
    match (is_dir, target.is_dir()) {
        (true, false) => Err(Refusal::NotDirectory),
        (false, true) => Err(Refusal::IsDirectory),
        _ if target.inode.entries > 0 => Err(Refusal::NotEmpty),
        _ => super::folders::check_removal(txn, &target.inode.attr),
    }
}

fn replace(txn: &mut Transaction, from: EntryName, to: EntryName, moved: Entry, target: Option<Entry>) -> Outcome {
    if !planted(Bug::RenameKeepsName) {
        upload::remove_entry(txn, from.dir, from.name, &moved.dirent);
    }
    update_dir_of(txn, from.dir, -1, -i64::from(moved.is_dir()));
    give_name(txn, to, moved.inode, target)
}

/// Gives an inode the name `to`, which `target` has so far.
pub(super) fn give_name(txn: &mut Transaction, to: EntryName, inode: InodeRow, target: Option<Entry>) -> Outcome {
    let subdir = i64::from(inode.attr.kind == FileKind::Dir);
    let other = match target {
        Some(target) => {
            upload::remove_entry(txn, to.dir, to.name, &target.dirent);
            let replaced_subdir = i64::from(target.is_dir());
            let gone = delete::drop_link(txn, target.inode);
            identity::note_replacement(txn, &gone, &inode.attr);
            upload::add_entry(txn, to.dir, to.name, inode.attr.ino);
            update_dir_of(txn, to.dir, 0, subdir - replaced_subdir);
            Some(gone.into())
        }
        None => {
            upload::add_entry(txn, to.dir, to.name, inode.attr.ino);
            update_dir_of(txn, to.dir, 1, subdir);
            None
        }
    };
    let moved = after_move(txn, inode, to.dir);
    Outcome::Renamed { moved, other }
}

fn swap(txn: &mut Transaction, from: EntryName, to: EntryName, moved: Entry, target: Entry) -> Outcome {
    upload::remove_entry(txn, from.dir, from.name, &moved.dirent);
    upload::remove_entry(txn, to.dir, to.name, &target.dirent);
    upload::add_entry(txn, from.dir, from.name, target.dirent.ino);
    upload::add_entry(txn, to.dir, to.name, moved.dirent.ino);
    let gained = i64::from(target.is_dir()) - i64::from(moved.is_dir());
    update_dir_of(txn, from.dir, 0, gained);
    update_dir_of(txn, to.dir, 0, -gained);
    let other = Some(after_move(txn, target.inode, from.dir).into());
    let moved = after_move(txn, moved.inode, to.dir);
    Outcome::Renamed { moved, other }
}

/// Updates an inode after one of its names has moved to `dir`.
fn after_move(txn: &mut Transaction, old: InodeRow, dir: Ino) -> Attr {
    txn.results.changes.push(covering_lease(&old.attr));
    let mut new = old.clone();
    new.attr.rename(dir, txn.ctx.time);
    save_inode(txn, &old, new.clone());
    txn.results.note_changed(new.attr)
}

/// Like `update_dir`, for a row that this same record may have changed already.
fn update_dir_of(txn: &mut Transaction, dir: Ino, entries: i64, subdirs: i64) {
    let row: InodeRow = txn.rows.get(&inode_key(dir)).expect("a rename was checked to be between directories");
    upload::update_dir(txn, row, entries, subdirs);
}

pub(super) fn find_entry(txn: &mut Transaction, place: EntryName) -> Option<Entry> {
    let dirent = txn.rows.dirent(place.dir, place.name)?;
    let inode = txn.rows.inode_of(&dirent);
    txn.results.reads_attr(&inode.attr);
    Some(Entry { dirent, inode })
}

/// Whether `dir` is `ancestor` or below it. Work grows with the depth.
fn is_within(txn: &mut Transaction, dir: Ino, ancestor: Ino) -> bool {
    let mut at = dir;
    loop {
        txn.results.reads.push(Lease::Dir(at));
        if at == ancestor {
            return true;
        }
        let row: InodeRow = txn.rows.get(&inode_key(at)).expect("every directory's parent exists");
        match row.attr.parent {
            Some(parent) if parent != at => at = parent,
            _ => return false,
        }
    }
}
