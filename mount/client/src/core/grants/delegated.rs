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

pub(super) struct Delegated {
    /// Whether sessions are opened as ones that can be delegated something.
    pub delegable: bool,
    /// This session has been, since it last gave all up.
    has: bool,
    /// The server is to be told that all is given up.
    due: bool,
    /// The last word to the server that all is given up, if that is not answered.
    giving_up: Option<u64>,
    /// The order of the last such word: answers to what was entered before it delegate nothing.
    from: u64,
    /// What was entered up to there was so before the session began.
    began: u64,
}

impl Delegated {
    pub fn new(delegable: bool) -> Delegated {
        Delegated { delegable, has: false, due: false, giving_up: None, from: 0, began: 0 }
    }

    /// A session has been opened, which has been delegated nothing.
    pub fn anew(&mut self, order: u64) {
        *self = Delegated { from: order, began: order, ..Delegated::new(self.delegable) };
    }

    /// Whether what the answer to this request delegates counts.
    pub fn takes(&self, order: u64) -> bool {
        self.delegable && !self.due && order > self.from
    }

    /// These were delegated by the answer to a request from before the session, and do not count here. They do in the server,
    /// until it is told that all is given up.
    pub fn pass_over(&mut self, order: u64, things: &[Promise]) {
        self.has |= self.delegable && order <= self.began && !things.is_empty();
    }

    pub fn have(&mut self, something: bool) {
        self.has |= something;
    }

    /// Whether all is being given up: what was delegated until then is not known one by one any more.
    pub fn is_giving_up(&self) -> bool {
        self.due || self.giving_up.is_some()
    }

    /// All is to be given up, if there is anything.
    pub fn give_up(&mut self) {
        self.due = self.has;
    }

    pub fn is_to_be_given_up(&self) -> bool {
        self.due
    }

    pub fn giving_up(&mut self, order: u64) {
        *self = Delegated { giving_up: Some(order), from: order, began: self.began, ..Delegated::new(self.delegable) };
    }

    /// The server knows that what was delegated up to there is given up.
    pub fn given_up(&mut self, order: u64) {
        if self.giving_up == Some(order) {
            self.giving_up = None;
        }
    }
}
