//! Classifies requests by who depends on them, and withdraws a change whose caller has given up.
//!
//! A change whose caller was told of success is never withdrawn.

use super::{Session, Submitted};
use crate::core::Journaled;
use crate::core::attempts::Attempts;
use crate::types::{CallError, Reply, RequestOptions, WaitLimit};
use bytes::Bytes;
use proto::log::Topic;
use proto::message::{Op, Upload};
use proto::{SessionId, Time};

/// Who depends on a request, which decides how it is journaled.
pub(super) enum Origin {
    Plain,
    /// See [`crate::core::Entry::is_provisional`].
    Provisional,
    /// Its caller was told of success, although no delegation covers it.
    Accepted,
    /// A journal already has the change.
    Journal {
        journaled: Journaled,
        done_in: Option<SessionId>,
        attempts: Attempts,
        is_reserved_clone: bool,
    },
}

impl Session {
    /// Submits a request whose caller waits for the reply, and calls [`Session::withdraw`] if it gives up.
    pub fn submit_awaited(&self, op: Op, payload: Bytes, options: RequestOptions) -> Submitted {
        self.submit_from(if is_withdrawable(&op) { Origin::Provisional } else { Origin::Plain }, op, payload, options)
    }

    /// Sends a change whose caller is told of success at once. Like a write, it is retried indefinitely.
    pub fn submit_accepted(&self, op: Op, options: RequestOptions) -> Submitted {
        let submitted = self.submit_from(Origin::Accepted, op, Bytes::new(), options);
        self.send_held();
        submitted
    }

    pub async fn wait_for(&self, mut submitted: Submitted, wait_limit: &WaitLimit) -> Result<Reply, CallError> {
        self.caller_waits();
        let waited = wait_limit.wait_while(&mut submitted, self.progress()).await;
        waited.inspect_err(|_| self.withdraw(&submitted))?
    }

    /// Keeps a change from taking effect, unless Kafka has it. `submitted` then resolves to its fate.
    pub fn withdraw(&self, submitted: &Submitted) {
        let is_in_producer = self.run_step(|state, now_ms, actions| {
            let entry = state.core.pending().find(|entry| entry.first_order == submitted.order);
            let Some(entry) = entry.filter(|entry| !entry.is_completed && is_withdrawable(&entry.op)) else {
                return false;
            };
            note_withdrawn(entry.time, &entry.op);
            state.core.withdraw(now_ms, submitted.order, actions)
        });
        if is_in_producer {
            // The sessions resend their other requests.
            self.context.config.log.abort_appends(Topic::Requests);
        }
    }
}

/// Tells the simulator's checks that a change need not reach the server.
#[cfg_attr(not(feature = "simulation"), expect(unused_variables))]
pub fn note_withdrawn(time: Time, op: &Op) {
    #[cfg(feature = "simulation")]
    proto::simulation::seen(&proto::simulation::Observation::Entered { time, op, is_bound: true, is_local: false });
}

/// Whether a request is withdrawn when its caller gives up. Writes and copies from another file are not, because their
/// target may have been emptied for them.
fn is_withdrawable(op: &Op) -> bool {
    match op {
        Op::Upload(Upload::Write { .. }) => false,
        Op::Upload(Upload::Clone { from, to, .. }) => from.ino == *to,
        _ => op.outlives_session(),
    }
}
