//! What sync knows about one path: its state on each side, and its base.

use super::{Decided, EntrySet, RelPath, Sketch, host};
use kfs_engines::job::mtime_of;
use kfs_engines::transfer::attributes::remote_mode;
use proto::message::{Attr, Expected, FileKind};
use proto::{Ino, NamespaceId, Position, Time};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::ops::{Index, IndexMut};
use std::os::unix::fs::MetadataExt;
use std::time::{SystemTime, UNIX_EPOCH};

/// Two ticks of the slowest kernel clock, and the resolution of filesystems without fractions of seconds.
pub const FINE_TICK_NANOS: u128 = 20_000_000;
const COARSE_TICK_NANOS: u128 = 2_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    Local,
    Remote,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sides<T> {
    pub local: T,
    pub remote: T,
}

/// A file, directory or symlink on one side. Attributes that are not synced have fixed values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub kind: FileKind,
    pub id: FileId,
    pub mode: u32,
    pub size: u64,
    pub mtime: Time,
    pub stamp: Stamp,
}

/// Survives renames. Local filesystems reuse inode numbers, so it includes the time of creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    pub ino: u64,
    pub birth_nanos: i64,
}

/// Identifies a node on one side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeKey {
    pub kind: FileKind,
    pub id: FileId,
}

/// Changes whenever the content does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stamp {
    None,
    /// In a base: the other side may have lost this content, so whatever this side has counts as new.
    Outdated,
    Ctime(Time),
    /// So recent that another write could get the same time. Only hashes can tell whether the content has changed.
    RecentCtime(Time),
    Version {
        version: Position,
        allocated: u64,
    },
}

pub type Hash = ByteArray<16>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// One for each chunk-sized block, or for a symlink's target.
    pub blocks: Vec<Hash>,
    /// Identifies the remote extents of a file that is large enough for deltas; sorted.
    pub extents: Vec<Hash>,
    /// Those of a list that git keeps. A scan adds them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entries: Option<EntrySet>,
    /// Stored after the encoded base, where earlier versions do not look. A scan adds a missing one.
    #[serde(skip)]
    pub sketch: Sketch,
    /// What a git index has staged; `blocks` may then describe only the remote file. It is stored like the sketch.
    #[serde(skip)]
    pub index_digest: Option<Hash>,
}

/// Both sides when they last had the same content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    pub nodes: Sides<Node>,
    pub content: Content,
}

/// How the planner treats a path that is skipped or held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// An ignore file matches it.
    Ignored,
    /// It may be private, and waits for `--allow-uploads`.
    Withheld,
    /// `--only` leaves it out.
    Unselected,
    /// Sync cannot handle it, or it belongs to kfs.
    Excluded,
    /// Its state is unknown for now.
    Unreadable,
    /// The user cannot enter its share.
    LostShare,
    /// It was deleted locally, and `--no-delete` keeps it on the server.
    Freed,
}

/// Why a tree that has a base is not synced for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pause {
    /// An ignore rule that was written in this folder.
    OwnRule,
    ForeignRule,
    Unselected,
    LostShare,
    Freed,
}

#[derive(Clone, Debug, Default)]
pub struct Item {
    pub base: Option<Box<Base>>,
    pub now: Sides<Option<Node>>,
    /// The local content differs from the base's hashes.
    pub is_edited: bool,
    /// Git has staged or checked out this new local file, so it is no private copy.
    pub is_staged: bool,
    pub decided: Decided,
    /// The side that sync must not change.
    pub frozen: Option<Side>,
    /// The user has asked to discard the change on the side that is not frozen.
    pub reverts: bool,
    /// The remote symlink, if the remote node is the root of the share that it leads to.
    pub share_link: Option<Box<Node>>,
    /// Another user owns that share.
    pub is_foreign_share: bool,
    pub pause: Option<Pause>,
    /// kfs's own files belong below this path, so a local rename would uncover or replace them.
    pub holds_own_files: bool,
    /// The server keeps files of an earlier local directory in it, which must not follow this one's rename.
    pub has_earlier_content: bool,
    /// The directory has moved, and its content is scanned only after the rename.
    pub is_pruned: bool,
    /// The local node is at another path, where the server does not have it yet.
    pub is_elsewhere: bool,
    /// Only a likeness says that the missing local file was moved, rather than deleted.
    pub is_guessed_move: bool,
    /// The server has deleted this ignore file, but it still covers local files.
    pub covers_files: bool,
}

/// A scan's changed paths, the directories above them, and all below an unpruned directory that one side lacks.
pub type Items = BTreeMap<RelPath, Item>;

/// Nodes with their paths.
pub type Places = BTreeMap<NodeKey, RelPath>;

/// Whether the scan has left out the path as the content of a moved directory.
pub fn is_pruned(items: &Items, path: &RelPath) -> bool {
    path.parent().ancestry().any(|dir| items.get(&dir).is_some_and(|item| item.is_pruned))
}

