//! Owns access to a partition's rows, their formats, and the [`Transaction`] in which one frame changes them.
//!
//! Every write through [`Rows`] feeds the state hash, so replicas that diverge show it.

mod dated_epochs;
mod overlay;
mod path;
mod schema;
mod shared;
pub(super) mod shares;
mod transaction;
mod usage;
mod users;

pub use dated_epochs::dated_epoch;
pub(super) use dated_epochs::{EpochJump, is_dated};
pub use path::find_path;
pub use schema::is_content_row;
pub(super) use schema::{
    AuthorId, Begin, DirentRow, ExtentRow, INODES_SKIPPED_PER_EPOCH, InodeRow, Key, NamespaceRow, Timeline, ValueRow,
    Writer, bytes_total, chunk_key, content_key, decode, dirent_key, encode, extent_key, freed_key, freed_prefix,
    inode_key, link_key, namespace_key, next_position, prefix_end, table, timeline_key, try_decode, xattr_key,
};
pub use schema::{STATE_CONTENT_BYTES, content, counted_chunk, is_referenced};
pub(super) use shared::Shared;
pub(super) use shares::{HISTORY_QUOTA_MULTIPLE, OwnerSettings, Transferred};
pub use shares::{HistoryLimit, OwnerCopy, PolicyChange, ShareRow};
pub(super) use transaction::{Allowance, ReplayContext, RequestContext, Results, Transaction, reserved_amount};
pub(super) use usage::note_use;
pub use usage::{StoredUsage, add_usage, file_count, home_usage};
pub use users::{StoredUser, user};
pub(super) use users::{keep_recovery_keys, removed_keys_key, user_key};

use super::kv::Kv;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::message::{Cursor, Quota};
use proto::{Ino, Name, NamespaceId};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads rows, and adds every write to the state hash.
pub struct Rows<'a> {
    kv: &'a mut dyn Kv,
    digest: blake3::Hasher,
}

impl Rows<'_> {
    /// The underlying store, for reading only: a write through it would bypass the state hash.
    pub fn kv(&mut self) -> &mut dyn Kv {
        self.kv
    }

    pub fn get<T: DeserializeOwned>(&mut self, key: &[u8]) -> Option<T> {
        self.kv.get(key).map(|bytes| decode(&bytes))
    }

    pub fn put<T: Serialize>(&mut self, key: &[u8], row: &T) {
        self.put_bytes(key, &encode(row));
    }

    pub fn put_bytes(&mut self, key: &[u8], value: &[u8]) {
        self.digest.update(&[1]);
        self.digest.update(&(key.len() as u32).to_le_bytes());
        self.digest.update(key);
        self.digest.update(&(value.len() as u32).to_le_bytes());
        self.digest.update(value);
        self.kv.put(key, value);
    }

    pub fn get_bytes(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        self.kv.get(key)
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.digest.update(&[2]);
        self.digest.update(&(key.len() as u32).to_le_bytes());
        self.digest.update(key);
        self.kv.delete(key);
    }

    /// Leaves the state hash alone if there is no such row, as in the logs of versions that never wrote it.
    pub fn delete_if_present(&mut self, key: &[u8]) {
        if self.kv.get(key).is_some() {
            self.delete(key);
        }
    }

    pub fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.kv.scan(from, to, visit);
    }

    /// Up to `limit` rows whose keys start with `prefix`, in order.
    pub fn list<T: DeserializeOwned>(&mut self, prefix: &[u8], limit: usize) -> Vec<(Vec<u8>, T)> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.kv.scan(prefix, &prefix_end(prefix), &mut |key, value| {
                rows.push((key.to_vec(), decode(value)));
                rows.len() < limit
            });
        }
        rows
    }

    pub fn dirent(&mut self, dir: Ino, name: &Name) -> Option<DirentRow> {
        self.get(&dirent_key(dir, &Cursor::of(name)))
    }

    /// The inode that a directory entry names.
    pub fn inode_of(&mut self, dirent: &DirentRow) -> InodeRow {
        self.get(&inode_key(dirent.ino)).expect("a directory entry names an inode that exists")
    }

    pub fn content(&mut self, name: &ChunkName) -> Option<Bytes> {
        content(self.kv, name)
    }

    /// Whether the inode exists at all.
    pub fn exists(&mut self, ino: Ino) -> bool {
        self.get_bytes(&inode_key(ino)).is_some()
    }

    /// Up to `limit` extents that overlap `from..to`, and the offset up to which that list is complete.
    pub fn extents_in(&mut self, content: Ino, from: u64, to: u64, limit: usize) -> (Vec<ExtentRow>, u64) {
        let mut extents: Vec<ExtentRow> = Vec::new();
        let (start, stop) = (extent_key(content, from.saturating_add(1)), prefix_end(&extent_key(content, u64::MAX)));
        self.scan(&start, &stop, &mut |_, value| {
            let extent: ExtentRow = decode(value);
            let inside = extent.offset < to;
            if inside {
                extents.push(extent);
            }
            inside && extents.len() < limit
        });
        let is_all = extents.len() < limit;
        let reached = extents.last().filter(|_| !is_all).map_or(to, |last| last.end().min(to));
        (extents, reached)
    }

    /// How many bytes of `from..to` have an extent.
    pub fn covered(&mut self, content: Ino, from: u64, to: u64) -> u64 {
        let mut covered = 0;
        let (start, stop) = (extent_key(content, from.saturating_add(1)), prefix_end(&extent_key(content, u64::MAX)));
        self.scan(&start, &stop, &mut |_, value| {
            let extent: ExtentRow = decode(value);
            let (start, end) = (extent.offset.max(from), extent.end().min(to));
            covered += end.saturating_sub(start);
            extent.offset < to
        });
        covered
    }

    pub fn quota(&mut self, namespace: NamespaceId) -> Quota {
        self.get::<NamespaceRow>(&namespace_key(namespace)).map_or(Quota::default(), |row| row.quota)
    }
}
