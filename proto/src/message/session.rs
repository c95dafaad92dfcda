//! Requests that open, maintain and close a session.

use super::quota::Resource;
use super::reply::Reply;
use crate::ids::{Ino, NotificationNo, Position, RequestNo, SessionId};
use serde::{Deserialize, Serialize};

/// The body of a frame of kind `Open` (request number 0); its payload is the
/// sealed [`Ticket`](super::Ticket). → `Opened`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// Sessions that this one replaces, oldest first: the machine ends them here.
    /// At most [`Open::MAX_PREDECESSORS`].
    pub predecessors: Vec<SessionId>,
    /// The client accepts delegations.
    #[serde(default)]
    pub delegable: bool,
    /// From machine version 8: reads may follow at once. The client ignores the root's attributes in the reply.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_eager: bool,
    /// From machine version 9: the client reads [compressed](crate::seal::seal_compressed) replies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_compression: bool,
}

impl Open {
    pub const MAX_PREDECESSORS: usize = 64;
}

/// The final state of a replaced session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    pub session: SessionId,
    /// Whether the state machine knew the session as this user's. If not, none of its requests was applied in this
    /// epoch.
    pub known: bool,
    /// The last admitted request. All requests up to it were applied, except those with the result `Again`, which were
    /// waiting for another session's delegation. Those and all later requests will never be applied.
    pub last: RequestNo,
    /// The replies that the session had not acknowledged, and the unconfirmed outcomes of its queued requests.
    pub results: Vec<(RequestNo, Reply)>,
    /// The position at which the session ended.
    pub at: Position,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionOp {
    /// Renews the lease, as every admitted request does. → `Done`.
    Renew,
    /// Confirms that the client has processed these notifications. → `Done`.
    Confirm { pushes: Vec<NotificationNo> },
    /// Requests all unconfirmed notifications again, starting at `from`. → `Done`.
    Repeat { from: NotificationNo },
    /// The session no longer has these inodes open, so the server may free those that are unlinked. → `Done`.
    Release { inos: Vec<Ino> },
    /// Completes when all earlier requests are durable: at once, or after a checkpoint if the log is volatile.
    /// → `Done`.
    Sync,
    /// Adjusts the session's quota reservation. The session keeps at most `keep` and returns the rest. It then gets
    /// `need` more: all or nothing, or with `part` as much as is available. It also gets up to `extra`, limited to a
    /// small share of the free quota; from machine version 7 and without a `need`, to half of it at most. Without a quota,
    /// everything is granted and nothing is counted. → `Reserved`.
    Reserve { of: Resource, keep: u64, need: u64, extra: u64, part: bool },
    /// Preallocates at most [`SessionOp::MAX_INODES`] inode numbers for locally completed creates. → `Inodes`.
    Inodes { count: u32 },
    /// The session no longer uses any earlier delegation, and has sent all its locally completed changes. → `Done`.
    Undelegated,
    /// Cancels a queued request. Exactly one notification reports its outcome: `Cancelled`, or its result if it had
    /// already completed. → `Done`.
    Cancel { number: RequestNo },
    /// The client has received the results of these ended sessions, so the server can drop them. → `Done`.
    Forget { ended: Vec<SessionId> },
    /// Ends the session: its last record. → `Done`.
    Close,
    /// From machine version 8: `Close` without a reply, which would delay the next record to that partition's consumer.
    Quit,
}

impl SessionOp {
    pub const MAX_INODES: u32 = 4096;
}
