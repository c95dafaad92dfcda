//! Owns access to a partition's rows, their formats, and the [`Turn`] in which one frame changes them.
//!
//! Every write through [`Rows`] feeds the state hash, so replicas that diverge show it.

mod dated_epochs;
mod schema;
mod shared;
pub(super) mod shares;
mod trial;
mod turn;
mod users;

pub(crate) use dated_epochs::dated_epoch;
pub(super) use dated_epochs::{Jump, is_dated};
pub(crate) use schema::is_content_row;
pub(super) use schema::{
    AuthorId, Begin, DirentRow, EPOCH_SKIPS, ExtentRow, InodeRow, Key, NamespaceRow, Timeline, ValueRow, Writer, after,
    bytes_total, chunk_key, covering, decode, dirent_key, encode, extent_key, freed_key, freed_prefix, inode_key,
    link_key, namespace_key, next_position, table, timeline_key, try_decode, xattr_key,
};
pub use schema::{STATE_CONTENT_BYTES, content, counted_chunk, is_referenced};
pub(super) use shared::Shared;
pub(crate) use shares::{HistoryLimit, Mirror, PolicyChange, ShareRow};
pub(super) use shares::{OwnerSettings, QUOTAS, Transferred};
pub(super) use turn::{Again, RequestContext, Room, Turn, claimed};
pub use users::{StoredUser, user};
pub(super) use users::{keep_recovery_keys, removed_keys_key, user_key};

use super::effect::Effect;
use super::features::Feature;
use super::history;
use super::kv::Kv;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::message::{Cursor, Each, FileKind, Quota, Refusal};
use proto::planted::{Bug, planted};
use proto::{Ino, Name, NamespaceId};
use schema::content_key;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads rows, and adds every write to the state hash.
pub struct Rows<'a> {
    kv: &'a mut dyn Kv,
    digest: blake3::Hasher,
}

