//! The state machine's replies to requests.

use super::attr::Attr;
use super::lease::Lease;
use super::lock::{LockHolder, Locked};
use super::quota::PerResource;
use super::refusal::Refusal;
use super::session::Ended;
use super::sieve::Omitted;
use super::view::Cursor;
use crate::chunk::{ChunkName, SealedValue, WrappedKey};
use crate::ids::{Ino, LogTime, Name, NotificationNo, Position, RequestNo, Time};
use serde::{Deserialize, Serialize};

/// The reply to a request: the body of a frame of kind `Answer`, which has the request's number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The request's log position. The reply reflects the state at that position.
    pub at: Position,
    /// The session's highest notification number at that position, from which the client detects a lost notification.
    pub pushed: NotificationNo,
    pub result: Result<Outcome, Refusal>,
    /// The leases that this reply grants.
    pub granted: Vec<Lease>,
    /// The granted leases that are also delegations: the session may complete changes to those objects locally.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub delegated: Vec<Lease>,
}

impl Reply {
    /// A reply that grants no lease.
    pub fn bare(at: Position, pushed: NotificationNo, result: Result<Outcome, Refusal>) -> Reply {
        Reply { at, pushed, result, granted: Vec::new(), delegated: Vec::new() }
    }

    /// Whether the request had no effect and must be sent again. It either waited for another session's delegation, or
    /// arrived after its own delegation had ended.
    pub fn is_void(&self) -> bool {
        matches!(self.result, Err(Refusal::Again | Refusal::NotDelegated))
    }

    /// Why the request was rejected. For a batch, the reason of the first rejected change.
    pub fn refusal(&self) -> Option<Refusal> {
        match &self.result {
            Err(refusal) => Some(*refusal),
            Ok(Outcome::Each(results)) => results.iter().find_map(|result| result.as_ref().err().copied()),
            Ok(_) => None,
        }
    }

    /// Whether the request is queued, so that its outcome arrives later in a notification.
    pub fn is_waiting(&self) -> bool {
        self.result == Ok(Outcome::Waiting)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    /// The results of a batch of changes, in order. They have consecutive positions, starting at the reply's.
    Each(Vec<Result<Outcome, Refusal>>),
    Entry(Attr),
    /// The session may assign `count` inode numbers, starting at `first`.
    Inodes {
        first: Ino,
        count: u32,
    },
    /// The inodes whose atime changed, with the new atime.
    Accessed(Vec<(Ino, Time)>),
    Listing(Listing),
    /// `busy` lists the directories that were skipped to avoid waiting for another session. Others may be missing
    /// because the reply was full.
    Listings {
        listings: Vec<Listing>,
        busy: Vec<Ino>,
    },
    /// `end` is set if the directory has no higher fingerprint.
    Fingerprints {
        fingerprints: Vec<u32>,
        end: bool,
    },
    Link(SealedValue),
    Xattrs(Vec<(serde_bytes::ByteBuf, SealedValue)>),
    Statfs {
        bytes_total: u64,
        bytes_used: u64,
        inodes_total: u64,
        inodes_used: u64,
    },
    /// `end` says that no extent follows; between extents the file has holes.
    Extents {
        attr: Attr,
        extents: Vec<StoredExtent>,
        end: bool,
    },
    /// `other` is the inode that had the target name. It was replaced (`nlink` 0 if that was its last link) or
    /// exchanged. If it is the same inode as `moved`, nothing has changed.
    Renamed {
        moved: Attr,
        other: Option<Box<Attr>>,
    },
    /// The target file and the number of bytes cloned, which can be fewer than requested.
    Cloned {
        to: Attr,
        len: u64,
    },
    /// The inode whose name was removed. `nlink` is 0 if that was its last link.
    Removed(Attr),
    Locked(Locked),
    /// The request is queued. Its result arrives in a [`super::Notification::Outcome`].
    Waiting,
    /// A conflicting lock, if there is one.
    Holder(Option<LockHolder>),
    Opened {
        root: Attr,
        /// The final state of the replaced sessions, in the order of the request.
        ended: Vec<Ended>,
        now: LogTime,
        /// The resources that have a quota, and so need reservations.
        limited: PerResource<bool>,
    },
    /// `amount` was added to the reservation. `more` is set if the rest may become available: it is held by
    /// reservations that are being recalled, or by unlinked open files.
    Reserved {
        amount: u64,
        more: bool,
    },
    /// Earlier requests are missing. The client must resend from `expected`.
    Gap {
        expected: RequestNo,
    },
}

/// A directory's attributes and some of its entries; `end` says that nothing follows the last one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub dir: Attr,
    pub entries: Vec<Listed>,
    pub end: bool,
    /// Must be the last field, because checkpoints have no field names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted: Option<Box<Omitted>>,
}

impl Listing {
    pub fn new(dir: Attr, entries: Vec<Listed>, end: bool) -> Listing {
        Listing { dir, entries, end, omitted: None }
    }

    /// Where the next page starts. `None` if this page is empty.
    pub fn last(&self) -> Option<Cursor> {
        match &self.omitted {
            Some(omitted) => Some(omitted.last.clone()),
            None => self.entries.last().map(Listed::cursor),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    pub name: Name,
    pub attr: Attr,
    /// A symlink's target, if it fits the reply. It saves `ls -l` one request per link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<SealedValue>,
}

impl Listed {
    pub fn cursor(&self) -> Cursor {
        Cursor::of(&self.name)
    }
}

/// Maps the file range `offset..offset + len` to a chunk's plaintext, starting at `chunk_from`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredExtent {
    pub offset: u64,
    pub len: u32,
    pub chunk: ChunkName,
    pub chunk_from: u32,
    pub key: WrappedKey,
    /// The location of the encrypted chunk in the reply's payload, if it is included.
    pub inline: Option<(u32, u32)>,
}
