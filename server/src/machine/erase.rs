//! Frees the files and history of removed users and of shares that an administrator has deleted, from machine version 3.
//!
//! Each record does a bounded step and leaves a valid tree. The empty root stays, so that the namespace is never
//! assigned again. Shares that had members when their owner was removed are kept.

use super::features::Feature;
use super::history::{self, feed_key};
use super::kv::Kv;
use super::rows::{DirentRow, Key, NamespaceRow, ShareRow, Turn, decode, namespace_key, table};
use super::{Machine, tree};
use crate::limits::limits;
use crate::machine::rows::shares::{key, kind, namespaces_after};
use proto::message::{Delete, FileKind, HistoryRequest, Refusal, When};
use proto::{Ino, Name, NamespaceId};

/// Directory entries or feed rows that one record visits.
const STEP: usize = 1024;
/// Entries read at a time.
const PAGE: usize = 64;
/// A table byte, the directory and the name's hash precede the name in an entry's key.
const NAME_OFFSET: usize = 17;

/// The partition's home namespaces below `end`.
pub(crate) fn homes_below(kv: &mut dyn Kv, end: NamespaceId) -> Vec<NamespaceId> {
    let mut homes = Vec::new();
    kv.scan(&[table::NAMESPACE], &namespace_key(end.min(NamespaceId::FIRST_SHARE)), &mut |key, _| {
        homes.extend(key.last_chunk().map(|number| NamespaceId(u32::from_be_bytes(*number))));
        true
    });
    homes
}

/// The next namespace of a removed user that has something to free.
pub(crate) fn next_to_erase(kv: &mut dyn Kv, home: NamespaceId) -> Option<NamespaceId> {
    let mut shares = ShareRow::list(kv, home, NamespaceId(0), usize::MAX);
    shares.retain(|share| ShareRow::read(kv, *share).is_some_and(|share| share.owner_home == home && !share.is_kept()));
    [home].into_iter().chain(shares).find(|namespace| {
        let row = kv.get(&namespace_key(*namespace)).map(|row| decode::<NamespaceRow>(&row));
        row.is_some_and(|row| row.inodes_used > 1 || row.history_bytes > 0) || kv.get(&feed_key(*namespace)).is_some()
    })
}

/// The first deleted share above `start` that is not erased yet. It takes the place of a home in the steps.
pub(crate) fn deleted_share(kv: &mut dyn Kv, start: NamespaceId) -> Option<NamespaceId> {
    namespaces_after(kv, kind::ERASING, start, 1).pop()
}

impl Machine {
    pub(super) fn erase_step(&mut self, turn: &mut Turn, home: NamespaceId) {
        let Some(namespace) = next_to_erase(turn.rows.kv(), home) else {
            if home.is_share() && !self.clients.sessions.has_outdated_sessions(home) {
                turn.rows.delete(&key(kind::ERASING, home).done());
            }
            return;
        };
        // Sessions could hold leases and open files.
        if !turn.ctx.has(Feature::Erasure)
            || self.clients.sessions.live().values().any(|session| session.namespace == namespace)
        {
            return;
        }
        turn.ctx.namespace = namespace;
        if self.erase_history(turn).and_then(|()| turn.erase_entries()) == Ok(true) {
            history::erase_feed(turn, STEP);
        }
        tree::settle(turn);
        turn.results.touch_nothing();
    }

    /// Without marks and snapshots, history also keeps none of the rows that end afterwards.
    fn erase_history(&mut self, turn: &mut Turn) -> Result<(), Refusal> {
        if turn.timeline().start.is_none() {
            // Until its first mark, a namespace keeps history by the rules of version 1.
            self.retention.history_request(turn, &self.clients.sessions, &HistoryRequest::Resolve(When::Now))?;
            turn.ctx.at.index += 1;
        }
        let mut snapshots = history::snapshots(turn);
        if let Some(last) = snapshots.pop() {
            snapshots.iter().for_each(|snapshot| history::delete_snapshot(turn, &snapshot.name));
            // The request starts one sweep for all of them.
            self.retention.history_request(
                turn,
                &self.clients.sessions,
                &HistoryRequest::DeleteSnapshot { name: last.name },
            )?;
        }
        self.retention.history_request(turn, &self.clients.sessions, &HistoryRequest::Purge { before: None }).map(drop)
    }
}

impl Turn<'_> {
    /// Deletes entries depth first, from where the last step stopped. Returns whether the root is empty.
    fn erase_entries(&mut self) -> Result<bool, Refusal> {
        let root = Ino::root(self.ctx.namespace);
        let cursor = Key::new(table::META).bytes(b"erasing").u32(self.ctx.namespace.0).done();
        let mut dir = self.rows.get::<Ino>(&cursor).filter(|dir| self.rows.exists(*dir)).unwrap_or(root);
        let mut visited = 0;
        while visited < STEP && self.ledger.ended < limits().cut_at_once {
            let entries = self.rows.list::<DirentRow>(&Key::new(table::DIRENT).u64(dir.0).done(), PAGE);
            if entries.is_empty() {
                if dir == root {
                    self.rows.delete(&cursor);
                    return Ok(true);
                }
                dir = self.dir(dir)?.attr.parent.unwrap_or(root);
            }
            for (key, entry) in entries {
                visited += 1;
                let (child, name) =
                    (self.rows.named(&entry), Name::new(&key[NAME_OFFSET..]).or(Err(Refusal::Invalid))?);
                if child.entries > 0 {
                    dir = entry.ino;
                    break;
                }
                let is_dir = child.attr.kind == FileKind::Dir;
                tree::delete_name(
                    self,
                    &if is_dir { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } },
                )?;
                std::mem::take(&mut self.results.nameless).into_iter().for_each(|ino| tree::free(self, ino));
            }
        }
        self.rows.put(&cursor, &dir);
        Ok(false)
    }
}
