//! Submits the callers' requests, waits for their replies, and withdraws a change whose caller has given up.

use super::failed_calls::{Effect, FailedCall, FailedCalls};
use super::request::Origin;
use super::{Request, Session, Submitted};
use crate::context::RequestTimes;
use crate::core::attempts::Attempts;
use crate::journal::{NameIndex, Terms};
use crate::types::reply::ReplyType;
use crate::types::{CallError, Reply, RequestOptions, SessionPosition, WaitLimit, describe};
use futures_util::FutureExt;
use proto::clock::monotonic_ms;
use proto::message::{Extension, FeedCursor, FeedRequest, FeedResponse, Mark, Op, Outcome, Refusal, Upload, View};
use proto::{Epoch, NamespaceId, RequestNo, SessionId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Changes stop completing locally while one has been unsent for this long. A recall waits for all of them, and after
/// 10 s the server revokes the delegation and the locks.
const MAX_UNSENT_MS: u64 = 6_000;

const ONLINE_POLL: Duration = Duration::from_millis(50);

pub struct Requests {
    session: Arc<Session>,
    names: Arc<NameIndex>,
    pub(crate) failed_calls: Arc<FailedCalls>,
}

impl Requests {
    pub(crate) fn new(session: Arc<Session>, names: Arc<NameIndex>, failed_calls: Arc<FailedCalls>) -> Requests {
        Requests { session, names, failed_calls }
    }

    /// Queues a request. The server applies requests in the order of submission. Dropping the result does not undo the
    /// request. Beyond 65,536 queued requests, the result is [`CallError::Overloaded`].
    pub fn submit(&self, request: impl Into<Request>) -> Submitted {
        self.session.submit(request.into())
    }

    /// Submits several requests in as few records as possible. The iterator must not call the client.
    pub fn submit_all(&self, requests: impl IntoIterator<Item = impl Into<Request>>) -> Vec<Submitted> {
        self.session.run_step(|state, now_ms, actions| {
            let submit = |request: Request| {
                let (caller, mut submitted) = self.session.begin(&request);
                (submitted.is_local, submitted.order) =
                    self.session.enqueue(state, now_ms, Some(caller), request, actions);
                submitted
            };
            requests.into_iter().map(Into::into).map(submit).collect()
        })
    }

    /// Submits a request only if it can complete locally. `is_reserved` if it spends a reservation.
    pub fn submit_local(&self, request: Request, is_reserved: bool) -> Option<Submitted> {
        let (session, Request { op, payload, options, .. }) = (&self.session, request);
        let options = options?;
        // Other operations have a field for this.
        let is_reserved_clone = is_reserved && matches!(op, Op::Upload(Upload::Clone { .. }));
        let (caller, mut submitted) = Submitted::new(&op);
        (submitted.is_local, submitted.order) = session.run_step(|state, now_ms, actions| {
            options.local.as_ref().filter(|used| session.is_covered(state, used, &op))?;
            let mut origin = Origin::Plain;
            // Without a journal entry its caller must wait, and must be able to withdraw it.
            if op.outlives_session() {
                let (journal, seen) =
                    (session.retention.journal()?, options.known.unwrap_or(state.core.status().position()).seen);
                let RequestOptions { time, only_in, .. } = options;
                let follows = state.core.incomplete.last_released(&op);
                let terms = Terms { time, only_in, seen, follows, is_reserved_clone };
                let journaled = journal.request(&op, &payload, terms);
                let Some(journaled) = journaled else {
                    journal.unjournaled_done(&op);
                    return None;
                };
                origin = Origin::Journal { journaled, done_in: None, attempts: Attempts::default(), is_reserved_clone };
            }
            Some(session.journal_and_submit(state, now_ms, (Some(caller), op, payload), options, origin, actions))
        })?;
        session.context.counters.requests.fetch_add(1, Ordering::Relaxed);
        Some(submitted)
    }

    /// Submits a request and waits for the reply. If the caller gives up, a change other than a write is withdrawn,
    /// unless Kafka already has it.
    pub async fn call(&self, request: impl Into<Request>, wait_limit: &WaitLimit) -> Result<Reply, CallError> {
        let submitted = self.submit(request.into().awaited());
        self.session.wait_for(submitted, wait_limit).await
    }

    /// [`Requests::call`] in a record that concurrent calls share. The request is not journaled, and later ones can
    /// overtake it.
    pub async fn call_batched(&self, request: impl Into<Request>, wait_limit: &WaitLimit) -> Result<Reply, CallError> {
        let submitted = self.session.submit_batched(request.into()).await;
        self.session.wait_for(submitted, wait_limit).await
    }

    /// [`Requests::call`] for a caller that needs only the outcome.
    pub async fn ask<T: ReplyType>(&self, request: impl Into<Request>, wait_limit: &WaitLimit) -> Result<T, CallError> {
        Ok(self.call(request, wait_limit).await?.typed()?.outcome)
    }

    /// Sends a change feed request, and repeats it while the server replies `Indexing`. A request with `wait` has no
    /// timeout. The session gets no leases afterwards.
    pub async fn feed(&self, request: FeedRequest) -> Result<FeedResponse, CallError> {
        let waits = request.waits();
        loop {
            let wait_limit = self.session.context.wait_limit();
            let wait_limit = if waits { wait_limit.without_timeout() } else { wait_limit };
            match self.ask(Extension::Feed(request.clone()), &wait_limit).await {
                Ok(FeedResponse::Indexing) => {}
                // An abandoned feed request of this session was resent, and has displaced this one.
                Err(error) if error.refusal() == Some(Refusal::Cancelled) => {}
                response => return response,
            }
        }
    }

    /// Queries single files, in a record that concurrent requests share.
    pub async fn query_feed(&self, request: FeedRequest) -> Result<FeedResponse, CallError> {
        Ok(self.call_batched(Extension::Feed(request), &self.session.context.wait_limit()).await?.typed()?.outcome)
    }

    pub async fn feed_head(&self) -> Result<(FeedCursor, Epoch), CallError> {
        match self.feed(FeedRequest::Head { since: None }).await? {
            FeedResponse::Head { cursor, epoch } => Ok((cursor, epoch)),
            _ => Err(CallError::WrongAnswer { op: "feed" }),
        }
    }

    /// Waits for `work` that depends on requests. The timeout restarts while earlier requests make progress.
    pub async fn wait<T>(&self, work: impl Future<Output = T>, wait_limit: &WaitLimit) -> Result<T, CallError> {
        wait_limit.wait_while(work, self.gone_up()).await
    }

    /// Waits while the client is offline. Call this before a change. If only the server is down, Kafka would store the
    /// change, which could not be withdrawn then.
    pub async fn wait_until_online(&self, wait_limit: &WaitLimit) -> Result<(), CallError> {
        if !self.session.is_offline() {
            return Ok(());
        }
        let online = async {
            while self.session.is_offline() {
                tokio::time::sleep(ONLINE_POLL).await;
            }
        };
        self.wait(online, wait_limit).await
    }

    /// A progress counter for the caller of the last submitted request. It rises while chunks are uploaded and earlier
    /// requests advance. Later requests do not count, because they could keep a call from timing out in a server
    /// outage.
    pub fn gone_up(&self) -> impl Fn() -> u64 + use<'_> {
        self.session.progress()
    }

    /// Sends the requests that are held back for a batch, because a caller waits. Counts in [`crate::Counters::waits`].
    pub fn somebody_waits(&self) {
        self.session.caller_waits();
    }

    /// Counts in [`crate::Counters::waits`] a round trip that needs no held request, such as a download.
    pub fn count_wait(&self) {
        self.session.context.counters.waits.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether a request submitted now would be sent without noticeable queueing.
    pub fn sends_at_once(&self) -> bool {
        self.session.inspect(|core| core.status().sends_at_once())
    }

    /// The live session and the highest log position seen.
    pub fn known(&self) -> SessionPosition {
        self.session.inspect(|core| core.status().position())
    }

    /// The session that opened last. Its id is part of the chunk names of inline content.
    pub fn session(&self) -> Option<SessionId> {
        self.session.context.link().map(|link| link.session)
    }

    /// Whether changes under a delegation may complete locally right now. That needs a journal and a short backlog.
    pub fn may_answer(&self) -> bool {
        self.session.retention.journal().is_some()
            && monotonic_ms() < self.session.unsent_since_ms.load(Ordering::Relaxed).saturating_add(MAX_UNSENT_MS)
    }

    /// Cancels a request that is queued on the server ([`super::FirstResponse::Parked`]). It ends with
    /// [`proto::message::Refusal::Cancelled`], unless the server executes it first.
    pub fn cancel(&self, session: SessionId, number: RequestNo) {
        self.session.run_step(|state, now_ms, actions| {
            if state.core.session() == Some(session) {
                state.core.cancel(now_ms, number, actions);
            }
        });
    }

    /// Withdraws the change `op`. The future reports its fate, and gives the reply if it took effect.
    pub fn withdraw(&self, op: &Op, mut submitted: Submitted) -> impl Future<Output = Option<Reply>> + use<> {
        self.session.withdraw(&submitted);
        let (calls, known) = (Arc::clone(&self.failed_calls), (&mut submitted).now_or_never());
        let call = self.add_failed_call(op, known.as_ref().map_or(Effect::Pending, effect_of));
        async move {
            if let Some(result) = known {
                return result.ok();
            }
            let result = submitted.await;
            calls.update(call, effect_of(&result));
            result.ok()
        }
    }

    /// Reports a change that ended with `result`, and whose caller gets an error.
    pub fn report_failed_call(&self, op: &Op, result: &Result<Reply, CallError>) {
        if let effect @ (Effect::Applied | Effect::Unknown) = effect_of(result) {
            self.add_failed_call(op, effect);
        }
    }

    /// Whether the fate of a withdrawn change is still open.
    pub fn is_withdrawing(&self) -> bool {
        self.session.inspect(|core| core.status().pending().any(|entry| entry.is_withdrawn))
    }

    /// The latest filesystem calls that returned an error, but took effect or may do so. Each line names the path.
    pub fn failed_calls(&self) -> Vec<String> {
        self.failed_calls_in(self.session.context.identity.namespace)
    }

    /// [`Requests::failed_calls`] for any share that was opened through this client's home.
    pub fn failed_calls_in(&self, namespace: NamespaceId) -> Vec<String> {
        self.failed_calls.of(namespace)
    }

    /// Makes all reads show the tree at `mark`; changes and locks are refused. Call this before the first read, on a
    /// client without a journal.
    pub fn pin(&self, mark: Mark) {
        self.session.state().core.pinned = Some(mark);
    }

    /// The mark given to [`Requests::pin`].
    pub fn pinned(&self) -> Option<Mark> {
        self.session.inspect(|core| core.pinned)
    }

    /// Makes metadata reads recall no delegation. They can then lack changes that a mount has completed locally, so the
    /// caller must follow the change feed, which announces those changes when they arrive.
    pub fn skip_recalls(&self) {
        self.session.state().core.skips_recalls = true;
    }

    pub(crate) fn set_lender(&self, lender: Option<SessionId>) {
        self.session.state().core.lender = lender;
    }

    pub(crate) fn has_lender(&self) -> bool {
        self.session.inspect(|core| core.lender.is_some())
    }

    /// After [`Requests::skip_recalls`]: runs one metadata read that does wait for mounts' locally completed changes.
    /// Returns `None` if its subject does not exist, or if all reads wait anyway.
    pub async fn catch_up(&self, view: View) -> Result<Option<Outcome>, CallError> {
        let submitted = self.session.run_step(|state, now_ms, actions| {
            std::mem::take(&mut state.core.skips_recalls).then(|| {
                let request = Request::internal(view);
                let (caller, mut submitted) = self.session.begin(&request);
                (_, submitted.order) = self.session.enqueue(state, now_ms, Some(caller), request, actions);
                state.core.skips_recalls = true;
                submitted
            })
        });
        let Some(submitted) = submitted else { return Ok(None) };
        match self.session.wait_for(submitted, &self.session.context.wait_limit()).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::Stale)) => Ok(None),
            reply => Ok(Some(reply?.outcome)),
        }
    }

    /// How often this client has sent its queued changes because another client wanted to read them.
    pub fn flushes(&self) -> u64 {
        self.session.inspect(|core| core.status().flushes())
    }

    /// Whether a request is queued on the server for another session's delegation.
    pub fn awaits_recall(&self) -> bool {
        self.session.inspect(|core| core.status().awaits_recall())
    }

    /// From now on, adds the time of each change and close report to `times`. Only the first call counts.
    pub fn record_times(&self, times: Arc<RequestTimes>) {
        self.session.context.request_times.get_or_init(|| times);
    }

    pub fn recorded_times(&self) -> Option<Arc<RequestTimes>> {
        self.session.context.request_times.get().cloned()
    }

    fn add_failed_call(&self, op: &Op, effect: Effect) -> FailedCall {
        let description = describe(op, |ino| self.names.path(ino));
        self.failed_calls.add(self.session.context.identity.namespace, description, effect)
    }
}

fn effect_of(result: &Result<Reply, CallError>) -> Effect {
    match result {
        Ok(_) => Effect::Applied,
        Err(CallError::SessionLost | CallError::Closed) => Effect::Unknown,
        Err(_) => Effect::Withdrawn,
    }
}
