//! The rows of a partition's state: their keys, their values, and one record's
//! turn at them.
//!
//! A key is a table's byte and big-endian fields, so that ranges are scans. A value
//! is a version byte and MessagePack. Every change goes through [`Turn::put`] and
//! [`Turn::delete`], which feed the state's hash, so replicas that differ show it.
//! A row that ends may move to [history](super::history).

mod trial;

use super::again::Again;
use super::authors::{AuthorId, Writer};
use super::effect::{Effect, Urgency};
use super::features::Feature;
use super::history::Timeline;
use super::kv::Kv;
use super::quota::Room;
use crate::limits::limits;
use bytes::Bytes;
use proto::chunk::{ChunkName, SealedValue, WrappedKey};
use proto::message::{Attr, Cursor, Each, FileKind, Promise, Quota, Refusal, Resource};
use proto::planted::{Bug, planted};
use proto::{Epoch, Ino, LogTime, Name, NamespaceId, Position, SessionId, Time};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;

/// The tables. The bytes are stored; they never change their meaning.
pub(super) mod table {
    /// The inode numbers that each live session's creates use.
    pub const INODE_RANGES: u8 = b'A';
    pub const CONTENT: u8 = b'B';
    pub const CHUNK: u8 = b'C';
    pub const DIRENT: u8 = b'D';
    pub const EXTENT: u8 = b'E';
    pub const FREED: u8 = b'F';
    pub const STAGED: u8 = b'G';
    pub const HISTORY: u8 = b'H';
    pub const INODE: u8 = b'I';
    pub const LINK: u8 = b'L';
    pub const META: u8 = b'M';
    pub const NAMESPACE: u8 = b'N';
    pub const OUTBOX: u8 = b'O';
    pub const ORPHANED: u8 = b'Q';
    pub const INCARNATION: u8 = b'R';
    pub const ENDED: u8 = b'S';
    pub const ENDED_BY_TIME: u8 = b'T';
    pub const USER: u8 = b'U';
    pub const USER_ENDED: u8 = b'V';
    pub const PAST: u8 = b'W';
    pub const XATTR: u8 = b'X';
    // From machine version 2.
    pub const TIMELINE: u8 = b'J';
    pub const MARK: u8 = b'K';
    pub const PINNED: u8 = b'P';
    pub const SNAPSHOT: u8 = b'Y';
    pub const CHANGE: u8 = b'c';
    pub const FEED: u8 = b'f';
    pub const NAME: u8 = b'n';
    pub const LAST_LOGIN: u8 = b'l';
    pub const REVOKED: u8 = b'r';
    pub const SHARES: u8 = b's';
    // From machine version 3.
    pub const AUTHOR: u8 = b'a';
    pub const HISTORY_STATE: u8 = b'h';
    pub const RETAINED: u8 = b'k';
    pub const TOMBSTONE: u8 = b't';
}

/// The version of how values are written.
const ROW_VERSION: u8 = 1;

/// Sealed content up to this many bytes stays in the state; more goes to the packs.
pub const STATE_CONTENT_BYTES: usize = 4096 + 64;

/// Room for a key and a value before they are written; larger ones cost a reallocation.
const KEY_GUESS_BYTES: usize = 80;
pub(super) const ROW_GUESS_BYTES: usize = 256;

/// A key under construction.
#[derive(Clone)]
pub(super) struct Key(Vec<u8>);

impl Key {
    pub fn new(table: u8) -> Key {
        Key(Vec::with_capacity(KEY_GUESS_BYTES)).bytes(&[table])
    }

    pub fn u32(mut self, n: u32) -> Key {
        self.0.extend_from_slice(&n.to_be_bytes());
        self
    }

    pub fn u64(mut self, n: u64) -> Key {
        self.0.extend_from_slice(&n.to_be_bytes());
        self
    }

