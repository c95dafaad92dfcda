//! A request's options, and its reply.

use crate::leases::{Grant, LeaseGeneration, RenewedGrant};
use bytes::Bytes;
use proto::message::{Lease, Outcome};
use proto::{Position, SessionId, Time};

/// The limit on requests that wait for the window. Further ones fail with `Overloaded`.
pub const MAX_WAITING: usize = 65_536;

/// The delegations under which a change completes locally.
#[derive(Clone, Debug)]
pub struct UsedDelegations {
    /// The lease generation from before the delegations were checked.
    pub as_of: LeaseGeneration,
    /// All delegations that the change depends on.
    pub under: Vec<Lease>,
}

/// A request's timestamp, and its ties to a session and to delegations.
#[derive(Clone, Debug)]
pub struct RequestOptions {
    /// When the program made the change.
    pub time: Time,
    /// The only session in which the request may be applied. In another it ends with [`crate::CallError::SessionLost`],
    /// and its journal entry is saved as a conflict.
    pub only_in: Option<SessionId>,
    /// Set to complete the change locally, because [`crate::Leases::is_delegated`] held for all that it touches. If a
    /// lease has ended since, or an earlier change may block it, it is an ordinary request: see
    /// [`crate::Submitted::may_answer`].
    pub local: Option<UsedDelegations>,
    /// For a change that was buffered before its submission: the session and log position when it was made.
    pub known: Option<SessionPosition>,
}

/// A client's session and log position at the time of a change. If another session sends the change, it must not undo
/// other clients' later changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionPosition {
    /// The live session.
    pub session: Option<SessionId>,
    /// The highest log position seen.
    pub seen: Option<Position>,
}

/// The reply to a successful request. [`Reply::typed`] gives its outcome the type that belongs to the request.
#[derive(Clone, Debug)]
pub struct Reply<T = Outcome> {
    /// The log position whose state the reply shows.
    pub at: Position,
    /// The request's [order](crate::Submitted::order). The reply reflects all earlier requests and no later ones.
    pub order: u64,
    /// The request's own log position, if known, which is part of the chunk names of its inline content.
    pub stands: Option<Position>,
    /// The session that any resulting session state, such as a lock, belongs to.
    pub session: Option<SessionId>,
    pub outcome: T,
    /// The raw bytes that follow the reply.
    pub payload: Bytes,
    /// The leases under which the reply may be cached.
    pub granted: Vec<(Lease, Grant)>,
    /// For a change: the leases that stayed valid across it, with their new grants.
    pub continued: Vec<RenewedGrant>,
}
