//! Owns the sessions with their rights, leases, delegations, notifications and remembered replies.
//!
//! * Requests are admitted in order. A change's reply is kept until the client acknowledges it, so a repeated request
//!   takes effect once.
//! * A reply that shows a change waits until the other lease holders have confirmed it, or their leases have expired.
//! * A delegation has one holder, and excludes other sessions' leases.
//!
//! Other components can read a live [`Session`], but never get a mutable reference to one.

use super::authors::SessionAuthors;
use super::delegation::Delegated;
use super::kept::Kept;
use super::promise::{Held, Things};
use super::rights::Access;
use super::rows::Shared;
use super::session::{EndedMark, Session};
use proto::message::Promise;
use proto::{LogTime, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// All sessions, with their leases, delegations, notifications and replies.
#[derive(Default)]
pub struct Sessions {
    pub state: SessionsState,
    /// Who holds which promise; follows from the sessions.
    pub holders: BTreeSet<(Promise, SessionId)>,
    pub things: Things,
    pub delegated: Delegated,
    pub kept: Kept,
    /// A delegation has ended in this turn.
    pub has_freed: bool,
}

/// The part of [`Sessions`] that checkpoints store.
#[derive(Clone, Default)]
pub struct SessionsState {
    pub live: BTreeMap<SessionId, Shared<Session>>,
    /// Ended sessions that are still told so, and whose id cannot be used again.
    pub ended: BTreeMap<SessionId, EndedMark>,
    /// The same by the order of their ends.
    pub ended_order: BTreeSet<(Position, SessionId)>,
    pub held: BTreeMap<u64, Held>,
    pub next_held: u64,
    /// Sessions of the epoch before may rely on their promises until then, so nobody is
    /// told before that a session is open.
    pub grace_until: Option<LogTime>,
    /// What somebody has had to wait for lately, and until when.
    pub contended: BTreeMap<Promise, LogTime>,
    /// The rights of the sessions that opened after the raise.
    pub access: BTreeMap<SessionId, Access>,
    pub authors: SessionAuthors,
}

impl Sessions {
    pub fn restore(state: SessionsState) -> Sessions {
        Sessions { state, ..Sessions::default() }
    }

    pub fn state(&self) -> &SessionsState {
        &self.state
    }
}
