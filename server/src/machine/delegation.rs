//! Delegations: what nobody else has to do with is left to one session (a directory, a file's content, attributes of
//! what has names in several directories). It answers for that itself, and sends what it has answered behind that, in
//! order, as requests that say so (`local`).
//!
//! * Whoever is delegated a thing is promised it too, unless it is being asked back; nobody else is.
//! * Nobody else's request shows or changes what is delegated before it is given back (`queue/waiting.rs`).
//!   The exceptions are views after a flush (`queue/flush.rs`) and views that ask for no recall.
//! * But what a session has answered itself, or enters again, does not wait for a file's content: its own delegations would be given back meanwhile,
//!   and others come first. Nor need it: whoever has the content without what covers the file answers for nothing but locks.
//! * It is asked back by the push that breaks the promise. The session confirms that only when all that it has
//!   answered itself stands in the log before the confirmation: then the delegation is over, and nothing is lost.
//! * One that ends otherwise is *forfeited*: by a deadline, or when somebody wants anything that is delegated to a session
//!   whose lease is over (until then an outage costs it nothing). What the session has answered and not sent by then may not
//!   fit any more, so from there on nothing is taken that it has answered itself, until it says that it begins anew
//!   (`Undelegated`). Once something was not taken, nothing that follows it is, answered or not, until the session is
//!   replaced: what takes effect is a prefix of what it has entered.
//! * What a session is still delegated when another one replaces it goes to that one and is asked back at once: nobody else
//!   looks before its client has sent again what had been answered and had not come, and that has taken effect.
//!   Nothing is answered under these, so they end without anything being forfeited.

use super::Machine;
use super::rows::Turn;
use super::sessions::Word;
use proto::SessionId;
use proto::message::Promise;
use proto::planted::{Bug, planted};

impl Machine {
    /// Ends a session by a decision that its client could not know of: only when it has given back what it is delegated. What it has
    /// answered for until then is in the log, or will be, and its programs may have been told that nothing can take it away.
    pub(super) fn end_when_given_back(&mut self, turn: &mut Turn, id: SessionId) {
        if !self.clients.sessions.begin_ending(turn, id) {
            self.end_session(turn, id);
        }
    }

    /// Ends those sessions whose time has come by that.
    pub(super) fn end_given_back(&mut self, turn: &mut Turn) {
        let over = self.clients.sessions.ready_to_end();
        for id in over {
            self.end_session(turn, id);
        }
    }

    /// Delegates to a session what it has just been promised, as far as nobody else has to do with it; says what it
    /// is delegated of that. What it has `made` itself it works in already, whoever waits there and whatever others have not
    /// heard yet. There are as many as promises: with the oldest of those, delegations are asked back.
    pub(super) fn delegate(&mut self, turn: &mut Turn, id: SessionId, promised: &[Promise]) -> Vec<Promise> {
        let delegations = &self.clients.sessions.live()[&id].delegations;
        if !delegations.able || delegations.word != Word::All {
            return Vec::new();
        }
        let is_ending = delegations.ends.is_some();
        let mut delegated = Vec::new();
        for thing in promised {
            if self.clients.sessions.delegated().holder(thing) != Some(id) {
                let is_free = || {
                    !is_ending
                        && !self.clients.queue.is_contended(&self.clients.sessions, self.cluster.now(), thing)
                        && self.is_left_to(thing, id)
                };
                if !turn.results.has_made(thing) && !is_free() {
                    continue;
                }
                self.clients.sessions.add_delegation(id, *thing);
                if let Promise::Content(ino) = thing {
                    self.clients.locks.content_delegated(*ino, id);
                }
            }
            delegated.push(*thing);
        }
        if is_ending {
            self.clients.sessions.recall(turn, &delegated.iter().copied().collect());
            // The push may come before the answer, which would then delegate anew what is given back.
            delegated.clear();
        }
        delegated
    }

    /// Whether nobody but this session has to do with a thing.
    fn is_left_to(&self, thing: &Promise, id: SessionId) -> bool {
        let is_promised =
            self.clients.sessions.holders_of(*thing).any(|holder| holder != id) && !planted(Bug::DelegateShared);
        let is_locked = matches!(thing, Promise::Content(ino) if self.clients.locks.is_locked_by_other(*ino, id));
        !is_promised
            && !is_locked
            && self.clients.sessions.delegated().holder(thing).is_none()
            && self.clients.sessions.waits([thing], id).is_empty()
    }
}
