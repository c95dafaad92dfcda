//! Cache leases and the notifications that invalidate them, so that clients can cache without polling.

use super::attr::{Attr, FileKind};
use super::quota::Resource;
use super::refusal::Refusal;
use super::reply::Outcome;
use crate::ids::{Ino, Position, RequestNo, Time};
use serde::{Deserialize, Serialize};

/// The object of a cache lease. The server notifies the holder of a change to it before any client can see that change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lease {
    /// A directory: its own attributes, its entries, and the attributes of entries
    /// that are non-directories with all of their names there ([`super::Attr::parent`]).
    Dir(Ino),
    /// The attributes of a non-directory that has no name, or that has, or had, names in several directories.
    Inode(Ino),
    /// A file's extent map, its size and its times.
    Content(Ino),
}

/// The lease that covers an inode's attributes.
pub fn covering_lease(attr: &Attr) -> Lease {
    match (attr.kind, attr.parent) {
        (FileKind::Dir, _) => Lease::Dir(attr.ino),
        (_, Some(dir)) => Lease::Dir(dir),
        (_, None) => Lease::Inode(attr.ino),
    }
}

impl Lease {
    /// Covers the snapshot names of a namespace, and that none of its history is purged. No inode has its number.
    pub fn history(namespace: crate::NamespaceId) -> Lease {
        Lease::Content(Ino::new(namespace, 0))
    }

    /// The lease that covers a directory's entries or a file's content.
    pub fn inside(ino: Ino, kind: FileKind) -> Option<Lease> {
        match kind {
            FileKind::Dir => Some(Lease::Dir(ino)),
            FileKind::File => Some(Lease::Content(ino)),
            _ => None,
        }
    }
}

/// The body of a frame of kind `Push`, which has the notification's number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationBody {
    /// The position of the change.
    pub at: Position,
    pub push: Notification,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notification {
    /// These leases have ended because their objects have changed. An empty list is the flush request of a
    /// [`Burst`](super::Burst).
    Invalidate(Vec<Lease>),
    /// The inode has lost its last name. It is kept for this session until it
    /// sends `Release` for it or ends.
    LastNameGone(Ino),
    /// These inodes have a new atime. Their leases stay valid.
    Accessed(Vec<(Ino, Time)>),
    /// A quota has been set. The server accepts everything that the session has written so far. From its next
    /// [`SessionOp::Reserve`](super::SessionOp::Reserve), the session needs reservations.
    Limited(Resource),
    /// Recalls the unused part of the session's quota reservation, which another session needs.
    GiveBack(Resource),
    /// The result of a request whose reply was [`Outcome::Waiting`]. The server resends it until the client confirms
    /// it.
    Outcome { number: RequestNo, result: Result<Outcome, Refusal> },
}
