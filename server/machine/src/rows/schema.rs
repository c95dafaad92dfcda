//! The tables, and the keys and values that several components read.
//!
//! A key is a table's byte and big-endian fields, so that ranges are scans. A value is a version byte and MessagePack.

use crate::kv::{Kv, ROW_CAPACITY_BYTES};
use crate::limits::limits;
use bytes::Bytes;
use proto::chunk::{ChunkName, SealedValue, WrappedKey};
use proto::message::{Attr, Cursor, Mark, MarkId, PerResource, Quota, Resource};
use proto::{Epoch, Ino, LogTime, NamespaceId, Position, SessionId, Time};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};

/// The first key byte of each table. These bytes are stored, so their meaning never changes.
pub mod table {
    /// The inode numbers that each live session's creates use.
    pub const INODE_RANGES: u8 = b'A';
    pub const CONTENT: u8 = b'B';
    pub const CHUNK: u8 = b'C';
    pub const DIRENT: u8 = b'D';
    pub const EXTENT: u8 = b'E';
    /// Markers that keep freed chunks from being referenced again.
    pub const FREED: u8 = b'F';
    /// The users of unfinished imports.
    pub const STAGED: u8 = b'G';
    pub const HISTORY: u8 = b'H';
    pub const INODE: u8 = b'I';
    pub const LINK: u8 = b'L';
    pub const META: u8 = b'M';
    pub const NAMESPACE: u8 = b'N';
    pub const OUTBOX: u8 = b'O';
    pub const ORPHANED: u8 = b'Q';
    pub const SERVER_RUN: u8 = b'R';
    pub const ENDED: u8 = b'S';
    pub const ENDED_BY_TIME: u8 = b'T';
    pub const USER: u8 = b'U';
    pub const USER_ENDED: u8 = b'V';
    /// The index of history rows, by the time of their end.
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
    /// The references from history to each chunk.
    pub const RETAINED: u8 = b'k';
    pub const TOMBSTONE: u8 = b't';
    // From machine version 4.
    pub const PARTIAL: u8 = b'p';
    pub const WRITER: u8 = b'w';
    pub const DELETED_BY_RESTORE: u8 = b'x';
    pub const TRANSFER: u8 = b'u';
    pub const DEVICE_ACTIONS: u8 = b'd';
    // From machine version 5.
    pub const IDENTITY: u8 = b'i';
}

/// The format version that starts each stored value.
const ROW_VERSION: u8 = 1;

/// An encrypted inline chunk up to this size is stored in a row. Larger chunks go to pack files.
pub const STATE_CONTENT_BYTES: usize = 4096 + 64;

/// The initial capacity of a key's buffer. A longer key costs a reallocation.
const KEY_CAPACITY_BYTES: usize = 80;

/// A new epoch skips inode numbers, because its state may lack the newest inodes, which mounts may still have open.
pub const INODES_SKIPPED_PER_EPOCH: u64 = 1 << 24;

/// A key under construction.
#[derive(Clone)]
pub struct Key(Vec<u8>);

/// The position, time and session of the change that wrote a version of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    pub at: Position,
    pub time: LogTime,
    pub by: SessionId,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct InodeRow {
    pub attr: Attr,
    /// The number of entries of a directory, so that testing for emptiness needs no scan.
    pub entries: u64,
    /// The total size of the names and encrypted values of all extended attributes.
    pub xattr_bytes: u64,
    pub begin: Begin,
    /// The content id that keys the file's extents, if it differs from the inode number.
    #[serde(default)]
    pub content: Option<Ino>,
    /// The position of the last change of only times, links or parent that history recorded. Such changes leave `begin`
    /// alone, so that they do not conflict with a replay.
    #[serde(default)]
    pub touched: Option<Position>,
    #[serde(default)]
    pub writer: Option<Writer>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DirentRow {
    pub ino: Ino,
    pub begin: Begin,
    #[serde(default)]
    pub named_by: Option<AuthorId>,
    /// The author of the deletion; only in history. A rename sets none, because someone else may delete the file
    /// afterwards.
    #[serde(default)]
    pub deleted_by: Option<AuthorId>,
}

/// Maps a range of a file to a part of a chunk. Its key holds the end offset of the range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentRow {
    pub offset: u64,
    pub len: u32,
    pub chunk: ChunkName,
    pub chunk_from: u32,
    pub key: WrappedKey,
    pub begin: Begin,
}

