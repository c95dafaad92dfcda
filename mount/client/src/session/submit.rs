//! The path of a request into the journal and the core, and the withdrawal of a change whose caller has given up.
//!
//! A change whose caller was told of success is never withdrawn.

use super::request::{Origin, is_withdrawable};
use super::waiter::Caller;
use super::{Request, Session, State, Submitted};
use crate::core::attempts::Attempts;
use crate::core::incomplete::NO_SESSION;
use crate::core::{Action, Entry};
use crate::journal::Terms;
use crate::retention::PROVISIONAL;
use crate::types::{CallError, ConnectError, Reply, RequestOptions, UsedDelegations, WaitLimit};
use bytes::Bytes;
use proto::Time;
use proto::log::Topic;
use proto::message::{Extension, FeedRequest, Op, SessionOp};
use std::sync::atomic::Ordering;

impl Session {
    /// See [`super::Requests::submit`].
    pub fn submit(&self, request: Request) -> Submitted {
        let is_accepted = matches!(request.origin, Origin::Accepted);
        let (caller, mut submitted) = self.begin(&request);
        (submitted.is_local, submitted.order) =
            self.run_step(|state, now_ms, actions| self.enqueue(state, now_ms, Some(caller), request, actions));
        if is_accepted {
            self.send_held();
        }
        submitted
    }

    /// See [`super::Requests::call_batched`].
    pub async fn submit_batched(&self, request: Request) -> Submitted {
        self.batcher.submit(self, request).await
    }

    /// Submits a request whose reply is not needed.
    pub fn notify(&self, op: SessionOp) {
        self.run_step(|state, now_ms, actions| self.enqueue(state, now_ms, None, op.into(), actions));
    }

    /// Tells the change feed which files are finished, behind all earlier requests.
    pub fn report(&self, report: FeedRequest) -> Submitted {
        self.submit(Request::internal(Extension::Feed(report)))
    }

    pub async fn wait_for(&self, mut submitted: Submitted, wait_limit: &WaitLimit) -> Result<Reply, CallError> {
        self.caller_waits();
        let waited = wait_limit.wait_while(&mut submitted, self.progress()).await;
        waited.inspect_err(|_| self.withdraw(&submitted)).map_err(|error| self.root_cause(error))?
    }

    /// Until an eager session opens, it has sent no change, and a timeout means what it does in a login.
    fn root_cause(&self, error: CallError) -> CallError {
        let is_opening = self.context.is_eager && self.context.counters.sessions.load(Ordering::Relaxed) == 0;
        let (CallError::TimedOut { waited }, true) = (&error, is_opening) else { return error };
        let is_kafka_silent = self.state().appends.is_waiting();
        match crate::kafka::outage(&self.context.config, is_kafka_silent, *waited) {
            ConnectError::Log(error) => CallError::Log(error),
            error => CallError::NotOpened { reason: error.to_string() },
        }
    }

