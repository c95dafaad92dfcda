//! Shows the rows as they were at a mark, so that the ordinary read code can serve history.

use super::paging::{Gap, Paging};
use super::tombstones::{self, is_purged};
use super::{begin_of_row, end_of, history_key, history_prefix, original_key};
use crate::kv::Kv;
use crate::rows::{Transaction, link_key, table};
use proto::message::{FileKind, Upload};
use proto::{Ino, LogTime, NamespaceId, Position};
use std::collections::BTreeMap;

/// Rows that a scan merges at a time, from each of the two tables.
const BATCH: usize = 256;

/// A read-only view of one namespace's rows at a position.
pub struct PastKv<'a> {
    kv: &'a mut dyn Kv,
    namespace: NamespaceId,
    at: Position,
    has_tombstones: bool,
    pub paging: Option<Paging<'a>>,
}

impl PastKv<'_> {
    /// The value of a key, and the last position at which it is still the same (`None`: until now).
    pub fn get_until(&mut self, key: &[u8]) -> (Option<Vec<u8>>, Option<Position>) {
        let at = self.at;
        let live = self.kv.get(key);
        let live_begin = live.as_ref().and_then(|value| begin_of_row(key, value));
        if live_begin.is_some_and(|begin| begin < at) {
            return (live, None);
        }
        // A key's versions do not overlap, so only the first that ends at or after `at` can be visible.
        let mut found = (None, live_begin);
        let from = history_key(self.namespace, key, at);
        self.kv.scan(&from, &after_versions(self.namespace, key), &mut |stored, value| {
            let (begin, end) = (begin_of_row(key, value), end_of(stored, at.partition));
            found = if begin < Some(at) { (Some(value.to_vec()), Some(end)) } else { (None, begin) };
            false
        });
        found.0.take_if(|value| self.has_tombstones && is_purged(self.kv, key, value));
        found
    }

    /// Runs `read` on these rows.
    pub fn read<T>(&mut self, now: LogTime, read: impl FnOnce(&mut Transaction) -> T) -> T {
        let (at, namespace) = (self.at, self.namespace);
        let mut past = Transaction::new(self, &[0; 32], at, now);
        past.ctx.namespace = namespace;
        read(&mut past)
    }
}

/// The first history key after all versions of `key`. Their ends start with a zero byte, which no name contains.
pub fn after_versions(namespace: NamespaceId, key: &[u8]) -> Vec<u8> {
    history_prefix(namespace, key).bytes(&[1]).done()
}

fn has_versions(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(table::INODE | table::DIRENT | table::EXTENT | table::LINK | table::XATTR)))
}

impl Kv for PastKv<'_> {
    fn get(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        if has_versions(key) { self.get_until(key).0 } else { self.kv.get(key) }
    }

    fn put(&mut self, _key: &[u8], _value: &[u8]) {
        unreachable!("views write no rows");
    }

    fn delete(&mut self, _key: &[u8]) {
        unreachable!("views delete no rows");
    }

    fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let (at, namespace) = (self.at, self.namespace);
        if self.paging.as_ref().is_some_and(Paging::is_truncated) {
            return;
        }
        let mut passed = self.paging.as_ref().and_then(|paging| paging.skip(at, from));
        loop {
            let (live_from, ended_from) = match &passed {
                Some(key) => ([&key[..], &[0]].concat(), after_versions(namespace, key)),
                None => (from.to_vec(), history_prefix(namespace, from).done()),
            };
            let mut visible: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            // The lowest key at which either table's batch was cut off.
            let mut cutoff: Option<Vec<u8>> = None;
            let mut add = |count: &mut usize, key: &[u8], value: &[u8], has_ended: bool| {
                if !has_ended && begin_of_row(key, value) < Some(at) {
                    visible.insert(key.to_vec(), value.to_vec());
                }
                *count += 1;
                if *count == BATCH && cutoff.as_deref().is_none_or(|cutoff| key < cutoff) {
                    cutoff = Some(key.to_vec());
                }
                *count < BATCH
            };
            let (mut live, mut ended) = (0, 0);
            self.kv.scan(&live_from, to, &mut |key, value| add(&mut live, key, value, false));
            self.kv.scan(&ended_from, &history_prefix(namespace, to).done(), &mut |stored, value| {
                add(&mut ended, original_key(stored).unwrap_or_default(), value, end_of(stored, at.partition) < at)
            });
            if let Some(cutoff) = &cutoff {
                visible.retain(|key, _| key < cutoff);
                visible.extend(self.get(cutoff).map(|value| (cutoff.clone(), value)));
            }
            if self.has_tombstones {
                visible.retain(|key, value| !is_purged(self.kv, key, value));
            }
            let wants_more =
                visible.iter().filter(|(key, _)| key.as_slice() >= from).all(|(key, value)| visit(key, value));
            let Some(cutoff) = cutoff.filter(|_| wants_more) else { return };
            if let Some(paging) = self.paging.as_mut().filter(|_| Paging::covers(from))
                && !paging.spend(live + ended, || Gap { namespace, at, from: from.to_vec(), through: cutoff.clone() })
            {
                return;
            }
            passed = Some(cutoff);
        }
    }
}

pub fn past<'a>(txn: &'a mut Transaction, at: Position) -> PastKv<'a> {
    paged_past(txn, at, None)
}

pub fn paged_past<'a>(txn: &'a mut Transaction, at: Position, paging: Option<Paging<'a>>) -> PastKv<'a> {
    let (namespace, has_tombstones) = (txn.ctx.namespace, tombstones::is_purging(txn));
    PastKv { kv: txn.rows.kv(), namespace, at, has_tombstones, paging }
}

/// Runs `read` on the tree at a position.
pub(super) fn in_past<T>(txn: &mut Transaction, at: Position, read: impl FnOnce(&mut Transaction) -> T) -> T {
    let now = txn.ctx.now;
    past(txn, at).read(now, read)
}

/// Whether an inode has all its content. Version-1 history may lack rows, which must not read as holes.
pub fn is_complete(txn: &mut Transaction, ino: Ino) -> bool {
    let Ok(row) = txn.inode(ino) else { return false };
    if row.attr.kind == FileKind::Symlink {
        return txn.rows.get_bytes(&link_key(ino)).is_some();
    }
    let (extents, _) = txn.rows.extents_in(row.content(), 0, u64::MAX, Upload::MAX_CLONED);
    extents.iter().map(|extent| u64::from(extent.len)).sum::<u64>() == row.attr.allocated
}
