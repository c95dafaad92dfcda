//! What each session may do: the scope of its ticket, and the role that each request needs.
//!
//! A session keeps one role. Changing a member's role ends the member's sessions.

use super::Machine;
use super::rows::Turn;
use proto::SessionId;

impl Machine {
    /// Ends a session within one lease. The invalidations make its client notice at once.
    pub(super) fn evict(&mut self, turn: &mut Turn, id: SessionId) {
        self.clients.sessions.revoke_all(turn, id);
        self.end_when_given_back(turn, id);
    }
}
