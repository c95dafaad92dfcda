//! What a session on one partition decides: numbering, the window, resending,
//! acknowledging, pushes, renewals, and what to do when the session has ended.
//!
//! Pure: time (milliseconds of one monotonic clock) and messages come in as
//! arguments, [`Action`]s go out; no clock, thread, randomness or I/O inside, so
//! it runs in a simulator. Invariants:
//!
//! * A number's frame is sealed once; every resending is of the same bytes, unless the change is withdrawn.
//! * What was numbered under a session that may have ended is sent again only
//!   after its successor's open was answered, and only if it was not applied.
//! * Whoever enters a request hears of its end exactly once.
//!
//! [`Core`] coordinates components that keep their state private and never call it. Its methods are grouped by path:
//! [`send`] for requests, [`receive`] for replies and notifications, [`replace`] for a change of session, and
//! [`durability`] for acknowledged changes. This file has the timer and the status queries.

mod alarm;
pub(super) mod attempts;
mod close_reports;
pub(super) mod content;
mod durability;
mod entry;
mod grants;
pub(super) mod incomplete;
mod lifecycle;
mod liveness;
mod locks;
mod no_recall;
mod notifications;
mod queue;
mod receive;
mod renewals;
mod replace;
mod retained;
mod round_trips;
mod send;
mod server_queue;
mod window;
mod withdraw;

#[cfg(test)]
mod tests;

pub(crate) use entry::{Entry, Journaled, Waiter, is_buffered_write};
pub(crate) use queue::BATCH_IDLE_MS;
pub use round_trips::RoundTrips;
pub(super) use window::Stored;

use super::leases::{Invalidation, Leases};
use super::types::{CallError, Reply, SessionPosition};
use alarm::Alarm;
use bytes::Bytes;
use close_reports::CloseReports;
use grants::Grants;
use incomplete::IncompleteFiles;
use lifecycle::{Lifecycle, Phase};
use liveness::Liveness;
use locks::HeldLocks;
use no_recall::NoRecall;
use notifications::Notifications;
use proto::chunk::ChunkName;
use proto::message::{Each, Ended, Envelope, Mark, Op, Open, Request, Resource};
use proto::seal::SealError;
use proto::{Epoch, Ino, RequestNo, SessionId};
use queue::Queue;
use renewals::Renewals;
use retained::Retained;
use server_queue::ServerQueue;
use std::sync::Arc;
use window::Window;

/// Seals a session's records. The only part of the session that the core does
/// not see through.
pub(crate) trait Seal: Send {
    /// The log's epoch in which the session lives.
    fn epoch(&self) -> Epoch;
    fn open(&mut self, body: &Open) -> Result<Bytes, SealError>;
    fn request(&mut self, number: RequestNo, body: &Request, payload: &[u8]) -> Result<Bytes, SealError>;
    fn envelope(&mut self, number: RequestNo, body: &Envelope, payload: &[u8]) -> Result<Bytes, SealError>;
}

/// What the server lets a session do, as the login has told.
#[derive(Clone, Copy)]
pub(crate) struct SessionLimits {
    /// Requests that may be unanswered.
    pub window: usize,
    /// Bounds the bytes of unanswered requests on the embedded broker, which drops old records even if they are unread.
    pub window_bytes: Option<usize>,
    /// See [`proto::message::LoginDone::quote_ms`].
    pub reference_ttl_ms: u64,
}

