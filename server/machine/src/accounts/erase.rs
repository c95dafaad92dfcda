//! Frees the files and history of removed users and of shares that an administrator has deleted, from machine version 3.
//!
//! Each record does a bounded step and leaves a valid tree. The empty root stays, so that the namespace is never
//! assigned again. Shares that had members when their owner was removed are kept.

use crate::features::Feature;
use crate::history::{self, feed_key};
use crate::kv::Kv;
use crate::limits::limits;
use crate::retention::Retention;
use crate::rows::shares::{key, kind, namespaces_after};
use crate::rows::{DirentRow, Key, NamespaceRow, ShareRow, Transaction, decode, namespace_key, table};
use crate::sessions::Sessions;
use crate::tree;
use proto::message::{Delete, FileKind, HistoryRequest, Refusal, When};
use proto::{Ino, Name, NamespaceId};

/// Directory entries or feed rows that one record visits.
const STEP: usize = 1024;
/// Entries read at a time.
const PAGE: usize = 64;
/// A table byte, the directory and the name's hash precede the name in an entry's key.
const NAME_OFFSET: usize = 17;

/// The partition's home namespaces below `end`.
pub fn homes_below(kv: &mut dyn Kv, end: NamespaceId) -> Vec<NamespaceId> {
    let mut homes = Vec::new();
    kv.scan(&[table::NAMESPACE], &namespace_key(end.min(NamespaceId::FIRST_SHARE)), &mut |key, _| {
        homes.extend(key.last_chunk().map(|number| NamespaceId(u32::from_be_bytes(*number))));
        true
    });
    homes
}

/// The next namespace of a removed user that has something to free.
pub fn next_to_erase(kv: &mut dyn Kv, home: NamespaceId) -> Option<NamespaceId> {
    let mut shares = ShareRow::list(kv, home, NamespaceId(0), usize::MAX);
    shares.retain(|share| ShareRow::read(kv, *share).is_some_and(|share| share.owner_home == home && !share.is_kept()));
    [home].into_iter().chain(shares).find(|namespace| {
        let row = kv.get(&namespace_key(*namespace)).map(|row| decode::<NamespaceRow>(&row));
        row.is_some_and(|row| row.inodes_used > 1 || row.history_bytes > 0) || kv.get(&feed_key(*namespace)).is_some()
    })
}

/// The first deleted share above `start` that is not erased yet. Pass it as the `home` of an `Erase` record.
pub fn deleted_share(kv: &mut dyn Kv, start: NamespaceId) -> Option<NamespaceId> {
    namespaces_after(kv, kind::ERASING, start, 1).pop()
}

pub fn erase_step(txn: &mut Transaction, sessions: &Sessions, retention: &mut Retention, home: NamespaceId) {
    let Some(namespace) = next_to_erase(txn.rows.kv(), home) else {
        if home.is_share() && !sessions.has_outdated_sessions(home) {
            txn.rows.delete(&key(kind::ERASING, home).done());
        }
        return;
    };
    // Wait until the namespace has no sessions, because they could hold leases and open files.
    if !txn.ctx.has(Feature::Erasure) || sessions.live().values().any(|session| session.namespace == namespace) {
        return;
    }
    txn.ctx.namespace = namespace;
    tree::forget_folders(txn, namespace);
    if erase_history(txn, sessions, retention).and_then(|()| erase_entries(txn)) == Ok(true) {
        history::erase_feed(txn, STEP);
    }
    tree::settle_usage(txn);
    txn.results.reset_request();
}

/// Deletes all snapshots and purges history. With no mark left, later deletions add nothing to history.
fn erase_history(txn: &mut Transaction, sessions: &Sessions, retention: &mut Retention) -> Result<(), Refusal> {
    if txn.timeline().start.is_none() {
        // Until its first mark, a namespace keeps history by the rules of version 1.
        retention.history_request(txn, sessions, &HistoryRequest::Resolve(When::Now))?;
        txn.ctx.at.index += 1;
    }
    let mut snapshots = history::snapshots(txn);
    if let Some(last) = snapshots.pop() {
        snapshots.iter().for_each(|snapshot| history::delete_snapshot(txn, &snapshot.name));
        // Deleting the last snapshot by request starts one sweep for the rows of all snapshots.
        retention.history_request(txn, sessions, &HistoryRequest::DeleteSnapshot { name: last.name })?;
    }
    retention.history_request(txn, sessions, &HistoryRequest::Purge { before: None }).map(drop)
}

/// Deletes entries depth first, from where the last step stopped. Returns whether the root is empty.
fn erase_entries(txn: &mut Transaction) -> Result<bool, Refusal> {
    let root = Ino::root(txn.ctx.namespace);
    let cursor = Key::new(table::META).bytes(b"erasing").u32(txn.ctx.namespace.0).done();
    let mut dir = txn.rows.get::<Ino>(&cursor).filter(|dir| txn.rows.exists(*dir)).unwrap_or(root);
    let mut visited = 0;
    while visited < STEP && txn.ledger.rows_removed < limits().cut_at_once {
        let entries = txn.rows.list::<DirentRow>(&Key::new(table::DIRENT).u64(dir.0).done(), PAGE);
        if entries.is_empty() {
            if dir == root {
                txn.rows.delete(&cursor);
                return Ok(true);
            }
            dir = txn.dir(dir)?.attr.parent.unwrap_or(root);
        }
        for (key, entry) in entries {
            visited += 1;
            let (child, name) = (txn.rows.inode_of(&entry), Name::new(&key[NAME_OFFSET..]).or(Err(Refusal::Invalid))?);
            if child.entries > 0 {
                dir = entry.ino;
                break;
            }
            let is_dir = child.attr.kind == FileKind::Dir;
            tree::delete_name(txn, &if is_dir { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } })?;
            std::mem::take(&mut txn.results.unlinked).into_iter().for_each(|ino| tree::free(txn, ino));
        }
    }
    txn.rows.put(&cursor, &dir);
    Ok(false)
}