/// The mode for two sides that have no base: other users get only what both allow. A program stays executable for
/// those who can read it.
pub fn narrower(local: Node, remote: Node) -> u32 {
    let executable = if local.is_dir() { 0 } else { (local.mode & 0o044) >> 2 };
    remote.mode & (local.mode | 0o700 | executable)
}

pub fn hash(bytes: &[u8]) -> Hash {
    ByteArray::new(*blake3::hash(bytes).as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

impl Side {
    pub const BOTH: [Side; 2] = [Side::Local, Side::Remote];

    pub fn other(self) -> Side {
        if self == Side::Local { Side::Remote } else { Side::Local }
    }
}

impl<T> Index<Side> for Sides<T> {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        if side == Side::Local { &self.local } else { &self.remote }
    }
}

impl<T> IndexMut<Side> for Sides<T> {
    fn index_mut(&mut self, side: Side) -> &mut T {
        if side == Side::Local { &mut self.local } else { &mut self.remote }
    }
}

impl FileId {
    /// No node has it.
    pub const NONE: FileId = FileId { ino: 0, birth_nanos: 0 };

    pub fn remote(ino: Ino) -> FileId {
        FileId { ino: ino.0, birth_nanos: 0 }
    }

    pub fn has_birth(&self) -> bool {
        self.birth_nanos != 0
    }
}

impl Base {
    /// The share whose root this is.
    pub fn share(&self) -> Option<NamespaceId> {
        let ino = self.nodes.remote.ino();
        Some(ino.namespace()).filter(|id| id.is_share() && ino == Ino::root(*id))
    }
}

impl Node {
    /// Every kind that is not synced becomes `Fifo`.
    pub fn local(meta: &Metadata) -> Node {
        let kinds =
            [(meta.is_file(), FileKind::File), (meta.is_dir(), FileKind::Dir), (meta.is_symlink(), FileKind::Symlink)];
        let kind = kinds.into_iter().find(|(is, _)| *is).map_or(FileKind::Fifo, |(_, kind)| kind);
        let nanos = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i128);
        let birth = meta.created().ok().or_else(|| meta.modified().ok().filter(|_| !meta.is_dir()));
        let id = FileId { ino: meta.ino(), birth_nanos: birth.map_or(0, nanos) as i64 };
        let ctime = i128::from(meta.ctime()) * 1_000_000_000 + i128::from(meta.ctime_nsec());
        let tick = if meta.ctime_nsec() == 0 { COARSE_TICK_NANOS } else { FINE_TICK_NANOS };
        let stamp = if nanos(SystemTime::now()).abs_diff(ctime) < tick { Stamp::RecentCtime } else { Stamp::Ctime };
        let stamp = stamp(Time::from_nanos(ctime));
        let node = Node { kind, id, mode: meta.mode(), size: meta.len(), mtime: mtime_of(meta), stamp };
        host::simulated().map_or(node, |host| host.stat(meta, node)).normalized()
    }

    pub fn remote(attr: &Attr) -> Node {
        let Attr { kind, size, mtime, version, allocated, .. } = *attr;
        let id = FileId::remote(attr.ino);
        Node { kind, id, mode: remote_mode(attr), size, mtime, stamp: Stamp::Version { version, allocated } }
            .normalized()
    }

    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Dir
    }

    pub fn key(&self) -> NodeKey {
        NodeKey { kind: self.kind, id: self.id }
    }

    pub fn ino(&self) -> Ino {
        Ino(self.id.ino)
    }

    /// The precondition for replacing a remote file.
    pub fn expected(node: Option<Node>) -> Expected {
        match node {
            Some(node @ Node { stamp: Stamp::Version { version, .. }, .. }) => {
                Expected::Inode { ino: node.ino(), version }
            }
            _ => Expected::Absent,
        }
    }

    /// Whether a later stat shows no change. A stat does not show what an ACL takes from the mode.
    pub fn matches(self, later: Node) -> bool {
        self.mode & !later.mode == 0 && self.unverified() == Node { mode: self.mode, ..later }.unverified()
    }

    /// Whether it is probably a copy of `other`, judging by attributes that transfers keep.
    pub fn looks_like(self, other: Node) -> bool {
        (self.kind, self.size, self.mtime) == (other.kind, other.size, other.mtime)
    }

    /// Makes the next scan hash a local file.
    pub fn unverified(self) -> Node {
        if let Stamp::Ctime(time) = self.stamp { Node { stamp: Stamp::RecentCtime(time), ..self } } else { self }
    }

    /// When a local file was last written or renamed.
    pub fn ctime_nanos(&self) -> Option<i64> {
        let (Stamp::Ctime(time) | Stamp::RecentCtime(time)) = self.stamp else { return None };
        Some(time.secs.saturating_mul(1_000_000_000).saturating_add(time.nanos.into()))
    }

    /// Whether it is a local file that was written or renamed at or after this time.
    pub fn has_changed_since(&self, nanos: i64) -> bool {
        // Some filesystems round times down to one or two seconds.
        let rounding = |ctime: i64| if ctime % 1_000_000_000 == 0 { COARSE_TICK_NANOS as i64 } else { 0 };
        self.ctime_nanos().is_some_and(|ctime| ctime.saturating_add(rounding(ctime)) >= nanos)
    }

    pub fn is_recent(&self) -> bool {
        matches!(self.stamp, Stamp::RecentCtime(_))
    }

    fn normalized(self) -> Node {
        let (mode, mtime) = (self.mode & 0o777, Time::default());
        match self.kind {
            // Sync must be able to fill the directories that it creates.
            FileKind::Dir => Node { mode: mode | 0o700, size: 0, mtime, stamp: Stamp::None, ..self },
            FileKind::Symlink => Node { mode: 0o777, mtime, ..self },
            _ => Node { mode, ..self },
        }
    }
}

