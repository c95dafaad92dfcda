//! What the session has been delegated, as far as the order of its requests is concerned. Which things these are
//! stands with the promises, since it ends with them.
//!
//! * A push that takes back what may be delegated is confirmed behind all that has been entered, if anything of that was
//!   answered under the delegation and waits to be sent. Any other goes before what waits: on a slow link others would wait until
//!   all is there that somebody has unpacked elsewhere.
//! * So it is while something is under way that an earlier session had been answered for.
//! * Where promises end otherwise (missed pushes, a lease that ran out) the server is told, behind the same, and
//!   what answers to requests before that delegate does not count.

use proto::message::Promise;

pub(super) struct Delegations {
    /// Whether sessions are opened as ones that can be delegated something.
    pub delegable: bool,
    /// This session has been, since it last gave all up.
    has_any: bool,
    /// The server is to be told that all is given up.
    is_return_due: bool,
    /// The last word to the server that all is given up, if that is not answered.
    returning: Option<u64>,
    /// The order of the last such word: answers to what was entered before it delegate nothing.
    ignored_up_to: u64,
    /// What was entered up to there was so before the session began.
    carried_up_to: u64,
}

impl Delegations {
    pub fn new(delegable: bool) -> Delegations {
        Delegations {
            delegable,
            has_any: false,
            is_return_due: false,
            returning: None,
            ignored_up_to: 0,
            carried_up_to: 0,
        }
    }

    /// A session has been opened, which has been delegated nothing.
    pub fn begin_session(&mut self, order: u64) {
        *self = Delegations { ignored_up_to: order, carried_up_to: order, ..Delegations::new(self.delegable) };
    }

    /// Whether what the answer to this request delegates counts.
    pub fn accepts(&self, order: u64) -> bool {
        self.delegable && !self.is_return_due && order > self.ignored_up_to
    }

    /// These were delegated by the answer to a request from before the session, and do not count here. They do in the server,
    /// until it is told that all is given up.
    pub fn note_ignored(&mut self, order: u64, leases: &[Promise]) {
        self.has_any |= self.delegable && order <= self.carried_up_to && !leases.is_empty();
    }

    pub fn note_granted(&mut self, is_granted: bool) {
        self.has_any |= is_granted;
    }

    /// Whether all is being given up: what was delegated until then is not known one by one any more.
    pub fn is_returning(&self) -> bool {
        self.is_return_due || self.returning.is_some()
    }

    /// All is to be given up, if there is anything.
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

    /// The server knows that what was delegated up to there is given up.
    pub fn finish_return(&mut self, order: u64) {
        if self.returning == Some(order) {
            self.returning = None;
        }
    }
}
