//! Answers the session's questions about the core. Nothing here changes it or causes an action.

use super::lifecycle::Phase;
use super::window::RESEND_FIRST_MS;
use super::{Core, Entry, Stored, Waiter};
use crate::types::SessionPosition;
use proto::message::Op;
use proto::planted::{Bug, planted};
use proto::{Ino, RequestNo, SessionId};

pub(crate) struct Status<'a, W> {
    pub(super) core: &'a Core<W>,
}

impl<'a, W: Waiter> Status<'a, W> {
    pub(crate) fn position(self) -> SessionPosition {
        SessionPosition { session: self.core.session().filter(|_| self.core.is_live()), seen: self.core.grants.seen() }
    }

    /// When the first queued request was submitted, if its caller was told of success; otherwise `u64::MAX`.
    pub(crate) fn unsent_since_ms(self) -> u64 {
        self.core.queue.front().filter(|entry| entry.is_completed).map_or(u64::MAX, |entry| entry.submitted_ms)
    }

    /// Whether a login is needed, because there is no session or it gets no replies.
    pub(crate) fn wants_session(self) -> bool {
        self.core.liveness.wants_login(self.core.lifecycle.phase())
    }

    /// Whether the server may have granted leases to the session. An open that is overdue is not waited for.
    pub(crate) fn needs_logout(self, now_ms: u64) -> bool {
        let is_recent =
            self.core.liveness.silent_since_ms().is_some_and(|since_ms| now_ms < since_ms + RESEND_FIRST_MS);
        self.core.is_live() || self.core.lifecycle.is_opening_eagerly() && !self.core.window.is_empty() && is_recent
    }

    pub(crate) fn open_inodes(self) -> usize {
        self.core.renewals.open_inodes()
    }

    pub(crate) fn is_used_since(&self, time_ms: u64) -> bool {
        self.core.is_live() && self.core.grants.table().last_used_ms() >= time_ms
    }

    /// The start of the server's silence, if the client is offline.
    pub(crate) fn offline_since_ms(self) -> Option<u64> {
        self.core.liveness.offline_since_ms()
    }

    /// Since when a request has been in flight without any message from the server.
    pub(crate) fn silent_since_ms(self) -> Option<u64> {
        self.core.liveness.silent_since_ms()
    }

    pub(crate) fn last_received_ms(self) -> u64 {
        self.core.liveness.last_received_ms()
    }

    /// The callers' requests that have no result yet, in order. Omits extent merges and abandoned metadata reads.
    pub(crate) fn pending(self) -> impl Iterator<Item = &'a Entry<W>> {
        let flight = self.core.window.entries().flat_map(Entry::all);
        // A waiting lock request is no unsent work. A change that is queued on the server is, because it would end with
        // the session.
        let server_queue = self.core.server_queue.changes();
        flight.chain(server_queue).chain(self.core.queue.entries()).filter(|entry| entry.is_wanted())
    }

    /// The sequence number of the last request submitted.
    pub(crate) fn last_order(self) -> u64 {
        self.core.queue.last_order()
    }

    /// The session id that a file's valid locks carry. Locks with any other id are lost.
    pub(crate) fn lock_session(self, ino: Ino) -> Option<SessionId> {
        self.core.locks.session_of(ino, self.core.session())
    }

    /// How often this client has sent its queued changes because another client wanted to read them.
    pub(crate) fn flushes(self) -> u64 {
        self.core.notifications.flushes()
    }

    /// Whether a request is queued on the server for another session's delegation.
    pub(crate) fn awaits_recall(self) -> bool {
        self.core.server_queue.entries().any(|entry| !matches!(entry.op, Op::Lock(_)))
    }

    /// No deadline is before this moment: [`Core::poll`] may wait until then.
    pub(crate) fn wake_ms(self) -> u64 {
        self.core.alarm.due_ms()
    }

    /// Whether a new request would be sent at once, or behind a short batch.
    pub(crate) fn sends_at_once(self) -> bool {
        self.core.window.log_has_capacity()
            && self.core.window.is_open(self.core.queue.front())
            && self.core.queue.is_short()
    }

    /// Whether few enough bytes await the log's acknowledgement to send more.
    pub(crate) fn has_capacity(self) -> bool {
        self.core.window.log_has_capacity()
    }

    /// Whether changes that the log has lost wait to be sent.
    pub(crate) fn is_replaying(&self) -> bool {
        self.core.queue.is_replaying()
    }

    /// Whether the log alone guarantees the locally completed changes with sequence numbers up to `up_to`.
    ///
    /// The server cannot refuse a change that was completed under a delegation and a reservation. Such a change is safe
    /// once the log has it, unless the delegation may have been revoked by then.
    pub(crate) fn stored(self, now_ms: u64, up_to: u64) -> Stored {
        if planted(Bug::SyncedBeforeStored) {
            return Stored::Safe;
        }
        let is_selected = |entry: &Entry<W>| entry.is_completed && (entry.order <= up_to || entry.is_retry);
        let is_behind = self.core.queue.entries().chain(self.core.server_queue.entries()).any(is_selected);
        let may_be_revoked = self.core.notifications.has_overdue_recall(now_ms) || self.core.grants.is_returning();
        if !self.core.is_live() || !self.core.grants.table().are_valid(now_ms) || is_behind || may_be_revoked {
            return Stored::Unknown;
        }
        self.core.window.stored(is_selected)
    }

    /// The hash of the request that a reply with this number must authenticate, if such a reply is expected.
    pub(crate) fn awaited_hash(self, session: SessionId, number: RequestNo) -> Option<[u8; 32]> {
        if self.core.session() != Some(session) {
            return None;
        }
        match self.core.lifecycle.phase() {
            Phase::Opening { .. } if number == RequestNo(0) => self.core.lifecycle.open_hash(),
            Phase::Opening { .. } if !self.core.lifecycle.is_opening_eagerly() => None,
            Phase::Opening { .. } | Phase::Live => self.core.window.hash(number),
            Phase::Login | Phase::Closed => None,
        }
    }
}