/// A symlink's target, or an extended attribute's value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRow {
    pub value: SealedValue,
    pub begin: Begin,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRow {
    /// The next inode's counter.
    pub next: u64,
    /// The epoch in which `next` was last advanced.
    pub counter_epoch: Epoch,
    pub bytes_used: u64,
    pub inodes_used: u64,
    /// The size of the namespace's history, which `bytes_used` does not include.
    #[serde(default)]
    pub history_bytes: u64,
    /// The namespace's capacity if it has no quota.
    #[serde(default = "bytes_total")]
    pub bytes_total: u64,
    pub quota: Quota,
    /// The position in partition 0 that set the quota. `limited_since` is the position in this partition at which each
    /// resource last went from unlimited to limited.
    pub quota_decision: Option<Position>,
    pub limited_since: PerResource<Position>,
    /// The number of separate content ids allocated. They count down from the highest inode number.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub contents: u64,
}

/// Identifies a pair of user and device within one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AuthorId(pub u64);

/// The author of an inode's current content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub author: AuthorId,
    /// See `VersionAuthors::others_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub others_at: Option<Position>,
}

/// The state of one namespace's history.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The position of the first mark ever. Earlier history is from machine version 1.
    pub start: Option<Position>,
    /// Marks before this position have expired, except for snapshots.
    pub horizon: Position,
    /// Marks after `dropped`, up to `newest`, have rows unless they were thinned.
    pub dropped: MarkId,
    pub newest: MarkId,
    pub newest_at: Position,
    pub retention_ms: Option<u64>,
    /// The part of the namespace's history bytes that is listed in [`table::PINNED`].
    pub pinned_bytes: u64,
    pub last_change_ms: i64,
    /// Since the newest mark: whether the tree has changed, and whether by anything but removals.
    pub has_changes: bool,
    pub has_additions: bool,
    /// Marks set in the minute of the last change, by kind of loss.
    pub spent: [u8; 3],
    /// Whether the namespace has a change feed. It is here because every change reads this row anyway.
    #[serde(default)]
    pub has_feed: bool,
}

