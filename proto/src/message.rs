//! The bodies of frames. They are MessagePack with named fields, so that old and new versions interoperate: a field can
//! only be added, and needs a default.
//!
//! File requests are [`View`] (metadata reads), [`Download`], [`Upload`] (changes), [`Delete`] and [`LockOp`].
//! [`SessionOp`], [`ServerRecord`] and [`Admin`] manage sessions and the cluster. In a request's comment, "→" names the
//! result.

mod account;
mod acl;
mod admin;
mod assumptions;
mod attr;
mod author;
mod batch;
mod burst;
mod delete;
mod device_action;
mod download;
mod extension;
mod feed;
mod handover;
mod history;
mod initial_content;
mod lease;
mod lock;
mod login;
mod path_lookup;
mod publish;
mod quota;
mod refusal;
mod relocate;
mod reply;
mod rules;
mod server;
mod session;
mod share;
mod sieve;
mod state_copy;
mod upload;
mod view;

pub use account::{AccountRefusal, AccountRequest, AccountResponse, CredentialChange, Device, ShareLogin};
pub use acl::{Acl, AclKind, Rights};
pub use admin::{
    Admin, AdminOutcome, AdminReply, AdminRequest, NewCredential, NewUser, SealedNamespaceKey, ServerInfo, UserInfo,
    UserName,
};
pub use assumptions::{Assumptions, Guard, Unchanged};
pub use attr::{Attr, FileKind, Owner};
pub use author::{Author, VersionAuthors};
pub use batch::{Batch, BatchItem};
pub use burst::Burst;
pub use delete::Delete;
pub use device_action::{ActionKind, DeviceAction};
pub use download::{Delayed, Download, PartialDownload, Served};
pub use extension::{Envelope, Extension, Response};
pub use feed::{Change, ChangeKind, FeedCursor, FeedRequest, FeedResponse, UnclosedFile, WriteKind};
pub use handover::{HandoverProof, OwnerKeys, ShareHandover};
pub use history::{
    EarlyExpiry, Expected, ExpiryReason, FileIdentity, FormerEntry, HistoryPressure, HistoryRequest, HistoryResponse,
    HistoryStatus, HistoryUsage, Mark, MarkId, Relative, Snapshot, Version, When,
};
pub use initial_content::InitialContent;
pub use lease::{Lease, Notification, NotificationBody, covering_lease};
pub use lock::{Lock, LockHolder, LockKind, LockMode, LockOp, LockOwner, LockRange, Locked};
pub use login::{LoginDone, LoginReply, LoginRequest, Ticket};
pub use path_lookup::PathLookup;
pub use publish::{Inherit, NewContent, Overwrite, Publish, outlives_content};
pub use quota::{PerResource, Quota, Resource, Usage};
pub use refusal::Refusal;
pub use relocate::{CopyPass, Preflight, PreflightResponse, Relocate, RelocationCost};
pub use reply::{Listed, Listing, Outcome, Reply, StoredExtent};
pub use server::{Activity, DiskSpace, Heartbeat, Progress, ServerBody, ServerRecord};
pub use session::{Ended, Open, SessionOp};
pub use share::{Folder, Member, Role, ShareChange, ShareInfo, ShareUsage, UserKey};
pub use sieve::{Omitted, Sieve};
pub use state_copy::{PinnedCheckpoint, Row, StateCopyPart, StateCopyReply, StateCopyRequest, Stored};
pub use upload::{
    Access, AttrChange, FallocateHow, NewInode, Piece, Range, RenameHow, Source, Upload, WriteAt, XattrHow,
};
pub use view::{Cursor, View};

use crate::ids::{Ino, Position, RequestNo, SessionId, Time};
use serde::{Deserialize, Serialize};