impl Item {
    pub fn skip(&self) -> Option<Skip> {
        self.decided.verdict().skip()
    }

    pub fn is_skipped(&self) -> bool {
        self.skip().is_some()
    }

    pub fn before(&self, side: Side) -> Option<Node> {
        self.base.as_ref().map(|base| base.nodes[side])
    }

    /// Whether there is a base of the local file's kind.
    pub fn has_base(&self) -> bool {
        self.before(Side::Local).zip(self.now.local).is_some_and(|(before, now)| before.kind == now.kind)
    }

    /// Whether only the local side has ever had this path, and it is not skipped.
    pub fn is_new_locally(&self) -> bool {
        self.now.local.is_some() && self.now.remote.is_none() && self.base.is_none() && self.skip().is_none()
    }

    pub fn is_share(&self) -> bool {
        self.share_link.is_some()
    }

    /// Whether the local directory of another user's share is gone. That removes only the link, not the share's files.
    pub fn is_unlinked(&self) -> bool {
        self.is_foreign_share && self.frozen != Some(Side::Remote) && self.now.local.is_none_or(|node| !node.is_dir())
    }

    /// Whether it is a directory on just one of two sides.
    pub fn has_two_kinds(&self) -> bool {
        self.both().is_some_and(|now| now.local.is_dir() != now.remote.is_dir())
    }

    /// Whether a directory on `side` has replaced a file that is unchanged on the other.
    pub fn is_deleted_file(&self, side: Side) -> bool {
        self.has_two_kinds() && self.is_unchanged(side.other()) && self.now[side].is_some_and(|node| node.is_dir())
    }

    /// Whether the path is skipped but keeps its last synced state, so that it can resume without conflicts.
    pub fn keeps_base(&self) -> bool {
        match self.skip() {
            None | Some(Skip::Excluded) => false,
            Some(Skip::Unselected | Skip::LostShare) => self.now.local.is_some(),
            Some(Skip::Ignored | Skip::Withheld | Skip::Unreadable | Skip::Freed) => true,
        }
    }

    pub fn both(&self) -> Option<Sides<Node>> {
        Some(Sides { local: self.now.local?, remote: self.now.remote? })
    }

    /// Whether a side still has the base's kind and content.
    pub fn is_unchanged(&self, side: Side) -> bool {
        let Some((before, now)) = self.before(side).zip(self.now[side]) else { return false };
        let has_same_content = match side {
            Side::Local => !self.is_edited && before.stamp != Stamp::Outdated,
            Side::Remote => (before.id, before.stamp) == (now.id, now.stamp),
        };
        before.kind == now.kind && (now.is_dir() || has_same_content)
    }

    /// Whether the local content has gone from its path, and at most a symlink stands in for it.
    pub fn is_vacant(&self) -> bool {
        let was_dir = self.before(Side::Local).is_some_and(|node| node.is_dir());
        self.decided.facts().is_linked_back || self.now.local.is_none_or(|now| was_dir && now.kind == FileKind::Symlink)
    }

    /// Whether the local side has something new to send.
    pub fn has_local_change(&self) -> bool {
        match (self.before(Side::Local), self.now.local) {
            (None, None) => false,
            (Some(before), Some(now)) => {
                !self.is_unchanged(Side::Local) || (before.mode, before.mtime) != (now.mode, now.mtime)
            }
            _ => true,
        }
    }

    /// Whether it can be one end of a move on this side. The link to a lost share can still move.
    pub fn has_new_id(&self, side: Side) -> bool {
        matches!(self.skip(), None | Some(Skip::LostShare)) && !self.has_same_id(side)
    }

    pub fn has_same_id(&self, side: Side) -> bool {
        self.before(side)
            .zip(self.now[side])
            .is_some_and(|(before, now)| (before.kind, before.id) == (now.kind, now.id))
    }

    /// The mode for a copy of `side`'s file: the other side's, if only that has changed.
    pub fn merged_mode(&self, side: Side, source: Node) -> u32 {
        if let Some(now) = self.both().filter(|now| now.local.kind == now.remote.kind && !self.has_base()) {
            return narrower(now.local, now.remote);
        }
        let kept_mode = self.before(side).is_some_and(|before| before.mode == source.mode);
        self.now[side.other()].filter(|other| kept_mode && other.kind == source.kind).unwrap_or(source).mode
    }
}