    pub fn position(self, at: Position) -> Key {
        self.u32(at.epoch.0).u64(at.offset).u32(at.index)
    }
    pub fn bytes(mut self, bytes: &[u8]) -> Key {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn done(self) -> Vec<u8> {
        self.0
    }
}

pub(super) fn inode_key(ino: Ino) -> Vec<u8> {
    Key::new(table::INODE).u64(ino.0).done()
}

pub(super) fn dirent_key(dir: Ino, cursor: &Cursor) -> Vec<u8> {
    Key::new(table::DIRENT).u64(dir.0).u64(cursor.hash).bytes(cursor.name.as_bytes()).done()
}

/// Extents are keyed by their end: the first one that reaches beyond a place is
/// then the first row after it, however long extents are.
pub(super) fn extent_key(ino: Ino, end: u64) -> Vec<u8> {
    Key::new(table::EXTENT).u64(ino.0).u64(end).done()
}

pub(super) fn xattr_key(ino: Ino, name: &[u8]) -> Vec<u8> {
    Key::new(table::XATTR).u64(ino.0).bytes(name).done()
}

pub(super) fn link_key(ino: Ino) -> Vec<u8> {
    Key::new(table::LINK).u64(ino.0).done()
}

pub(super) fn namespace_key(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::NAMESPACE).u32(namespace.0).done()
}

pub(super) fn chunk_key(namespace: NamespaceId, name: &[u8]) -> Vec<u8> {
    Key::new(table::CHUNK).u32(namespace.0).bytes(name).done()
}

/// The chunk whose references a row counts, if it does.
pub fn counted_chunk(key: &[u8]) -> Option<ChunkName> {
    let (_, name) = key.strip_prefix(&[table::CHUNK])?.split_first_chunk::<4>()?;
    ChunkName::from_bytes(name.try_into().ok()?).ok()
}

/// Whether the row holds a counted chunk that is too small for the packs.
pub(crate) fn is_content_row(key: &[u8]) -> bool {
    key.first() == Some(&table::CONTENT)
}

fn content_key(name: &[u8]) -> Vec<u8> {
    Key::new(table::CONTENT).bytes(name).done()
}

/// The first key after all keys that start with `prefix`.
pub(super) fn after(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// A value as it is stored.
pub(super) fn encode<T: Serialize>(row: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(ROW_GUESS_BYTES);
    out.push(ROW_VERSION);
    rmp_serde::encode::write(&mut out, row).expect("a row has an encoding");
    out
}

/// A value read back. Rows come from this machine only, so one that does not
/// decode means that the store is damaged, and the server must not go on.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> T {
    try_decode(bytes).expect("a stored row reads back as it was written")
}

/// The same of a row that may be damaged; says what is wrong with it.
pub(super) fn try_decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match bytes.split_first() {
        Some((&ROW_VERSION, row)) => rmp_serde::from_slice(row).map_err(|e| e.to_string()),
        Some((version, _)) => Err(format!("it has the unknown version {version}")),
        None => Err("it is empty".into()),
    }
}

/// Sealed content that the state itself holds; `None` if it is in the packs, or gone.
pub fn content(kv: &mut dyn Kv, name: &ChunkName) -> Option<Bytes> {
    kv.get(&content_key(&name.to_bytes())).map(Bytes::from)
}

/// What began a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Begin {
    pub at: Position,
    pub time: LogTime,
    pub by: SessionId,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct InodeRow {
    pub attr: Attr,
    /// Names in a directory: whether it is empty costs nothing to know.
    pub entries: u64,
    /// Names and sealed values of all extended attributes together.
    pub xattr_bytes: u64,
    pub begin: Begin,
    /// The number under which its extents stand, if not its own.
    #[serde(default)]
    pub content: Option<Ino>,
    /// Where history last kept this row for a change of times, links or parent. Replay needs `begin` to ignore those.
    #[serde(default)]
    pub touched: Option<Position>,
    #[serde(default)]
    pub writer: Option<Writer>,
}