    /// Keeps a change from taking effect, unless Kafka has it. `submitted` then resolves to its fate.
    pub fn withdraw(&self, submitted: &Submitted) {
        let is_in_producer = self.run_step(|state, now_ms, actions| {
            let entry = state.core.status().pending().find(|entry| entry.first_order == submitted.order);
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

    /// Counts a request, and makes the channel for its reply.
    pub(super) fn begin(&self, request: &Request) -> (Caller, Submitted) {
        self.context.counters.requests.fetch_add(request.is_counted.into(), Ordering::Relaxed);
        Submitted::new(&request.op)
    }

    /// Returns whether the request completed locally, and its sequence number.
    pub(super) fn enqueue(
        &self,
        state: &mut State,
        now_ms: u64,
        waiter: Option<Caller>,
        Request { op, payload, options, extension, assumes, origin, .. }: Request,
        actions: &mut Vec<Action<Caller>>,
    ) -> (bool, u64) {
        let options = options.unwrap_or_else(|| self.context.request_options());
        if extension.is_none() && assumes.is_none() {
            let options = self.checked_options(state, &op, options);
            return self.journal_and_submit(state, now_ms, (waiter, op, payload), options, origin, actions);
        }
        if let Some(times) = self.context.request_times.get() {
            times.add(options.time);
        }
        // On replay, the server needs `seen` to refuse a rename after a failed write.
        let (time, seen) = (options.time, state.core.status().position().seen);
        let only_in = if assumes.is_some() && state.core.incomplete.rejects(&op) { Some(NO_SESSION) } else { None };
        let entry = Entry { waiter, extension, assumes, payload, time, seen, only_in, ..Entry::internal(op, now_ms) };
        (false, state.core.submit(now_ms, entry, actions))
    }

    /// Adjusts a request's options to the session's current state.
    fn checked_options(&self, state: &mut State, op: &Op, mut options: RequestOptions) -> RequestOptions {
        // The server checks a change from an earlier session for conflicts and may refuse it, so it cannot complete
        // locally.
        let is_earlier = options.known.is_some_and(|known| known.session != state.core.status().position().session);
        if state.core.incomplete.rejects(op) {
            (options.only_in, options.local) = (Some(NO_SESSION), None);
        }
        options.local.take_if(|used| is_earlier || !self.is_covered(state, used, op));
        options
    }

    /// Whether the delegation still covers the request. This needs the lock, or a recall could be confirmed first.
    pub(super) fn is_covered(&self, state: &mut State, used: &UsedDelegations, op: &Op) -> bool {
        let may_be_refused = op.adds_unreserved_metadata() && state.core.retained.is_server_full();
        let may_be_refused = may_be_refused || state.core.incomplete.rejects(op);
        used.as_of == self.leases.table.as_of() && !may_be_refused && !state.core.may_queue_behind(op)
    }

    /// Journals and queues a request. Returns whether it completed locally, and its sequence number. `local` must have
    /// passed [`Session::is_covered`].
    pub(super) fn journal_and_submit(
        &self,
        state: &mut State,
        now_ms: u64,
        (waiter, op, payload): (Option<Caller>, Op, Bytes),
        RequestOptions { time, only_in, local, known }: RequestOptions,
        origin: Origin,
        actions: &mut Vec<Action<Caller>>,
    ) -> (bool, u64) {
        let (local, delegations) = (local.is_some(), local.map_or(Vec::new(), |used| used.under));
        // This runs under the lock, so that the journal has the changes in the order of submission.
        let outlives_session = op.outlives_session();
        if let Some(times) = self.context.request_times.get().filter(|_| op.is_change()) {
            times.add(time);
        }
        let now = state.core.status().position();
        let known = known.unwrap_or(now);
        let (is_provisional, is_accepted) = (matches!(origin, Origin::Provisional), matches!(origin, Origin::Accepted));
        let is_reserved_clone = matches!(origin, Origin::Journal { is_reserved_clone: true, .. });
        let (journaled, done_in, attempts) = match origin {
            Origin::Journal { journaled, done_in, attempts, .. } => (Some(journaled), done_in, attempts),
            _ => {
                let journal = self.retention.journal().filter(|_| outlives_session);
                let bound_to = if is_provisional { Some(PROVISIONAL) } else { only_in };
                let follows = state.core.incomplete.last_released(&op);
                let terms = Terms { time, only_in: bound_to, seen: known.seen, follows, is_reserved_clone: false };
                let journaled = journal.and_then(|journal| journal.request(&op, &payload, terms));
                (journaled, None, Attempts::default())
            }
        };
        #[cfg(feature = "simulation")]
        {
            let is_bound = only_in.is_some();
            proto::simulation::seen(&proto::simulation::Observation::Entered {
                time,
                op: &op,
                is_bound,
                is_local: local,
            });
        }
        let entry = Entry {
            waiter,
            extension: is_reserved_clone.then(|| Box::new(Extension::Reserved)),
            payload,
            time,
            journaled,
            only_in,
            is_completed: local || is_accepted,
            is_provisional,
            local,
            delegations,
            seen: known.seen,
            is_carried_over: known.session != now.session,
            done_in,
            attempts,
            ..Entry::internal(op, now_ms)
        };
        let order = state.core.submit(now_ms, entry, actions);
        (local && (journaled.is_some() || !outlives_session), order)
    }
}

/// Tells the simulator's checks that a change need not reach the server.
#[cfg_attr(not(feature = "simulation"), expect(unused_variables))]
pub fn note_withdrawn(time: Time, op: &Op) {
    #[cfg(feature = "simulation")]
    proto::simulation::seen(&proto::simulation::Observation::Entered { time, op, is_bound: true, is_local: false });
}