/// What the world is to do, in this order.
#[expect(clippy::large_enum_variant, reason = "it lives for a moment; a box would cost each request an allocation")]
pub(crate) enum Action<W> {
    /// Append the frame to the session's request partition, behind all sent before. The journal entries of the changes
    /// in it must be told the session and number first.
    Send {
        number: RequestNo,
        frame: Bytes,
        journaled: Vec<Journaled>,
        /// It was sent before.
        is_resend: bool,
    },
    /// What these were sent as has come to nothing. Their journals must be told before the server hears that its word has been
    /// taken: it forgets it then, and would be thought to have applied them.
    NotSent(Vec<Journaled>),
    /// The entry's end.
    Done {
        entry: Entry<W>,
        result: Result<Reply, CallError>,
    },
    /// The session lives. `ended` are the sessions that it replaces; what was under way in them has been
    /// seen to. `limited` says what there is a quota of.
    Opened {
        ended: Vec<Ended>,
        limited: Each<bool>,
    },
    /// A quota has been set.
    QuotaSet(Resource),
    /// What is reserved and not used is to be given back.
    ReturnReservation(Resource),
    Invalidate(Invalidation),
    /// [`Core::wants_session`] has become true.
    WantSession,
    /// [`Core::stale_chunks`] has something.
    UploadStaleChunks,
    /// A server has these changes on disk, so their copies can go.
    Released(Vec<Entry<W>>),
    /// [`Core::repair`] needs this chunk's content.
    Repair(ChunkName),
    /// The log has lost acknowledged changes, which are queued again.
    Replaying {
        changes: usize,
    },
}

/// Passes each event to the components that it concerns.
pub(crate) struct Core<W> {
    lifecycle: Lifecycle,
    liveness: Liveness,
    renewals: Renewals,
    queue: Queue<W>,
    window: Window<W>,
    server_queue: ServerQueue<W>,
    locks: HeldLocks,
    grants: Grants,
    notifications: Notifications,
    no_recall: NoRecall,
    close_reports: CloseReports,
    pub retained: Retained<W>,
    pub incomplete: IncompleteFiles,
    /// Of this session, once something has been answered.
    pub round_trips: Option<RoundTrips>,
    /// See [`super::Client::pin`].
    pub pinned: Option<Mark>,
    alarm: Alarm,
}

impl<W: Waiter> Core<W> {
    /// A core without a session. `predecessors` are those of journals to be adopted.
    /// With `delegable` its sessions can be delegated what nobody else has to do with.
    pub(crate) fn new(leases: Arc<Leases>, predecessors: Vec<SessionId>, delegable: bool) -> Core<W> {
        let is_adopting = !predecessors.is_empty();
        Core {
            lifecycle: Lifecycle::new(predecessors),
            liveness: Liveness::default(),
            renewals: Renewals::default(),
            queue: Queue::new(),
            window: Window::new(),
            server_queue: ServerQueue::new(),
            locks: HeldLocks::default(),
            grants: Grants::new(leases, delegable),
            notifications: Notifications::new(is_adopting),
            no_recall: NoRecall::default(),
            close_reports: CloseReports::default(),
            retained: Retained::default(),
            incomplete: IncompleteFiles::default(),
            round_trips: None,
            pinned: None,
            alarm: Alarm::new(u64::MAX),
        }
    }