/// Omits absent trailing fields, so that version-1 rows keep their bytes.
impl Serialize for InodeRow {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let InodeRow { attr, entries, xattr_bytes, begin, content, touched, writer } = self;
        match (content, touched) {
            _ if writer.is_some() => (attr, entries, xattr_bytes, begin, content, touched, writer).serialize(out),
            (None, None) => (attr, entries, xattr_bytes, begin).serialize(out),
            (_, None) => (attr, entries, xattr_bytes, begin, content).serialize(out),
            _ => (attr, entries, xattr_bytes, begin, content, touched).serialize(out),
        }
    }
}

impl InodeRow {
    pub fn new(attr: Attr, begin: Begin, writer: Option<Writer>) -> InodeRow {
        InodeRow { attr, entries: 0, xattr_bytes: 0, begin, content: None, touched: None, writer }
    }

    /// Marks after this see the row as it is.
    pub fn state_begin(&self) -> Begin {
        Begin { at: self.touched.unwrap_or(self.begin.at), ..self.begin }
    }

    /// The number under which its extents stand.
    pub fn content(&self) -> Ino {
        self.content.unwrap_or(self.attr.ino)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct DirentRow {
    pub ino: Ino,
    pub begin: Begin,
    #[serde(default)]
    pub named_by: Option<AuthorId>,
    /// Only in history, and not for a rename: someone else may have deleted the file afterwards.
    #[serde(default)]
    pub deleted_by: Option<AuthorId>,
}

/// Omits absent trailing fields, so that rows before version 3 keep their bytes.
impl Serialize for DirentRow {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let DirentRow { ino, begin, named_by, deleted_by } = self;
        match (named_by, deleted_by) {
            (None, None) => (ino, begin).serialize(out),
            (_, None) => (ino, begin, named_by).serialize(out),
            _ => (ino, begin, named_by, deleted_by).serialize(out),
        }
    }
}

/// Stored under the extent's end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExtentRow {
    pub offset: u64,
    pub len: u32,
    pub chunk: ChunkName,
    pub chunk_from: u32,
    pub key: WrappedKey,
    pub begin: Begin,
}

impl ExtentRow {
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

/// A symlink's target, or an extended attribute's value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ValueRow {
    pub value: SealedValue,
    pub begin: Begin,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NamespaceRow {
    /// The next inode's counter.
    pub next: u64,
    /// The epoch in which it was last counted.
    pub counted: Epoch,
    pub bytes_used: u64,
    pub inodes_used: u64,
    /// What its history takes; not part of what is used.
    #[serde(default)]
    pub history_bytes: u64,
    /// What it may hold where no quota is set.
    #[serde(default = "bytes_total")]
    pub bytes_total: u64,
    pub quota: Quota,
    /// The place in partition 0 that set the quota, and where the last one landed that found no limit.
    pub quota_decision: Option<Position>,
    pub limited_since: Each<Position>,
    /// Numbers given to content that has another one than its inode: the highest ones, downwards.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub contents: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl NamespaceRow {
    pub fn used(&self, of: Resource) -> u64 {
        match of {
            Resource::Bytes => self.bytes_used,
            Resource::Inodes => self.inodes_used,
        }
    }

    /// Bytes of content that it may hold.
    pub fn may_hold(&self) -> u64 {
        self.quota.bytes.unwrap_or(self.bytes_total)
    }
}

/// An epoch can begin from a state that lacks what was applied last before: so many
/// counters are left out, since a mount may have the inodes open that were given them.
pub(super) const EPOCH_SKIPS: u64 = 1 << 24;

pub(super) fn bytes_total() -> u64 {
    limits().bytes_total
}

/// What covers an inode's attributes.
pub(super) fn covering(attr: &Attr) -> Promise {
    match (attr.kind, attr.parent) {
        (FileKind::Dir, _) => Promise::Dir(attr.ino),
        (_, Some(parent)) => Promise::Dir(parent),
        (_, None) => Promise::Inode(attr.ino),
    }
}

/// One record's turn at the state: who asks, when, and what came of it so far.
pub(super) struct Turn<'a> {
    kv: &'a mut dyn Kv,
    digest: blake3::Hasher,
    /// The machine version in force.
    pub version: u32,
    /// The record's append time, if the broker stamps records.
    pub append_ms: Option<i64>,
    pub cached_timeline: Option<(NamespaceId, Timeline)>,
    pub at: Position,
    pub now: LogTime,
    /// Civil time of the request.
    pub time: Time,
    pub by: SessionId,
    pub author: Option<AuthorId>,
    pub namespace: NamespaceId,
    /// The session and those it replaced: whose chunks it may quote.
    pub lineage: Vec<SessionId>,
    pub payload: Bytes,
    /// Where the request itself stands in the log: what came in it is named by that.
    pub stands: Position,
    /// What the outcome depends on.
    pub reads: Vec<Promise>,
    /// What is no longer as it was.
    pub changes: Vec<Promise>,
    /// What the outcome promises, if the session may have promises.
    pub grants: Vec<Promise>,
    /// What the session has made by its own word, and works with already.
    pub made: Vec<Promise>,
    pub urgency: Urgency,
    /// Files that the session may have open from now on.
    pub opened: Vec<Ino>,
    /// What was read, by what covers its attributes.
    pub accesses: Vec<(Promise, Ino, Time)>,
    /// Inodes that have lost their last name.
    pub nameless: Vec<Ino>,
    pub effects: Vec<Effect>,
    /// Chunks that nothing refers to any more.
    pub freed: Vec<ChunkName>,
    /// The uploads that are quoted stand before this offset of the partition's chunks.
    pub quoted_before: u64,
    /// Extents are still to be taken out of files that have ended.
    pub has_orphans: bool,
    /// Extents and inodes that have been taken out in this turn.
    pub ended: usize,
    /// What it may add.
    pub room: Room,
    /// If it is entered again: what it is judged by.
    pub again: Option<Again>,
    /// Rows that went to history so far, and those that have been made room for.
    pub(super) remembered: usize,
    pub(super) bounded: usize,
    references: BTreeMap<ChunkName, i64>,
    bytes_used: i64,
    inodes_used: i64,
    pub(super) history_bytes: i64,
}

