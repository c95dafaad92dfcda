//! What a frame's body says. Bodies are MessagePack with named fields, so that
//! old and new versions can talk: fields are only ever added, with a default.
//!
//! Requests come in four families, [`View`], [`Download`], [`Upload`] and
//! [`Delete`]; beside them [`LockOp`], around them [`SessionOp`], [`ServerRecord`] and [`Admin`].

mod account;
mod acl;
mod admin;
mod attr;
mod author;
mod burst;
mod delete;
mod device_action;
mod download;
mod extension;
mod feed;
mod history;
mod initial_content;
mod lease;
mod lock;
mod login;
mod quota;
mod refusal;
mod relocate;
mod reply;
mod rules;
mod server;
mod session;
mod share;
mod state_copy;
mod transfer;
mod upload;
mod view;

pub use account::{AccountRefusal, AccountRequest, AccountResponse, CredentialChange, Device, ShareLogin};
pub use acl::{Acl, AclKind, Rights};
pub use admin::{
    Admin, AdminOutcome, AdminReply, AdminRequest, NewCredential, NewUser, SealedNamespaceKey, ServerInfo, UserInfo,
    UserName,
};
pub use attr::{Attr, FileKind, Owner};
pub use author::{Author, VersionAuthors};
pub use burst::Burst;
pub use delete::Delete;
pub use device_action::{ActionKind, DeviceAction};
pub use download::{Download, PartialDownload, Served};
pub use extension::{Envelope, Extension, Response};
pub use feed::{Change, ChangeKind, FeedCursor, FeedRequest, FeedResponse, UnclosedFile, WriteKind};
pub use history::{
    EarlyExpiry, Expected, ExpiryReason, FileIdentity, FormerEntry, HistoryPressure, HistoryRequest, HistoryResponse,
    HistoryStatus, HistoryUsage, Mark, MarkId, Relative, Snapshot, Version, When,
};
pub use initial_content::InitialContent;
pub use lease::{Lease, Notification, NotificationBody};
pub use lock::{Lock, LockHolder, LockKind, LockMode, LockOp, LockOwner, LockRange, Locked};
pub use login::{LoginDone, LoginReply, LoginRequest, Ticket};
pub use quota::{PerResource, Quota, Resource, Usage};
pub use refusal::Refusal;
pub use relocate::{CopyPass, Preflight, PreflightResponse, Relocate, RelocationCost};
pub use reply::{Listed, Listing, Outcome, Reply, StoredExtent};
pub use server::{Activity, DiskSpace, Heartbeat, Progress, ServerBody, ServerRecord};
pub use session::{Ended, Open, SessionOp};
pub use share::{Member, Role, ShareInfo, UserKey};
pub use state_copy::{PinnedCheckpoint, Row, StateCopyPart, StateCopyReply, StateCopyRequest, Stored};
pub use transfer::{OwnerKeys, ShareTransfer, TransferProof};
pub use upload::{
    Access, AttrChange, FallocateHow, NewInode, Piece, Range, RenameHow, Source, Upload, WriteAt, XattrHow,
};
pub use view::{Cursor, View};

// Released names.
#[doc(hidden)]
pub use self::{
    AdminReply as AdminAnswer, BatchedChange as Then, DiskSpace as DiskRoom, Lease as Promise,
    LoginReply as LoginAnswer, Notification as Push, NotificationBody as PushBody, PerResource as Each,
    PinnedCheckpoint as Held, Reply as Answer, StateCopyPart as PullPiece, StateCopyReply as Pulled,
    StateCopyRequest as Pull,
};

use crate::ids::{Ino, Position, RequestNo, SessionId, Time};
use serde::{Deserialize, Serialize};

/// The body of a frame of kind `Request`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub acked: Acked,
    /// The client's time for what the request changes; at most 10 s ahead of the
    /// record's own append time, else that is taken.
    pub time: Time,
    pub op: Op,
    /// Its program has been answered already, under a delegation. `NotDelegated` once one of the session's has ended
    /// otherwise than by its own word.
    #[serde(default, skip_serializing_if = "is_false")]
    pub local: bool,
    /// Changes that came right behind it, answered too: as if each had come in a request of its own, but for the answer, which
    /// is one ([`Outcome::Each`]). At most [`Request::MAX_THEN`], and only where it is `local`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub then: Vec<BatchedChange>,
    /// It was made in an earlier session: the highest position that its mount had heard of then. `Overtaken` if it would undo what
    /// others have done behind that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<Position>,
    /// It may have been applied already, in this session or one that it follows: a power cut has taken from the journal what was
    /// written there last. So what these have done behind it counts as if others had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub done_in: Option<SessionId>,
}