    /// The session is open or being opened.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.lifecycle.session()
    }

    pub(crate) fn position(&self) -> SessionPosition {
        SessionPosition { session: self.session().filter(|_| self.is_live()), seen: self.grants.seen() }
    }

    /// Since when something waits to be sent that its program was told is done, the oldest of it.
    pub(crate) fn unsent_since_ms(&self) -> u64 {
        self.queue.front().filter(|entry| entry.is_completed).map_or(u64::MAX, |entry| entry.submitted_ms)
    }

    /// Does what is due by now.
    pub(crate) fn poll(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if self.liveness.poll(now_ms, self.lifecycle.phase()) {
            out.push(Action::WantSession);
        }
        match self.lifecycle.phase() {
            Phase::Login | Phase::Closed => {}
            Phase::Opening { since_ms } if self.liveness.abandons_open(now_ms, since_ms) => {
                self.end_session(now_ms, out)
            }
            Phase::Opening { .. } => out.extend(self.lifecycle.resend_open(now_ms)),
            Phase::Live => {
                self.resend_due(now_ms, out);
                self.flush(now_ms, out);
                self.renew(now_ms, out);
                self.send_ready(now_ms, out);
            }
        }
        self.alarm = Alarm::new(self.next_deadline_ms());
    }

    /// No deadline is before this moment: [`Core::poll`] may wait until then.
    pub(crate) fn wake_ms(&self) -> u64 {
        self.alarm.due_ms()
    }

    /// A login is needed: there is no session, or none that answers.
    pub(crate) fn wants_session(&self) -> bool {
        self.liveness.wants_login(self.lifecycle.phase())
    }

    pub(crate) fn is_live(&self) -> bool {
        self.lifecycle.phase() == Phase::Live
    }

    pub(crate) fn open_inodes(&self) -> usize {
        self.renewals.open_inodes()
    }

    /// How many inodes are open: while there are any, promises are kept up.
    pub(crate) fn set_open_inodes(&mut self, now_ms: u64, count: usize) {
        if self.renewals.set_open_inodes(count) {
            // It may be due earlier from now on: not by now, or each file that is made and closed would wake somebody.
            self.alarm.wake_at(self.renewal_ms().max(now_ms));
        }
    }

    /// Since when nothing has been heard although asked, if that is too long.
    pub(crate) fn offline_since_ms(&self) -> Option<u64> {
        self.liveness.offline_since_ms()
    }

    /// Since when a request has been in flight without any word from the server.
    pub(crate) fn silent_since_ms(&self) -> Option<u64> {
        self.liveness.silent_since_ms()
    }

    pub(crate) fn last_received_ms(&self) -> u64 {
        self.liveness.last_received_ms()
    }

    /// Requests of callers that are not answered, in order; no looks that nobody waits for any more, and no merges.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &Entry<W>> {
        let flight = self.window.entries().flat_map(Entry::all);
        // A lock that is waited for is nothing that is still to be done; a change that waits in the server ends with the session.
        let server_queue = self.server_queue.changes();
        flight.chain(server_queue).chain(self.queue.entries()).filter(|entry| entry.is_wanted())
    }

    /// The order of the last request entered.
    pub(crate) fn last_order(&self) -> u64 {
        self.queue.last_order()
    }

    /// The id that a file's valid locks go by. Locks under any other id are lost.
    pub(crate) fn lock_session(&self, ino: Ino) -> Option<SessionId> {
        self.locks.session_of(ino, self.session())
    }

    pub(crate) fn is_reclaiming(&self) -> bool {
        self.locks.is_reclaiming()
    }

    /// How often this client has flushed for a reader.
    pub(crate) fn flushes(&self) -> u64 {
        self.notifications.flushes()
    }

    /// Whether a request is queued on the server for another session's delegation.
    pub(crate) fn awaits_recall(&self) -> bool {
        self.server_queue.entries().any(|entry| !matches!(entry.op, Op::Lock(_)))
    }

    /// Returns the previous setting.
    pub(crate) fn skip_recalls_from(&mut self, from_ms: Option<u64>) -> Option<u64> {
        self.no_recall.set(from_ms)
    }

    fn next_deadline_ms(&self) -> u64 {
        let mut next = self.liveness.deadline_ms(self.lifecycle.phase());
        match self.lifecycle.phase() {
            Phase::Login | Phase::Closed => {}
            Phase::Opening { .. } => {
                next = next.min(self.lifecycle.resend_due_ms());
            }
            Phase::Live => {
                next = next.min(self.window.deadline_ms(self.liveness.last_received_ms()));
                next = next.min(self.notifications.deadline_ms());
                next = next.min(self.queue.deadline_ms());
                if !self.window.is_renewing() {
                    next = next.min(self.renewal_ms()).min(self.query_due_ms());
                }
            }
        }
        next
    }

    /// When the next renewal is due if nothing else is sent before.
    fn renewal_ms(&self) -> u64 {
        self.renewals.due_ms(self.grants.table().last_used_ms())
    }
}
