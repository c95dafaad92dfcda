//! The conditions of a request, and its reply.

use crate::leases::{Grant, LeaseGeneration, RenewedGrant};
use bytes::Bytes;
use proto::message::{Outcome, Promise};
use proto::{Position, SessionId, Time};

/// Requests that wait for the window, at most; a further one is turned away.
pub const MAX_WAITING: usize = 65_536;

/// By what a mount answers for something itself.
#[derive(Clone, Debug)]
pub struct UsedDelegations {
    /// When it was looked what is delegated.
    pub as_of: LeaseGeneration,
    /// All that is delegated and that the change has to do with.
    pub under: Vec<Promise>,
}

/// On what terms a request is sent.
#[derive(Clone, Debug)]
pub struct RequestOptions {
    /// When what it asks for was done.
    pub time: Time,
    /// It must not be applied in any other session than this one: it then ends with
    /// [`crate::CallError::SessionLost`], and what the journal holds of it is set aside.
    pub only_in: Option<SessionId>,
    /// Whoever asked is answered at once, since all that it touches was delegated then ([`crate::Leases::is_delegated`]). Where
    /// something has been taken back since, or an earlier change may keep it waiting, it is a request like any other: see [`crate::Submitted::may_answer`].
    pub local: Option<UsedDelegations>,
    /// For what was done a while ago: what the mount knew then.
    pub known: Option<SessionPosition>,
}

/// What a mount knows at a moment. What is done then and sent in another session must not undo what others have done since.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionPosition {
    /// The session that lives.
    pub session: Option<SessionId>,
    /// The highest position heard of.
    pub seen: Option<Position>,
}

/// The server's yes to a request.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The answer is true as of this place in the log.
    pub at: Position,
    /// The request's ([`crate::Submitted::order`]): the answer shows what was submitted before it, and nothing after.
    pub order: u64,
    /// By which the content is named that came with the request, if that is known.
    pub stands: Option<Position>,
    /// The session that it belongs to: what only counts in a session counts in this one.
    pub session: Option<SessionId>,
    pub outcome: Outcome,
    /// Content that came along.
    pub payload: Bytes,
    /// What may be cached from this answer, and under which grants.
    pub granted: Vec<(Promise, Grant)>,
    /// For a change: promises that went on through it.
    pub continued: Vec<RenewedGrant>,
}