impl<'a> Turn<'a> {
    pub fn new(kv: &'a mut dyn Kv, before: &[u8; 32], at: Position, now: LogTime) -> Turn<'a> {
        let mut digest = blake3::Hasher::new();
        digest.update(before);
        digest.update(&encode(&at));
        Turn {
            kv,
            digest,
            version: 1,
            append_ms: None,
            cached_timeline: None,
            at,
            now,
            time: Time::default(),
            by: SessionId::default(),
            author: None,
            namespace: NamespaceId::default(),
            lineage: Vec::new(),
            payload: Bytes::new(),
            stands: at,
            reads: Vec::new(),
            changes: Vec::new(),
            grants: Vec::new(),
            made: Vec::new(),
            urgency: Urgency::Awaited,
            opened: Vec::new(),
            accesses: Vec::new(),
            nameless: Vec::new(),
            effects: Vec::new(),
            freed: Vec::new(),
            quoted_before: 0,
            has_orphans: false,
            ended: 0,
            room: Room::default(),
            again: None,
            remembered: 0,
            bounded: 0,
            references: BTreeMap::new(),
            bytes_used: 0,
            inodes_used: 0,
            history_bytes: 0,
        }
    }

    pub fn has(&self, feature: Feature) -> bool {
        feature.is_in(self.version)
    }

    /// Forgets what an earlier request of the turn has touched.
    pub fn touch_nothing(&mut self) {
        self.reads.clear();
        self.changes.clear();
        self.grants.clear();
        self.made.clear();
        self.opened.clear();
        self.accesses.clear();
        self.nameless.clear();
    }

    /// Whether the session works with this already, as it has made it by its own word.
    pub fn has_made(&self, thing: &Promise) -> bool {
        self.made.contains(thing) && !planted(Bug::MadeNotDelegated)
    }

    /// Ends the turn: the state's hash after it, and what the world is to do.
    pub fn finish(mut self) -> ([u8; 32], Vec<Effect>) {
        for effect in &self.effects {
            effect.digest(&mut self.digest);
        }
        (*self.digest.finalize().as_bytes(), self.effects)
    }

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
    pub fn rows<T: DeserializeOwned>(&mut self, prefix: &[u8], limit: usize) -> Vec<(Vec<u8>, T)> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.kv.scan(prefix, &after(prefix), &mut |key, value| {
                rows.push((key.to_vec(), decode(value)));
                rows.len() < limit
            });
        }
        rows
    }

    /// The mark of a row that begins here.
    pub fn begin(&self) -> Begin {
        Begin { at: self.at, time: self.now, by: self.by }
    }

    /// The mark of a row that began at an earlier position, by nobody's session.
    pub fn begin_of(&self, at: Position) -> Begin {
        Begin { at, time: LogTime(0), by: SessionId::default() }
    }

    /// The inode, if this session may have to do with it.
    pub fn inode(&mut self, ino: Ino) -> Result<InodeRow, Refusal> {
        if ino.namespace() != self.namespace {
            return Err(Refusal::NotPermitted);
        }
        self.get(&inode_key(ino)).ok_or(Refusal::Stale)
    }

    pub fn dir(&mut self, ino: Ino) -> Result<InodeRow, Refusal> {
        let row = self.inode(ino)?;
        if row.attr.kind != FileKind::Dir {
            return Err(Refusal::NotDirectory);
        }
        Ok(row)
    }

    pub fn dirent(&mut self, dir: Ino, name: &Name) -> Option<DirentRow> {
        self.get(&dirent_key(dir, &Cursor::of(name)))
    }

    /// The inode that a directory entry names.
    pub fn named(&mut self, dirent: &DirentRow) -> InodeRow {
        self.get(&inode_key(dirent.ino)).expect("a directory entry names an inode that exists")
    }

    /// Puts an inode's new state in place of `old`, which history keeps if content
    /// or rights have changed. From version 2 it keeps every state that a mark sees.
    pub fn save(&mut self, old: &InodeRow, mut new: InodeRow) {
        if old.attr.version != new.attr.version {
            new.writer = self.next_writer(old, &new);
        }
        let (a, b) = (&old.attr, &new.attr);
        let differs = (a.size, a.mode, a.uid, a.gid) != (b.size, b.mode, b.uid, b.gid)
            || a.rights != b.rights
            || (a.kind == FileKind::File && a.version != b.version);
        let key = inode_key(b.ino);
        if (differs || self.has(Feature::Marks)) && self.remember(&key, &old.state_begin(), old) {
            new.touched = Some(self.at);
        }
        if differs {
            (new.begin, new.touched) = (self.begin(), None);
            // What others have done still stands where something is only appended: it stays theirs.
            if self.again.as_ref().is_some_and(|again| again.is_others(&old.begin)) {
                new.begin.by = old.begin.by;
            }
        }
        self.put(&key, &new);
    }

    /// Notes that the outcome shows these attributes.
    pub fn reads_attr(&mut self, attr: &Attr) {
        self.reads.push(covering(attr));
        if attr.kind == FileKind::File {
            self.reads.push(Promise::Content(attr.ino));
        }
    }

    /// One more (or one less) extent or history row that refers to a chunk.
    pub fn refer(&mut self, chunk: &ChunkName, by: i64) {
        *self.references.entry(*chunk).or_default() += by;
    }

    /// Whether the namespace refers to this chunk, history included.
    pub fn is_referenced(&mut self, chunk: &ChunkName) -> bool {
        let key = chunk_key(self.namespace, &chunk.to_bytes());
        self.kv.get(&key).is_some()
    }

    /// Keeps sealed content: small in the state, larger in the packs.
    pub fn keep(&mut self, name: &ChunkName, content: Bytes) {
        if content.len() <= STATE_CONTENT_BYTES {
            self.put_bytes(&content_key(&name.to_bytes()), &content);
        } else {
            self.effects.push(Effect::Keep { name: *name, content });
        }
    }

    pub fn content(&mut self, name: &ChunkName) -> Option<Bytes> {
        content(self.kv, name)
    }

    pub fn uses_bytes(&mut self, by: i64) {
        self.bytes_used += by;
    }

    /// The number of a new inode: the one that its maker gives it, or a fresh one.
    pub fn new_ino(&mut self, given: Option<Ino>) -> Result<Ino, Refusal> {
        let row = self.counted()?;
        let ino = match given {
            // Numbers are handed out once, so whose this is need not be known.
            Some(ino) if ino.namespace() != self.namespace || ino.counter() >= row.next => {
                return Err(Refusal::Invalid);
            }
            Some(ino) if self.exists(ino) || self.is_orphaned(ino) => return Err(Refusal::Exists),
            Some(ino) => ino,
            None => self.next_session_ino()?,
        };
        self.inodes_used += 1;
        Ok(ino)
    }

    /// The first of so many fresh inode numbers.
    pub fn next_inos(&mut self, count: u32) -> Result<Ino, Refusal> {
        let mut row = self.counted()?;
        let ino = Ino::new(self.namespace, row.next);
        row.next = row.next.saturating_add(u64::from(count));
        if row.next >> Ino::COUNTER_BITS != 0 {
            return Err(Refusal::NoSpace);
        }
        self.put(&namespace_key(self.namespace), &row);
        Ok(ino)
    }

    /// The namespace's row, whose counter knows of this epoch.
    fn counted(&mut self) -> Result<NamespaceRow, Refusal> {
        let key = namespace_key(self.namespace);
        let mut row: NamespaceRow = self.get(&key).ok_or(Refusal::Stale)?;
        if row.counted != self.at.epoch && !planted(Bug::EpochReusesNumbers) {
            row.next = row.next.saturating_add(self.inodes_skipped_since(row.counted, row.next));
            row.counted = self.at.epoch;
            self.put(&key, &row);
        }
        Ok(row)
    }

    /// Moves an inode without names, and all that belongs to it, to history.
    pub fn free(&mut self, ino: Ino) {
        let Some(row) = self.get::<InodeRow>(&inode_key(ino)) else { return };
        self.namespace = ino.namespace();
        self.end_content(&row);
        let key = link_key(ino);
        if let Some(link) = self.get::<ValueRow>(&key) {
            self.retire(&key, &link.begin, &link);
        }
        for (key, value) in self.rows::<ValueRow>(&xattr_key(ino, b""), usize::MAX) {
            self.retire(&key, &value.begin, &value);
        }
        self.retire(&inode_key(ino), &row.state_begin(), &row);
        self.inodes_used -= 1;
        self.ended += 1;
    }

    /// Brings the namespace's counts and its chunks' references up to date. To be
    /// called once per namespace touched.
    pub fn settle(&mut self) {
        self.free_some_orphans();
        self.bound_history();
        let references = std::mem::take(&mut self.references);
        references.iter().for_each(|(chunk, change)| self.charge_content(chunk, *change));
        if (self.bytes_used, self.inodes_used, self.history_bytes) != (0, 0, 0) {
            let key = namespace_key(self.namespace);
            if let Some(mut row) = self.get::<NamespaceRow>(&key) {
                row.bytes_used = row.bytes_used.saturating_add_signed(self.bytes_used);
                row.inodes_used = row.inodes_used.saturating_add_signed(self.inodes_used);
                row.history_bytes = row.history_bytes.saturating_add_signed(self.history_bytes);
                self.put(&key, &row);
            }
            self.charge_owner(Each { bytes: self.bytes_used, inodes: self.inodes_used });
            (self.bytes_used, self.inodes_used, self.history_bytes) = (0, 0, 0);
        }
        for (name, by) in references {
            if by == 0 {
                continue;
            }
            let key = chunk_key(self.namespace, &name.to_bytes());
            let count = self.get::<u64>(&key).unwrap_or(0).saturating_add_signed(by);
            if count > 0 {
                self.put(&key, &count);
                continue;
            }
            self.delete(&key);
            self.freed.push(name);
            let content = content_key(&name.to_bytes());
            if self.kv.get(&content).is_some() {
                self.delete(&content);
            } else {
                self.effects.push(Effect::Unreferenced { name });
            }
        }
    }
}
