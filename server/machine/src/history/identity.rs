//! Records which file a new inode continues (machine version 5).
//!
//! An inode continues the file that it replaces by a rename, or from which it is restored. If that file still has a
//! linked inode, the new one starts another file of the same *family*. An inode that already belongs to another family
//! stays there.
//!
//! Only inodes that took part in a save or restore have a record. It is deleted with the inode's last row in the tree
//! or in history, so history's limits bound this table too.

use super::past::{after_versions, past};
use super::{history_prefix, marks, snapshots};
use crate::features::Feature;
use crate::kv::Kv;
use crate::rows::{InodeRow, Key, Transaction, decode, inode_key, prefix_end, table};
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

/// Records that a rename has replaced `old` with `new`.
pub fn note_replacement(txn: &mut Transaction, old: &Attr, new: &Attr) {
    if !can_continue(txn, old, new) || old.nlink > 0 {
        return;
    }
    let own = record(txn, new.ino);
    if let Some(own) = own {
        if record(txn, old.ino).is_none_or(|replaced| replaced.family != own.family) {
            return;
        }
        remove(txn, &own);
    }
    let at = txn.ctx.at;
    join(txn, old.ino, at, new.ino, own.and_then(|own| own.restored_from));
}

/// Records that `new` was restored from `source` at `mark`.
pub fn note_restore(txn: &mut Transaction, source: &Attr, mark: &Mark, new: &Attr) {
    if can_continue(txn, source, new) {
        join(txn, source.ino, mark.at, new.ino, Some(source.ino));
    }
}

/// Records where the inode lost its last name.
pub fn note_unlinked(txn: &mut Transaction, ino: Ino) {
    if let Some(record) = record(txn, ino) {
        txn.rows.put(&record_key(ino), &Record { named_until: Some(txn.ctx.at), ..record });
    }
}

/// Deletes the inode's identity once neither the tree nor history has a row for it.
pub fn note_freed(txn: &mut Transaction, ino: Ino) {
    if let Some(record) = record(txn, ino)
        && !has_rows(txn.rows.kv(), ino)
    {
        remove(txn, &record);
    }
}

/// For each unlinked inode among `inodes`, the linked inode that now continues its file.
pub fn successors(txn: &mut Transaction, inodes: &[Ino]) -> Result<HistoryResponse, Refusal> {
    let mut found = Vec::new();
    for Record { ino, file, .. } in requested(txn, inodes)? {
        if !is_linked(txn, ino) {
            found.extend(linked_head(txn, file).map(|head| (ino, head)));
        }
    }
    Ok(HistoryResponse::Successors(found))
}

/// One page of the inodes in the same families as `inodes`. `cursor` is the family and inode that ended the previous
/// page.
pub fn relatives(
    txn: &mut Transaction,
    inodes: &[Ino],
    cursor: Option<(Ino, Ino)>,
) -> Result<HistoryResponse, Refusal> {
    let families = BTreeSet::from_iter(requested(txn, inodes)?.into_iter().map(|record| record.family));
    let start = cursor.map_or(Vec::new(), |(family, ino)| prefix_end(&member_key(family, ino)));
    let mut members: Vec<(Ino, Ino)> = Vec::new();
    for family in families {
        let prefix = Kind::Member.key().u64(family.0).done();
        let (from, to) = (std::cmp::max(&prefix, &start), prefix_end(&prefix));
        if members.len() < PAGE && *from < to {
            txn.rows.scan(from, &to, &mut |_, ino| {
                members.push((family, decode(ino)));
                members.len() < PAGE
            });
        }
    }
    let (snapshots, mut relatives) = (snapshots::snapshot_marks(txn), Vec::new());
    let start = txn.membership().first_mark;
    for &(_, ino) in &members {
        let record = record(txn, ino).expect("a member has a record");
        if record.named_until.is_some_and(|until| until < start) && !is_linked(txn, ino) {
            continue;
        }
        let mut relative = Relative::new(ino, record.file, record.since);
        let last = record.named_until.and_then(|until| marks::last_mark_until(txn, until, &snapshots));
        relative.shown_by = last.filter(|mark| {
            start <= mark.at && !is_linked(txn, ino) && past(txn, mark.at).get(&inode_key(ino)).is_some()
        });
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

fn can_continue(txn: &Transaction, old: &Attr, new: &Attr) -> bool {
    txn.ctx.has(Feature::FileIdentity) && old.ino != new.ino && old.kind == new.kind && new.kind != FileKind::Dir
}

/// Makes `ino` the successor of `old`, which had a name at `named_at`.
fn join(txn: &mut Transaction, old: Ino, named_at: Position, ino: Ino, restored_from: Option<Ino>) {
    // A client can create an inode with a number that history still has.
    if let Some(stale) = record(txn, ino) {
        remove(txn, &stale);
    }
    let Record { family, file, .. } = record(txn, old).unwrap_or_else(|| {
        let (file, since) = (FileIdentity::starting_with(old), Position::default());
        let named_until = (!is_linked(txn, old)).then_some(named_at);
        let first = Record { ino: old, family: old, file, since, restored_from: None, named_until };
        insert(txn, &first);
        first
    });
    let file = if linked_head(txn, file).is_some() { FileIdentity::starting_with(ino) } else { file };
    let record = Record { ino, family, file, since: txn.ctx.at, restored_from, named_until: None };
    insert(txn, &record);
}

fn insert(txn: &mut Transaction, record: &Record) {
    txn.rows.put(&record_key(record.ino), record);
    txn.rows.put(&member_key(record.family, record.ino), &record.ino);
    txn.rows.put(&head_key(record.file), &record.ino);
}

fn remove(txn: &mut Transaction, record: &Record) {
    txn.rows.delete(&record_key(record.ino));
    txn.rows.delete(&member_key(record.family, record.ino));
    if txn.rows.get::<Ino>(&head_key(record.file)) == Some(record.ino) {
        txn.rows.delete(&head_key(record.file));
    }
}

/// The records of the inodes in a request.
fn requested(txn: &mut Transaction, inodes: &[Ino]) -> Result<Vec<Record>, Refusal> {
    if inodes.len() > HistoryRequest::MAX_TRACED_INODES {
        return Err(Refusal::TooLarge);
    }
    if inodes.iter().any(|ino| ino.namespace() != txn.ctx.namespace) {
        return Err(Refusal::NotPermitted);
    }
    Ok(inodes.iter().filter_map(|ino| record(txn, *ino)).collect())
}

fn record(txn: &mut Transaction, ino: Ino) -> Option<Record> {
    txn.rows.get(&record_key(ino))
}

/// The file's newest inode, if that still has a name.
fn linked_head(txn: &mut Transaction, file: FileIdentity) -> Option<Ino> {
    txn.rows.get::<Ino>(&head_key(file)).filter(|head| is_linked(txn, *head))
}

fn is_linked(txn: &mut Transaction, ino: Ino) -> bool {
    txn.rows.get::<InodeRow>(&inode_key(ino)).is_some_and(|row| row.attr.nlink > 0)
}
