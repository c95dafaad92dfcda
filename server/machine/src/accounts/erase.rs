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
use crate::rows::{DirentRow, Key, NamespaceRow, ShareRow, Turn, decode, namespace_key, table};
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

/// The first deleted share above `start` that is not erased yet. It takes the place of a home in the steps.
pub fn deleted_share(kv: &mut dyn Kv, start: NamespaceId) -> Option<NamespaceId> {
    namespaces_after(kv, kind::ERASING, start, 1).pop()
}

pub fn erase_step(turn: &mut Turn, sessions: &Sessions, retention: &mut Retention, home: NamespaceId) {
    let Some(namespace) = next_to_erase(turn.rows.kv(), home) else {
        if home.is_share() && !sessions.has_outdated_sessions(home) {
            turn.rows.delete(&key(kind::ERASING, home).done());
        }
        return;
    };
    // Sessions could hold leases and open files.
    if !turn.ctx.has(Feature::Erasure) || sessions.live().values().any(|session| session.namespace == namespace) {
        return;
    }
    turn.ctx.namespace = namespace;
    if erase_history(turn, sessions, retention).and_then(|()| erase_entries(turn)) == Ok(true) {
        history::erase_feed(turn, STEP);
    }
    tree::settle(turn);
    turn.results.touch_nothing();
}

/// Without marks and snapshots, history also keeps none of the rows that end afterwards.
fn erase_history(turn: &mut Turn, sessions: &Sessions, retention: &mut Retention) -> Result<(), Refusal> {
    if turn.timeline().start.is_none() {
        // Until its first mark, a namespace keeps history by the rules of version 1.
        retention.history_request(turn, sessions, &HistoryRequest::Resolve(When::Now))?;
        turn.ctx.at.index += 1;
    }
    let mut snapshots = history::snapshots(turn);
    if let Some(last) = snapshots.pop() {
        snapshots.iter().for_each(|snapshot| history::delete_snapshot(turn, &snapshot.name));
        // The request starts one sweep for all of them.
        retention.history_request(turn, sessions, &HistoryRequest::DeleteSnapshot { name: last.name })?;
    }
    retention.history_request(turn, sessions, &HistoryRequest::Purge { before: None }).map(drop)
}

/// Deletes entries depth first, from where the last step stopped. Returns whether the root is empty.
fn erase_entries(turn: &mut Turn) -> Result<bool, Refusal> {
    let root = Ino::root(turn.ctx.namespace);
    let cursor = Key::new(table::META).bytes(b"erasing").u32(turn.ctx.namespace.0).done();
    let mut dir = turn.rows.get::<Ino>(&cursor).filter(|dir| turn.rows.exists(*dir)).unwrap_or(root);
    let mut visited = 0;
    while visited < STEP && turn.ledger.ended < limits().cut_at_once {
        let entries = turn.rows.list::<DirentRow>(&Key::new(table::DIRENT).u64(dir.0).done(), PAGE);
        if entries.is_empty() {
            if dir == root {
                turn.rows.delete(&cursor);
                return Ok(true);
            }
            dir = turn.dir(dir)?.attr.parent.unwrap_or(root);
        }
        for (key, entry) in entries {
            visited += 1;
            let (child, name) = (turn.rows.named(&entry), Name::new(&key[NAME_OFFSET..]).or(Err(Refusal::Invalid))?);
            if child.entries > 0 {
                dir = entry.ino;
                break;
            }
            let is_dir = child.attr.kind == FileKind::Dir;
            tree::delete_name(turn, &if is_dir { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } })?;
            std::mem::take(&mut turn.results.nameless).into_iter().for_each(|ino| tree::free(turn, ino));
        }
    }
    turn.rows.put(&cursor, &dir);
    Ok(false)
}
