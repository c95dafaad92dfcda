//! Decides which replies may grant delegations, and when the session returns them all. The lease table lists the
//! delegations, because each ends with its lease.
//!
//! When leases end without a recall, by expiry or a missed notification, the session returns all delegations with a
//! request behind the queued changes. It ignores the delegations in the replies to all earlier requests.

use proto::message::Lease;

#[derive(Default)]
pub(super) struct Delegations {
    /// Whether this client's sessions accept delegations.
    pub delegable: bool,
    /// The server has granted a delegation since the session last returned them all.
    has_any: bool,
    /// A request that returns all delegations must be queued.
    is_return_due: bool,
    /// The sequence number of the request that returns all delegations, until its reply arrives.
    returning: Option<u64>,
    /// The delegations in replies to requests up to this sequence number are ignored.
    ignored_up_to: u64,
    /// Requests up to this sequence number were submitted before the session began.
    carried_up_to: u64,
}

impl Delegations {
    pub fn new(delegable: bool) -> Delegations {
        Delegations { delegable, ..Delegations::default() }
    }

    /// Resets the state for a new session. `order` is the sequence number of the last request submitted.
    pub fn begin_session(&mut self, order: u64) {
        *self = Delegations { ignored_up_to: order, carried_up_to: order, ..Delegations::new(self.delegable) };
    }

    /// Whether the delegations in the reply to the request with this sequence number are valid.
    pub fn accepts(&self, order: u64) -> bool {
        self.delegable && !self.is_return_due && order > self.ignored_up_to
    }

    /// Notes ignored delegations in the reply to a request from an earlier session. The server counts them until they
    /// are returned.
    pub fn note_ignored(&mut self, order: u64, leases: &[Lease]) {
        self.has_any |= self.delegable && order <= self.carried_up_to && !leases.is_empty();
    }

    pub fn note_granted(&mut self, is_granted: bool) {
        self.has_any |= is_granted;
    }

    /// Whether all delegations are being returned. The lease table no longer lists them then.
    pub fn is_returning(&self) -> bool {
        self.is_return_due || self.returning.is_some()
    }

    /// Schedules the return of all delegations, if there are any.
    pub fn schedule_return(&mut self) {
        self.is_return_due = self.has_any;
    }

    pub fn is_return_due(&self) -> bool {
        self.is_return_due
    }

    pub fn begin_return(&mut self, order: u64) {
        *self = Delegations {
            returning: Some(order),
            ignored_up_to: order,
            carried_up_to: self.carried_up_to,
            ..Delegations::new(self.delegable)
        };
    }

    /// Notes that the server has acknowledged the return request with this sequence number.
    pub fn finish_return(&mut self, order: u64) {
        if self.returning == Some(order) {
            self.returning = None;
        }
    }
}
