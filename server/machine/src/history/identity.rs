//! Records which file a new inode continues (machine version 5).
//!
//! An inode continues the file that it replaces by a rename, or from which it is restored. If that file still has a
//! linked inode, the new one starts another file of the same *family*. An inode that already belongs to another family
//! stays there.
//!
//! Only inodes that took part in a save or restore have a record. It goes with the inode's last row in the tree or in
//! history, so history's limits bound this table too.

use super::past::{after_versions, past};
use super::{history_prefix, marks, snapshots};
use crate::features::Feature;
use crate::kv::Kv;
use crate::rows::{InodeRow, Key, Turn, after, decode, inode_key, table};
use proto::message::{Attr, FileIdentity, FileKind, HistoryRequest, HistoryResponse, Mark, Refusal, Relative};
use proto::{Ino, Position};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Relatives in one reply.
const PAGE: usize = 512;

/// The rows of [`table::IDENTITY`]. The numbers are stored.
#[derive(Clone, Copy)]
pub enum Kind {
    /// Inode → [`Record`].
    Record = 1,
    /// Family and inode → that inode.
    Member = 2,
    /// File → its newest inode.
    Head = 3,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Record {
    pub ino: Ino,
    /// The first inode of the family's first file.
    pub family: Ino,
    pub file: FileIdentity,
    since: Position,
    restored_from: Option<Ino>,
    /// The last position at which an unlinked inode is known to have had a name.
    named_until: Option<Position>,
}

impl Kind {
    pub fn key(self) -> Key {
        Key::new(table::IDENTITY).bytes(&[self as u8])
    }
}

/// A rename has put `new` in the place of `old`.
pub fn note_replacement(turn: &mut Turn, old: &Attr, new: &Attr) {
    if !can_continue(turn, old, new) || old.nlink > 0 {
        return;
    }
    let own = record(turn, new.ino);
    if let Some(own) = own {
        if record(turn, old.ino).is_none_or(|replaced| replaced.family != own.family) {
            return;
        }
        remove(turn, &own);
    }
    let at = turn.ctx.at;
    join(turn, old.ino, at, new.ino, own.and_then(|own| own.restored_from));
}

/// `new` was created as a copy of `source` at `mark`.
pub fn note_restore(turn: &mut Turn, source: &Attr, mark: &Mark, new: &Attr) {
    if can_continue(turn, source, new) {
        join(turn, source.ino, mark.at, new.ino, Some(source.ino));
    }
}

/// The inode has lost its last name.
pub fn note_unlinked(turn: &mut Turn, ino: Ino) {
    if let Some(record) = record(turn, ino) {
        turn.rows.put(&record_key(ino), &Record { named_until: Some(turn.ctx.at), ..record });
    }
}

/// A row of the inode has left the tree or history.
pub fn note_freed(turn: &mut Turn, ino: Ino) {
    if let Some(record) = record(turn, ino)
        && !has_rows(turn.rows.kv(), ino)
    {
        remove(turn, &record);
    }
}

pub fn successors(turn: &mut Turn, inodes: &[Ino]) -> Result<HistoryResponse, Refusal> {
    let mut found = Vec::new();
    for Record { ino, file, .. } in requested(turn, inodes)? {
        if !is_linked(turn, ino) {
            found.extend(linked_head(turn, file).map(|head| (ino, head)));
        }
    }
    Ok(HistoryResponse::Successors(found))
}

/// `cursor` is the family and inode that ended the previous page.
pub fn relatives(turn: &mut Turn, inodes: &[Ino], cursor: Option<(Ino, Ino)>) -> Result<HistoryResponse, Refusal> {
    let families = BTreeSet::from_iter(requested(turn, inodes)?.into_iter().map(|record| record.family));
    let start = cursor.map_or(Vec::new(), |(family, ino)| after(&member_key(family, ino)));
    let mut members: Vec<(Ino, Ino)> = Vec::new();
    for family in families {
        let prefix = Kind::Member.key().u64(family.0).done();
        let (from, to) = (std::cmp::max(&prefix, &start), after(&prefix));
        if members.len() < PAGE && *from < to {
            turn.rows.scan(from, &to, &mut |_, ino| {
                members.push((family, decode(ino)));
                members.len() < PAGE
            });
        }
    }
    let (snapshots, mut relatives) = (snapshots::snapshot_marks(turn), Vec::new());
    for &(_, ino) in &members {
        let record = record(turn, ino).expect("a member has a record");
        let mut relative = Relative::new(ino, record.file, record.since);
        let last = record.named_until.and_then(|until| marks::last_mark_until(turn, until, &snapshots));
        relative.shown_by =
            last.filter(|mark| !is_linked(turn, ino) && past(turn, mark.at).get(&inode_key(ino)).is_some());
        relative.restored_from = record.restored_from;
        relatives.push(relative);
    }
    Ok(HistoryResponse::Relatives { relatives, next: members.get(PAGE - 1).copied() })
}

/// Whether the tree or history has the inode.
pub fn has_rows(kv: &mut dyn Kv, ino: Ino) -> bool {
    let (key, namespace) = (inode_key(ino), ino.namespace());
    let mut found = kv.get(&key).is_some();
    kv.scan(&history_prefix(namespace, &key).done(), &after_versions(namespace, &key), &mut |_, _| {
        found = true;
        false
    });
    found
}

pub fn record_key(ino: Ino) -> Vec<u8> {
    Kind::Record.key().u64(ino.0).done()
}

pub fn member_key(family: Ino, ino: Ino) -> Vec<u8> {
    Kind::Member.key().u64(family.0).u64(ino.0).done()
}

pub fn head_key(file: FileIdentity) -> Vec<u8> {
    Kind::Head.key().u64(file.first_inode().0).done()
}

fn can_continue(turn: &Turn, old: &Attr, new: &Attr) -> bool {
    turn.ctx.has(Feature::FileIdentity) && old.ino != new.ino && old.kind == new.kind && new.kind != FileKind::Dir
}

/// Makes `ino` the successor of `old`, which had a name at `named_at`.
fn join(turn: &mut Turn, old: Ino, named_at: Position, ino: Ino, restored_from: Option<Ino>) {
    // A client can create an inode with a number that history still has.
    if let Some(stale) = record(turn, ino) {
        remove(turn, &stale);
    }
    let Record { family, file, .. } = record(turn, old).unwrap_or_else(|| {
        let (file, since) = (FileIdentity::starting_with(old), Position::default());
        let named_until = (!is_linked(turn, old)).then_some(named_at);
        let first = Record { ino: old, family: old, file, since, restored_from: None, named_until };
        insert(turn, &first);
        first
    });
    let file = if linked_head(turn, file).is_some() { FileIdentity::starting_with(ino) } else { file };
    let record = Record { ino, family, file, since: turn.ctx.at, restored_from, named_until: None };
    insert(turn, &record);
}

fn insert(turn: &mut Turn, record: &Record) {
    turn.rows.put(&record_key(record.ino), record);
    turn.rows.put(&member_key(record.family, record.ino), &record.ino);
    turn.rows.put(&head_key(record.file), &record.ino);
}

fn remove(turn: &mut Turn, record: &Record) {
    turn.rows.delete(&record_key(record.ino));
    turn.rows.delete(&member_key(record.family, record.ino));
    if turn.rows.get::<Ino>(&head_key(record.file)) == Some(record.ino) {
        turn.rows.delete(&head_key(record.file));
    }
}

/// The records of the inodes in a request.
fn requested(turn: &mut Turn, inodes: &[Ino]) -> Result<Vec<Record>, Refusal> {
    if inodes.len() > HistoryRequest::MAX_TRACED_INODES {
        return Err(Refusal::TooLarge);
    }
    if inodes.iter().any(|ino| ino.namespace() != turn.ctx.namespace) {
        return Err(Refusal::NotPermitted);
    }
    Ok(inodes.iter().filter_map(|ino| record(turn, *ino)).collect())
}

fn record(turn: &mut Turn, ino: Ino) -> Option<Record> {
    turn.rows.get(&record_key(ino))
}

fn linked_head(turn: &mut Turn, file: FileIdentity) -> Option<Ino> {
    turn.rows.get::<Ino>(&head_key(file)).filter(|head| is_linked(turn, *head))
}

fn is_linked(turn: &mut Turn, ino: Ino) -> bool {
    turn.rows.get::<InodeRow>(&inode_key(ino)).is_some_and(|row| row.attr.nlink > 0)
}