impl Key {
    pub fn new(table: u8) -> Key {
        Key(Vec::with_capacity(KEY_CAPACITY_BYTES)).bytes(&[table])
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

    /// The start of this exact version of the row. All later marks see it unchanged.
    pub fn state_begin(&self) -> Begin {
        Begin { at: self.touched.unwrap_or(self.begin.at), ..self.begin }
    }

    /// The content id that keys the file's extents.
    pub fn content(&self) -> Ino {
        self.content.unwrap_or(self.attr.ino)
    }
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

impl ExtentRow {
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

impl NamespaceRow {
    pub fn used(&self, of: Resource) -> u64 {
        match of {
            Resource::Bytes => self.bytes_used,
            Resource::Inodes => self.inodes_used,
        }
    }

    /// The most bytes of content that the namespace may hold.
    pub fn capacity_bytes(&self) -> u64 {
        self.quota.bytes.unwrap_or(self.bytes_total)
    }
}

impl Timeline {
    pub fn has_marks(&self) -> bool {
        self.start.is_some() && self.newest_at >= self.horizon
    }

    pub fn add_mark(&mut self, at: Position, now_ms: i64) -> Mark {
        self.start.get_or_insert(at);
        (self.newest, self.newest_at) = (MarkId(self.newest.0 + 1), at);
        (self.has_changes, self.has_additions) = (false, false);
        Mark::new(self.newest, at, Time::from_millis(self.last_change_ms), Time::from_millis(now_ms))
    }
}

pub fn inode_key(ino: Ino) -> Vec<u8> {
    Key::new(table::INODE).u64(ino.0).done()
}

pub fn dirent_key(dir: Ino, cursor: &Cursor) -> Vec<u8> {
    Key::new(table::DIRENT).u64(dir.0).u64(cursor.hash).bytes(cursor.name.as_bytes()).done()
}

/// Extents are keyed by their end offset, so one forward seek finds the extent that covers an offset, whatever its
/// length.
pub fn extent_key(ino: Ino, end: u64) -> Vec<u8> {
    Key::new(table::EXTENT).u64(ino.0).u64(end).done()
}

pub fn xattr_key(ino: Ino, name: &[u8]) -> Vec<u8> {
    Key::new(table::XATTR).u64(ino.0).bytes(name).done()
}

pub fn link_key(ino: Ino) -> Vec<u8> {
    Key::new(table::LINK).u64(ino.0).done()
}

pub fn namespace_key(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::NAMESPACE).u32(namespace.0).done()
}

pub fn chunk_key(namespace: NamespaceId, name: &[u8]) -> Vec<u8> {
    Key::new(table::CHUNK).u32(namespace.0).bytes(name).done()
}

/// The chunk that a reference count's key names; `None` for other keys.
pub fn counted_chunk(key: &[u8]) -> Option<ChunkName> {
    let (_, name) = key.strip_prefix(&[table::CHUNK])?.split_first_chunk::<4>()?;
    ChunkName::from_bytes(name.try_into().ok()?).ok()
}

/// Whether the row holds the content of a chunk that is too small for a pack file.
pub fn is_content_row(key: &[u8]) -> bool {
    key.first() == Some(&table::CONTENT)
}

pub fn content_key(name: &[u8]) -> Vec<u8> {
    Key::new(table::CONTENT).bytes(name).done()
}

/// The first key after all keys that start with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// Encodes a row's value for storage.
pub fn encode<T: Serialize>(row: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(ROW_CAPACITY_BYTES);
    out.push(ROW_VERSION);
    rmp_serde::encode::write(&mut out, row).expect("a row has an encoding");
    out
}

/// Decodes a row's value. Panics on failure: only the machine writes rows, so the store is damaged and the server must
/// stop.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> T {
    try_decode(bytes).expect("a stored row reads back as it was written")
}

/// Decodes a value that may be damaged. The error describes the damage.
pub fn try_decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match bytes.split_first() {
        Some((&ROW_VERSION, row)) => proto::msgpack::decode(row).map_err(|e| e.to_string()),
        Some((version, _)) => Err(format!("it has the unknown version {version}")),
        None => Err("it is empty".into()),
    }
}

/// The encrypted content of a chunk that is stored in a row; `None` if it is in a pack file or has been freed.
pub fn content(kv: &mut dyn Kv, name: &ChunkName) -> Option<Bytes> {
    kv.get(&content_key(&name.to_bytes())).map(Bytes::from)
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

pub fn bytes_total() -> u64 {
    limits().bytes_total
}

pub fn timeline_key(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::TIMELINE).u32(namespace.0).done()
}

pub fn next_position(at: Position) -> Position {
    Position { index: at.index.saturating_add(1), ..at }
}

pub fn freed_prefix(session: SessionId) -> Vec<u8> {
    Key::new(table::FREED).bytes(&session.0).done()
}

pub fn freed_key(name: &ChunkName) -> Vec<u8> {
    Key::new(table::FREED).bytes(&name.session.0).bytes(&name.to_bytes()).done()
}

/// Whether a namespace refers to a chunk, history included.
pub fn is_referenced(kv: &mut dyn Kv, namespace: NamespaceId, name: &ChunkName) -> bool {
    kv.get(&chunk_key(namespace, &name.to_bytes())).is_some()
}
