//! What is kept for sessions that may not have heard it: answers that they have not acknowledged, and outcomes that they
//! have not confirmed. How many that are is bounded for each session; those of many changes, to inodes with long
//! access control lists, can be large, and a session needs no more than a few MiB of requests to have a GiB of them.
//!
//! So their bytes are bounded for all sessions together (`limits.rs`). No mount comes to that alone: as many requests as it may
//! have under way, each with as much of an answer as fits a record, are less. Beyond it the session ends for which most is kept,
//! as one does that is not heard of: what its successor needs to know is little.

use super::Machine;
use super::rows::Turn;

impl Machine {
    /// Ends sessions for which more is kept than for any other, while that is too much.
    pub(super) fn bound_kept(&mut self, turn: &mut Turn) {
        while let Some(id) = self.clients.sessions.over_budget() {
            self.end_session(turn, id);
        }
    }
}