/// The body of a frame of kind `Request`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub acked: Acked,
    /// The client's timestamp for the change. If the broker timestamps records and this is more than 10 s ahead, the
    /// server uses the broker's time.
    pub time: Time,
    pub op: Op,
    /// The mount has already completed the change locally, under a delegation. The request fails with `NotDelegated` if
    /// the server has revoked one of the session's delegations.
    #[serde(default, skip_serializing_if = "is_false")]
    pub local: bool,
    /// Further locally completed changes. Each is applied like a separate request, but they share one reply
    /// ([`Outcome::Each`]). At most [`Request::MAX_THEN`], and only if `local` is set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub then: Vec<BatchedChange>,
    /// Set on a change that is replayed from an earlier session: the highest position that the mount had seen then. The
    /// request fails with `Overtaken` if it would undo a later change by another client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<Position>,
    /// Set on a replayed change that the given session or a predecessor may have applied already, because a power
    /// failure lost the end of the journal. Changes by those sessions after `seen` then count as changes by another
    /// client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub done_in: Option<SessionId>,
    /// From machine version 8, on a read or a barrier: the session of the mount that has lent its login, and had sent
    /// all its changes then. The request recalls none of its delegations, and gets no lease on them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lender: Option<SessionId>,
    /// From machine version 9, on a change that is not `local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assumes: Option<Box<Assumptions>>,
    /// From machine version 9: earlier requests travel over other connections. If this one overtakes them, the server
    /// keeps it until they have arrived.
    #[serde(default, skip_serializing_if = "is_false")]
    pub may_be_early: bool,
}

impl Request {
    /// The maximum length of [`Request::then`].
    pub const MAX_THEN: usize = 63;

    /// A request with a single operation that is neither completed locally nor replayed.
    pub fn bare(acked: Acked, time: Time, op: Op) -> Request {
        Request {
            acked,
            time,
            op,
            local: false,
            then: Vec::new(),
            seen: None,
            done_in: None,
            lender: None,
            assumes: None,
            may_be_early: false,
        }
    }
}

/// A further change in a request; see [`Request::then`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchedChange {
    /// As [`Request::time`].
    pub time: Time,
    pub op: Op,
    /// The size of this change's part of the payload. The parts are in order, starting with that of the request's own
    /// operation.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub payload_bytes: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

fn is_false(flag: &bool) -> bool {
    !flag
}

/// The replies that the client has received. The state machine can drop their stored results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acked {
    /// All requests up to and including this number are acknowledged.
    pub floor: RequestNo,
    /// Acknowledged requests above `floor`; at most [`Acked::MAX_ALSO`].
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
    /// Whether the operation changes state, so that a duplicate must get the stored result instead of being executed
    /// again.
    pub fn is_change(&self) -> bool {
        matches!(self, Op::Upload(_) | Op::Delete(_) | Op::Lock(LockOp::Lock { .. } | LockOp::Unlock { .. }))
    }

    /// Whether the operation changes the tree or content, and so can be replayed in a later session.
    pub fn outlives_session(&self) -> bool {
        matches!(self, Op::Upload(_) | Op::Delete(_)) && !self.is_merge()
    }

    /// Whether the operation takes space on the server that no quota reservation covers.
    pub fn adds_unreserved_metadata(&self) -> bool {
        matches!(self, Op::Upload(Upload::Link { .. } | Upload::SetXattr { .. } | Upload::SetAcl { acl: Some(_), .. }))
    }

    /// Whether this is an [`Upload::Merge`], an optimisation that can be dropped without loss.
    pub fn is_merge(&self) -> bool {
        matches!(self, Op::Upload(Upload::Merge { .. }))
    }

    /// Whether the operation can be batched in [`Request::then`]: a change of the tree or of content that references no
    /// separately uploaded chunk. Access times are excluded because a batch sends no notifications for them. Clones are
    /// excluded because each can have thousands of extents, and a batch is applied in one step.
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

    /// The inodes that a change names. A session's changes to the same inode take effect in order, even if the earlier
    /// change is queued.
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
                // Access times and merges need no ordering.
                Upload::Accessed { .. } | Upload::Merge { .. } => (None, None),
            },
            Op::Delete(Delete::Unlink { dir, .. } | Delete::Rmdir { dir, .. }) => (Some(*dir), None),
            Op::View(_) | Op::Lock(_) | Op::Session(_) => (None, None),
        };
        first.into_iter().chain(second)
    }

    /// The encoded size of the operation, without its payload.
    pub fn bytes(&self) -> usize {
        encoded_bytes(self)
    }
}

/// The size of a value in a frame's body.
pub fn encoded_bytes(value: &impl Serialize) -> usize {
    let mut counter = ByteCounter(0);
    rmp_serde::encode::write_named(&mut counter, value).expect("a message has an encoding");
    counter.0
}

/// A writer that only counts bytes.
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