impl Rows<'_> {
    /// For reading only: writes must feed the hash.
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

    pub fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.kv.scan(from, to, visit);
    }

    /// Up to `limit` rows whose keys start with `prefix`, in order.
    pub fn list<T: DeserializeOwned>(&mut self, prefix: &[u8], limit: usize) -> Vec<(Vec<u8>, T)> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.kv.scan(prefix, &after(prefix), &mut |key, value| {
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
    pub fn named(&mut self, dirent: &DirentRow) -> InodeRow {
        self.get(&inode_key(dirent.ino)).expect("a directory entry names an inode that exists")
    }

    pub fn content(&mut self, name: &ChunkName) -> Option<Bytes> {
        content(self.kv, name)
    }

    /// Whether the inode exists at all.
    pub fn exists(&mut self, ino: Ino) -> bool {
        self.get_bytes(&inode_key(ino)).is_some()
    }

    /// The extents that overlap `from..to`, and where what they tell ends if there are more than `most`.
    pub fn extents_in(&mut self, content: Ino, from: u64, to: u64, most: usize) -> (Vec<ExtentRow>, u64) {
        let mut extents: Vec<ExtentRow> = Vec::new();
        let (start, stop) = (extent_key(content, from.saturating_add(1)), after(&extent_key(content, u64::MAX)));
        self.scan(&start, &stop, &mut |_, value| {
            let extent: ExtentRow = decode(value);
            let inside = extent.offset < to;
            if inside {
                extents.push(extent);
            }
            inside && extents.len() < most
        });
        let is_all = extents.len() < most;
        let reached = extents.last().filter(|_| !is_all).map_or(to, |last| last.end().min(to));
        (extents, reached)
    }

    /// How many bytes of `from..to` have an extent.
    pub fn covered(&mut self, content: Ino, from: u64, to: u64) -> u64 {
        let mut covered = 0;
        let (start, stop) = (extent_key(content, from.saturating_add(1)), after(&extent_key(content, u64::MAX)));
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

impl Turn<'_> {
    /// Puts an inode's new state in place of `old`, which history keeps if content
    /// or rights have changed. From version 2 it keeps every state that a mark sees.
    pub fn save(&mut self, old: &InodeRow, mut new: InodeRow) {
        if old.attr.version != new.attr.version {
            new.writer = history::next_writer(&self.ctx, old, &new);
        }
        let (a, b) = (&old.attr, &new.attr);
        let differs = (a.size, a.mode, a.uid, a.gid) != (b.size, b.mode, b.uid, b.gid)
            || a.rights != b.rights
            || (a.kind == FileKind::File && a.version != b.version);
        let key = inode_key(b.ino);
        if (differs || self.ctx.has(Feature::Marks)) && history::remember(self, &key, &old.state_begin(), old) {
            new.touched = Some(self.ctx.at);
        }
        if differs {
            (new.begin, new.touched) = (self.ctx.begin(), None);
            // What others have done still stands where something is only appended: it stays theirs.
            if self.ctx.again.as_ref().is_some_and(|again| again.is_others(&old.begin)) {
                new.begin.by = old.begin.by;
            }
        }
        self.rows.put(&key, &new);
    }

    /// The number of a new inode: the one that its maker gives it, or a fresh one.
    pub fn new_ino(&mut self, given: Option<Ino>) -> Result<Ino, Refusal> {
        let row = self.counted()?;
        let ino = match given {
            // Numbers are handed out once, so whose this is need not be known.
            Some(ino) if ino.namespace() != self.ctx.namespace || ino.counter() >= row.next => {
                return Err(Refusal::Invalid);
            }
            Some(ino) if self.rows.exists(ino) || self.is_orphaned(ino) => return Err(Refusal::Exists),
            Some(ino) => ino,
            None => self.next_session_ino()?,
        };
        self.ledger.inodes_used += 1;
        Ok(ino)
    }

    /// The first of so many fresh inode numbers.
    pub fn next_inos(&mut self, count: u32) -> Result<Ino, Refusal> {
        let mut row = self.counted()?;
        let ino = Ino::new(self.ctx.namespace, row.next);
        row.next = row.next.saturating_add(u64::from(count));
        if row.next >> Ino::COUNTER_BITS != 0 {
            return Err(Refusal::NoSpace);
        }
        self.rows.put(&namespace_key(self.ctx.namespace), &row);
        Ok(ino)
    }

    /// The namespace's row, whose counter knows of this epoch.
    fn counted(&mut self) -> Result<NamespaceRow, Refusal> {
        let key = namespace_key(self.ctx.namespace);
        let mut row: NamespaceRow = self.rows.get(&key).ok_or(Refusal::Stale)?;
        if row.counted != self.ctx.at.epoch && !planted(Bug::EpochReusesNumbers) {
            row.next = row.next.saturating_add(self.inodes_skipped_since(row.counted, row.next));
            row.counted = self.ctx.at.epoch;
            self.rows.put(&key, &row);
        }
        Ok(row)
    }

    /// Moves an inode without names, and all that belongs to it, to history.
    pub fn free(&mut self, ino: Ino) {
        let Some(row) = self.rows.get::<InodeRow>(&inode_key(ino)) else { return };
        self.ctx.namespace = ino.namespace();
        self.end_content(&row);
        let key = link_key(ino);
        if let Some(link) = self.rows.get::<ValueRow>(&key) {
            history::retire(self, &key, &link.begin, &link);
        }
        for (key, value) in self.rows.list::<ValueRow>(&xattr_key(ino, b""), usize::MAX) {
            history::retire(self, &key, &value.begin, &value);
        }
        history::retire(self, &inode_key(ino), &row.state_begin(), &row);
        self.ledger.inodes_used -= 1;
        self.ledger.ended += 1;
    }

    /// Brings the namespace's counts and its chunks' references up to date. To be
    /// called once per namespace touched.
    pub fn settle(&mut self) {
        self.free_some_orphans();
        history::bound_history(self);
        let references = std::mem::take(&mut self.ledger.references);
        references.iter().for_each(|(chunk, change)| history::charge_content(self, chunk, *change));
        if (self.ledger.bytes_used, self.ledger.inodes_used, self.ledger.history_bytes) != (0, 0, 0) {
            let key = namespace_key(self.ctx.namespace);
            if let Some(mut row) = self.rows.get::<NamespaceRow>(&key) {
                row.bytes_used = row.bytes_used.saturating_add_signed(self.ledger.bytes_used);
                row.inodes_used = row.inodes_used.saturating_add_signed(self.ledger.inodes_used);
                row.history_bytes = row.history_bytes.saturating_add_signed(self.ledger.history_bytes);
                self.rows.put(&key, &row);
            }
            self.charge_owner(Each { bytes: self.ledger.bytes_used, inodes: self.ledger.inodes_used });
            (self.ledger.bytes_used, self.ledger.inodes_used, self.ledger.history_bytes) = (0, 0, 0);
        }
        for (name, by) in references {
            if by == 0 {
                continue;
            }
            let key = chunk_key(self.ctx.namespace, &name.to_bytes());
            let count = self.rows.get::<u64>(&key).unwrap_or(0).saturating_add_signed(by);
            if count > 0 {
                self.rows.put(&key, &count);
                continue;
            }
            self.rows.delete(&key);
            self.results.freed.push(name);
            let content = content_key(&name.to_bytes());
            if self.rows.get_bytes(&content).is_some() {
                self.rows.delete(&content);
            } else {
                self.results.effects.push(Effect::Unreferenced { name });
            }
        }
    }
}