impl Request {
    /// Changes that go along with one.
    pub const MAX_THEN: usize = 63;

    /// One by itself, of now, whose program waits.
    pub fn bare(acked: Acked, time: Time, op: Op) -> Request {
        Request { acked, time, op, local: false, then: Vec::new(), seen: None, done_in: None }
    }
}

/// See [`Request::then`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchedChange {
    /// As [`Request::time`].
    pub time: Time,
    pub op: Op,
    /// How much of the payload is its own, behind what is that of those before it; the first one's comes first.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub payload_bytes: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

fn is_false(flag: &bool) -> bool {
    !flag
}

/// Which answers the client has taken: the machine forgets those results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acked {
    /// Every number up to and including this one.
    pub floor: RequestNo,
    /// Further ones above the floor; at most [`Acked::MAX_ALSO`].
    pub also: Vec<RequestNo>,
}

impl Acked {
    pub const MAX_ALSO: usize = 1024;
}

/// One operation on a namespace or on the session itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    View(View),
    Upload(Upload),
    Delete(Delete),
    Lock(LockOp),
    Session(SessionOp),
}

impl Op {
    /// Whether a repeat must be answered from the remembered result, since
    /// executing it again would change something twice.
    pub fn is_change(&self) -> bool {
        matches!(self, Op::Upload(_) | Op::Delete(_) | Op::Lock(LockOp::Lock { .. } | LockOp::Unlock { .. }))
    }

    /// Whether it is about the tree or content, and so means the same in a later session.
    pub fn outlives_session(&self) -> bool {
        matches!(self, Op::Upload(_) | Op::Delete(_)) && !self.is_merge()
    }

    /// Whether it takes space on the server that no reservation covers.
    pub fn adds_unreserved_metadata(&self) -> bool {
        matches!(self, Op::Upload(Upload::Link { .. } | Upload::SetXattr { .. } | Upload::SetAcl { acl: Some(_), .. }))
    }

    /// Whether it is an [`Upload::Merge`], which nobody would miss.
    pub fn is_merge(&self) -> bool {
        matches!(self, Op::Upload(Upload::Merge { .. }))
    }

    /// Whether it may share its request with others ([`Request::then`]): a change of the tree or of content, which quotes nothing
    /// that was uploaded by itself. Of when something was read nobody is told in this way; and a copy may be thousands of extents,
    /// all of which would have to be applied at once.
    pub fn may_share(&self) -> bool {
        match self {
            Op::Upload(Upload::Write { pieces, .. }) => {
                pieces.iter().all(|piece| matches!(piece.source, Source::Inline { .. }))
            }
            Op::Upload(upload) => {
                !matches!(upload, Upload::Accessed { .. } | Upload::Clone { .. } | Upload::Merge { .. })
            }
            Op::Delete(_) => true,
            Op::View(_) | Op::Lock(_) | Op::Session(_) => false,
        }
    }

    /// The inodes that a change names. Changes of one session that name the same one take effect in their order, also where the
    /// earlier one has to wait.
    pub fn named(&self) -> impl Iterator<Item = Ino> + use<> {
        let (first, second) = match self {
            Op::Upload(upload) => match upload {
                Upload::Create { dir, new, .. } => (Some(*dir), new.ino),
                Upload::Link { ino, dir, .. } => (Some(*ino), Some(*dir)),
                Upload::Rename { from_dir, to_dir, .. } => (Some(*from_dir), Some(*to_dir)),
                Upload::Setattr { ino, .. }
                | Upload::Write { ino, .. }
                | Upload::SetXattr { ino, .. }
                | Upload::RemoveXattr { ino, .. }
                | Upload::SetAcl { ino, .. }
                | Upload::Fallocate { ino, .. } => (Some(*ino), None),
                Upload::Clone { from, to, .. } => (Some(from.ino), Some(*to)),
                // When something was read is in nobody's way.
                Upload::Accessed { .. } | Upload::Merge { .. } => (None, None),
            },
            Op::Delete(Delete::Unlink { dir, .. } | Delete::Rmdir { dir, .. }) => (Some(*dir), None),
            Op::View(_) | Op::Lock(_) | Op::Session(_) => (None, None),
        };
        first.into_iter().chain(second)
    }

    /// Bytes that it takes in a request, without its payload.
    pub fn bytes(&self) -> usize {
        let mut counter = ByteCounter(0);
        rmp_serde::encode::write_named(&mut counter, self).expect("an operation has an encoding");
        counter.0
    }
}

/// Counts what is written, and drops it.
struct ByteCounter(usize);

impl std::io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
