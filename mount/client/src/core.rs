//! A session's decisions: request numbers, flow control, resends, notifications, renewals and recovery.
//!
//! The core has no clock, thread, randomness or I/O, so it runs in the simulator. Messages and the time (in monotonic
//! milliseconds) are arguments, and [`Action`]s are the output. Invariants:
//!
//! * A request's frame is sealed once and resent unchanged, unless the change is withdrawn.
//! * A request of a session that may have ended is replayed only if the reply to the next session's open shows that it
//!   was not applied.
//! * Each submitted request gets exactly one result.
//!
//! [`Core`] coordinates components that keep their state private and never call it. Its methods are grouped by path:
//! [`send`] for requests, [`receive`] for replies and notifications, [`replace`] for a change of session, and
//! [`durability`] for acknowledged changes. This file has the timer, and [`Status`] the queries.

mod alarm;
pub(super) mod attempts;
mod close_reports;
pub(super) mod content;
mod durability;
mod entry;
mod grants;
pub(super) mod incomplete;
mod joined;
mod lifecycle;
mod liveness;
mod locks;
mod notifications;
mod pace;
mod queue;
mod receive;
mod renewals;
mod replace;
mod retained;
mod round_trips;
mod send;
mod server_queue;
mod sizes;
mod status;
mod window;
mod withdraw;

#[cfg(test)]
mod tests;

pub(crate) use entry::{Entry, Journaled, Waiter, is_buffered_write};
pub(crate) use queue::BATCH_IDLE_MS;
pub use round_trips::RoundTrips;
pub(super) use window::Stored;

use super::leases::{Invalidation, Leases};
use super::types::{CallError, Reply};
use alarm::Alarm;
use bytes::Bytes;
use close_reports::CloseReports;
use grants::Grants;
use incomplete::IncompleteFiles;
use lifecycle::{Lifecycle, Phase};
use liveness::Liveness;
use locks::HeldLocks;
use notifications::Notifications;
use proto::chunk::ChunkName;
use proto::message::{Ended, Envelope, Mark, Open, PerResource, Request, Resource};
use proto::seal::SealError;
use proto::{Epoch, RequestNo, SessionId};
use queue::Queue;
use renewals::Renewals;
use retained::Retained;
use server_queue::ServerQueue;
use sizes::FileSizes;
use status::Status;
use std::sync::Arc;
use window::Window;

/// Encrypts a session's records, so that the core needs no keys.
pub(crate) trait Seal: Send {
    /// The log's epoch in which the session lives.
    fn epoch(&self) -> Epoch;
    fn open(&mut self, body: &Open) -> Result<Bytes, SealError>;
    fn request(&mut self, number: RequestNo, body: &Request, payload: &[u8]) -> Result<Bytes, SealError>;
    fn envelope(&mut self, number: RequestNo, body: &Envelope, payload: &[u8]) -> Result<Bytes, SealError>;
}

/// The limits that the server has set for a session at login.
#[derive(Clone, Copy)]
pub(crate) struct SessionLimits {
    /// The limit on requests in flight.
    pub window: usize,
    /// Bounds the bytes in flight on the embedded broker, which drops old records even if they are unread.
    pub window_bytes: Option<usize>,
    /// See [`proto::message::LoginDone::quote_ms`].
    pub reference_ttl_ms: u64,
}

/// An effect that the core's caller must carry out. Actions are ordered.
#[expect(clippy::large_enum_variant, reason = "it lives for a moment; a box would cost each request an allocation")]
pub(crate) enum Action<W> {
    /// Append the frame to the session's request partition, after all earlier frames. The journal must first record the
    /// session and request number of each change in it.
    Send {
        number: RequestNo,
        frame: Bytes,
        journaled: Vec<Journaled>,
        is_resend: bool,
        /// The frame may travel on another connection, in a record of its own.
        is_unordered: bool,
    },
    /// The server did not execute these changes. The journal must record that before the reply is acknowledged. The
    /// server then forgets the reply, and a later mount would take the changes for applied.
    NotSent(Vec<Journaled>),
    /// A request has its final result.
    Done {
        entry: Entry<W>,
        result: Result<Reply, CallError>,
    },
    /// The session is live, and the requests of the `ended` sessions are completed or queued again. `limited` marks the
    /// resources that have a quota.
    Opened {
        ended: Vec<Ended>,
        limited: PerResource<bool>,
    },
    QuotaSet(Resource),
    /// The server recalls the unused part of the quota reservation.
    ReturnReservation(Resource),
    Invalidate(Invalidation),
    /// [`Status::wants_session`] has become true.
    WantSession,
    /// [`Core::stale_chunks`] is not empty.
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
    close_reports: CloseReports,
    pub retained: Retained<W>,
    pub incomplete: IncompleteFiles,
    pub sizes: FileSizes,
    /// `None` until the session's first reply.
    pub round_trips: Option<RoundTrips>,
    /// See [`super::Requests::skip_recalls`].
    pub skips_recalls: bool,
    /// See [`crate::Client::read_as_of_loan`].
    pub lender: Option<SessionId>,
    /// See [`crate::Start::is_eager`].
    pub is_eager: bool,
    /// See [`super::Requests::pin`].
    pub pinned: Option<Mark>,
    alarm: Alarm,
}

impl<W: Waiter> Core<W> {
    /// A core without a session. `predecessors` are the sessions of the adopted journals. With `delegable`, its
    /// sessions accept delegations.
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
            close_reports: CloseReports::default(),
            retained: Retained::default(),
            incomplete: IncompleteFiles::default(),
            sizes: FileSizes::default(),
            round_trips: None,
            skips_recalls: false,
            lender: None,
            is_eager: false,
            pinned: None,
            alarm: Alarm::new(u64::MAX),
        }
    }

    pub(crate) fn status(&self) -> Status<'_, W> {
        Status { core: self }
    }

    /// The session that is live or opening.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.lifecycle.session()
    }

    /// Handles the deadlines that have passed.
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

    pub(crate) fn is_live(&self) -> bool {
        self.lifecycle.phase() == Phase::Live
    }

    /// Sets the number of open inodes. While there are any, leases are renewed.
    pub(crate) fn set_open_inodes(&mut self, now_ms: u64, count: usize) {
        if self.renewals.set_open_inodes(count) {
            // The renewal may now be due earlier. Setting the alarm to `now_ms` would wake the timer for each new file.
            self.alarm.wake_at(self.renewal_ms().max(now_ms));
        }
    }

    /// Sets the number of extra connections that carry requests.
    pub(crate) fn set_request_connections(&mut self, count: usize) {
        self.window.set_extra_connections(count);
    }

    pub(crate) fn is_reclaiming(&self) -> bool {
        self.locks.is_reclaiming()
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
