//! Runs the core: feeds it requests, replies and time, and carries out its actions. Only this module changes the core.
//!
//! Requests are numbered, journaled and queued under one lock, so the log has them in order. Callers are woken after
//! the lock is released.

mod appends;
mod batch;
mod delivery;
pub(crate) mod failed_calls;
mod handles;
mod inodes;
mod messages;
mod open_inode;
mod request;
mod requests;
mod submit;
mod timer;
mod waiter;
mod writers;

pub use handles::Handles;
pub use messages::Incoming;
pub use request::Request;
pub use requests::Requests;
pub use submit::note_withdrawn;
pub use waiter::{FirstResponse, Submitted};

use super::auth::Link;
use super::context::ClientContext;
use super::core::incomplete::{NO_SESSION, written_file};
use super::core::{Action, BATCH_IDLE_MS, Core, Entry, Stored};
use super::journal::{AdoptedEntry, Journal};
use super::leases::{Invalidation, LeaseState};
use super::retention::Retention;
use super::types::{CallError, Reply, describe};
use appends::Appends;
use batch::Batcher;
use delivery::Delivery;
use inodes::OpenInodes;
use kfs_base::mutex::lock;
use messages::SessionSeal;
pub use open_inode::OpenInode;
use proto::chunk::ChunkName;
use proto::clock::monotonic_ms;
use proto::log::Topic;
use proto::message::{Attr, Ended, Extension, FileKind, Outcome, PerResource, Resource, SessionOp};
use proto::seal::SealError;
use proto::{Ino, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use timer::Timer;
use tokio::sync::{Notify, oneshot};
use waiter::Caller;
pub use writers::WriteAccess;
use writers::Writers;

/// The sessions that the first one replaced, and the resources that have a quota.
pub type FirstOpen = (Vec<Ended>, PerResource<bool>);

pub struct Session {
    context: Arc<ClientContext>,
    pub delivery: Delivery,
    pub writers: Writers,
    leases: Arc<LeaseState>,
    me: Weak<Session>,
    state: Mutex<State>,
    batcher: Batcher,
    retention: Arc<Retention>,
    quota: OnceLock<Weak<dyn QuotaListener>>,
    /// Held while polling the appends, which keep only one waker.
    polling: tokio::sync::Mutex<()>,
    /// See `Status::unsent_since_ms`.
    unsent_since_ms: AtomicU64,
    timer: Timer,
    /// Signals that the core needs a new session.
    login_wanted: Notify,
    /// Signals that stale chunks must be uploaded again.
    upload_wanted: Notify,
}

struct State {
    core: Core<Caller>,
    link: Option<Arc<Link>>,
    /// Taken by the first `Opened`.
    opened: Option<oneshot::Sender<FirstOpen>>,
    inodes: OpenInodes,
    appends: Appends,
}

/// Receives the server's messages about quotas. It is called without the session's lock, so it may submit requests.
pub trait QuotaListener: Send + Sync {
    fn is_limited(&self, of: Resource) -> bool;
    /// The resource has a quota.
    fn on_quota_set(&self, of: Resource);
    /// The resource has a quota, and the session has reserved and inherited nothing.
    fn on_first_session(&self, of: Resource);
    /// A session has replaced an earlier one, under a quota that is known already.
    fn on_new_session(&self, of: Resource);
    /// Returns the unused part of the reservation.
    fn return_unused(&self, of: Resource);
}

impl Session {
    /// Creates a session that is not open yet. `predecessors` are the sessions of the orphaned journals to replay.
    pub fn new(
        context: &Arc<ClientContext>,
        leases: &Arc<LeaseState>,
        retention: &Arc<Retention>,
        predecessors: Vec<SessionId>,
        is_share: bool,
    ) -> (Arc<Session>, oneshot::Receiver<FirstOpen>) {
        let (opened, first_open) = oneshot::channel();
        let mut core = Core::new(Arc::clone(&leases.table), predecessors, retention.journal().is_some());
        core.is_eager = context.is_eager;
        if let Some(journal) = &context.config.journal {
            core.retained.fit_journal(journal.max_bytes);
        }
        let (inodes, appends) = Default::default();
        let state = State { core, link: None, opened: Some(opened), inodes, appends };
        let session = Arc::new_cyclic(|me| Session {
            context: Arc::clone(context),
            delivery: Delivery::new(is_share),
            writers: Writers::default(),
            leases: Arc::clone(leases),
            me: me.clone(),
            state: Mutex::new(state),
            batcher: Batcher::default(),
            retention: Arc::clone(retention),
            quota: OnceLock::new(),
            polling: tokio::sync::Mutex::default(),
            unsent_since_ms: AtomicU64::new(u64::MAX),
            timer: Timer::new(),
            login_wanted: Notify::new(),
            upload_wanted: Notify::new(),
        });
        (session, first_open)
    }

    /// Reads the core under the session's lock. `read` must not call the session.
    pub fn inspect<T>(&self, read: impl FnOnce(&Core<Caller>) -> T) -> T {
        read(&self.state().core)
    }

    /// Whether the session is live, and a cache has relied on a lease at this time or later.
    pub fn is_used_since(&self, time_ms: u64) -> bool {
        self.inspect(|core| core.status().is_used_since(time_ms))
    }

    /// Whether the server has been silent for too long while a reply was expected.
    pub fn is_offline(&self) -> bool {
        self.inspect(|core| core.status().offline_since_ms()).is_some()
    }

    /// Replaces the current session. `start_readers` runs under the lock, just before the first record is sent.
    pub async fn open(&self, link: &Arc<Link>, ticket: Vec<u8>, start_readers: impl FnOnce()) -> Result<(), SealError> {
        let seal = Box::new(SessionSeal { link: Arc::clone(link), ticket });
        if let Some(journal) = self.retention.journal() {
            journal.session(link.session);
        }
        // The kernel's entries must expire before the new session ends their delegations.
        let kept_ms = self.leases.kernel.until_ms().saturating_sub(monotonic_ms());
        if kept_ms > 0 {
            tokio::time::sleep(Duration::from_millis(kept_ms)).await;
        }
        self.run_step(|state, now_ms, actions| {
            start_readers();
            state.link = Some(Arc::clone(link));
            state.core.open(now_ms, link.session, seal, link.limits, actions)
        })
    }

    pub fn close(&self) {
        self.run_step(|state, now_ms, actions| state.core.close(now_ms, actions));
    }

    /// Resolves when `Status::wants_session` may have become true.
    pub async fn login_wanted(&self) {
        self.login_wanted.notified().await;
    }

    /// Applies the messages of one record.
    pub fn receive(&self, session: SessionId, messages: Vec<Incoming>) {
        let mut messages = messages.into_iter().peekable();
        while messages.peek().is_some() {
            self.run_step(|state, now_ms, actions| {
                while let Some(Incoming::Reply { number, hash, reply, payload }) =
                    messages.next_if(|message| matches!(message, Incoming::Reply { .. }))
                {
                    // Another session may have begun while the record was being decrypted.
                    if state.core.status().awaited_hash(session, number) == Some(hash) {
                        state.core.on_reply(now_ms, number, reply, payload, actions);
                    }
                }
            });
            // A separate step, so that the kernel is invalidated before the next message.
            if let Some(Incoming::Notification(number, body)) = messages.next() {
                self.run_step(|state, now_ms, actions| {
                    if state.core.session() == Some(session) {
                        for report in self.writers.reports(&body.push, now_ms) {
                            state.core.submit(now_ms, report, actions);
                        }
                        state.core.on_notification(now_ms, number, body, actions);
                    }
                });
            }
        }
    }

    /// Sends the pending confirmations.
    pub fn flush(&self) {
        self.run_step(|state, now_ms, actions| state.core.flush(now_ms, actions));
    }

    pub fn retain_adopted(&self, journal: &Journal, adopted: AdoptedEntry) {
        let attempts = adopted.attempts();
        let AdoptedEntry { op, payload, time, journaled, seen, is_reserved_clone, .. } = adopted;
        let extension = is_reserved_clone.then(|| Box::new(Extension::Reserved));
        let entry = Entry::internal(op, monotonic_ms());
        let entry = Entry { extension, payload, time, journaled: Some(journaled), seen, attempts, ..entry };
        match entry.is_retained(&Outcome::Done) {
            true => self.run_step(|state, now_ms, _| state.core.retain_adopted(now_ms, entry)),
            false => journal.done(journaled),
        }
    }

    pub fn finish_adoption(&self) {
        self.run_step(|state, now_ms, actions| state.core.adopted(now_ms, actions));
    }

    /// Waits until the next request references chunks that must be uploaded again.
    pub async fn stale_chunks(&self) -> BTreeSet<ChunkName> {
        loop {
            match self.inspect(Core::stale_chunks) {
                names if names.is_empty() => self.upload_wanted.notified().await,
                names => return names,
            }
        }
    }

    /// Gives each stale chunk its new name, or `None` if the client has no copy.
    pub fn rename_chunks(&self, names: &BTreeMap<ChunkName, Option<ChunkName>>) {
        self.run_step(|state, now_ms, actions| state.core.rename_chunks(now_ms, names, actions));
    }

    pub fn set_quota_listener(&self, listener: Weak<dyn QuotaListener>) {
        assert!(self.quota.set(listener).is_ok(), "a session has one quota");
    }

    /// Counts a waiting caller and sends the current batch.
    pub fn caller_waits(&self) {
        self.context.counters.waits.fetch_add(1, Ordering::Relaxed);
        self.send_held();
    }

    pub fn send_held(&self) {
        self.run_step(|state, now_ms, actions| state.core.hurry(now_ms, actions));
    }

    /// See [`Requests::gone_up`].
    pub fn progress(&self) -> impl Fn() -> u64 + use<'_> {
        let (counters, before) = (&self.context.counters, self.state().core.status().last_order().saturating_sub(1));
        move || {
            let orders = [&counters.appended, &counters.applied].map(|order| order.load(Ordering::Relaxed).min(before));
            let ingested = self.inspect(|core| core.retained.ingest_progress());
            counters.uploaded.load(Ordering::Relaxed) + ingested + orders.iter().sum::<u64>()
        }
    }

    /// Waits until the log has all locally completed changes. After `false`, the caller must wait for their replies.
    pub async fn stored(&self) -> bool {
        let upto = self.state().core.status().last_order();
        self.send_held();
        let before = self.state().core.status().stored(monotonic_ms(), upto);
        if before == Stored::Awaited {
            self.context.counters.waits.fetch_add(1, Ordering::Relaxed);
        }
        let _polling = self.polling.lock().await;
        poll_fn(|context| {
            let state = &mut *self.state();
            let now_ms = monotonic_ms();
            state.appends.poll(&self.context, &mut state.core, now_ms, context);
            match state.core.status().stored(now_ms, upto) {
                Stored::Safe => Poll::Ready(true),
                Stored::Unknown => Poll::Ready(false),
                Stored::Awaited => {
                    self.context.config.log.hurry(Topic::Requests);
                    Poll::Pending
                }
            }
        })
        .await
    }

    pub fn set_open(&self, ino: Ino) {
        self.run_step(|state, now_ms, _| state.inodes.open(&mut state.core, now_ms, ino));
    }

    pub fn follow_size(&self, ino: Ino, size: u64) {
        self.state().core.sizes.opened_to_write(ino, size);
    }

    pub fn set_closed(&self, ino: Ino) {
        let has_quota = self.has_quota();
        self.run_step(|state, now_ms, _| state.inodes.close(&mut state.core, now_ms, has_quota, ino));
    }

    pub fn request_checkpoint(&self) {
        self.run_step(|state, _, _| state.core.request_checkpoint());
    }

    /// Releases closed, unlinked inodes before any later request.
    pub fn release_now(&self) {
        self.run_step(|state, now_ms, actions| {
            if state.core.is_live() && state.inodes.has_releases() {
                state.inodes.release(&mut state.core, now_ms, actions);
            }
        });
    }

    /// Leaves the queued releases to the logout.
    pub fn cancel_releases(&self) {
        self.state().inodes.cancel_releases();
    }

    /// Lets the server drop the results of ended sessions. A later mount then has only the journal's record of them.
    pub fn forget(&self, ended: Vec<Ended>) {
        let known = ended.iter().filter(|ended| ended.known).map(|ended| ended.session);
        let ended = self.state().core.retained.forgettable(known);
        if let Some(journal) = self.retention.journal() {
            journal.flush_applied();
        }
        if !ended.is_empty() {
            self.notify(SessionOp::Forget { ended });
        }
    }

    /// Runs the session's timers until it is aborted.
    pub async fn run_timers(self: Arc<Self>) {
        let mut last_order = 0;
        loop {
            let (wake_ms, last_received_ms) = self.run_step(|state, now_ms, actions| {
                state.core.poll(now_ms, actions);
                state.inodes.poll(&mut state.core, now_ms, actions);
                if now_ms >= state.appends.due_ms() {
                    // Polling would replace the waker of a caller that waits for the log.
                    let mut no_waker = Context::from_waker(Waker::noop());
                    match self.polling.try_lock() {
                        Ok(_polling) => state.appends.poll(&self.context, &mut state.core, now_ms, &mut no_waker),
                        Err(_) => state.appends.postpone(now_ms),
                    }
                }
                // Each change sets a deadline for its batch. A timer that is armed earlier need not be woken for that.
                let is_busy = std::mem::replace(&mut last_order, state.core.status().last_order())
                    != state.core.status().last_order();
                let wake_ms = state.wake_ms().min(if is_busy { now_ms + BATCH_IDLE_MS } else { u64::MAX });
                self.timer.arm(wake_ms);
                (wake_ms, state.core.status().last_received_ms())
            });
            self.context.faults.note_contact(last_received_ms);
            self.timer.sleep_until(wake_ms).await;
        }
    }

    fn replay_failed(&self, entry: &Entry<Caller>, error: &CallError) {
        if let Some(ino) = written_file(&entry.op) {
            self.state().core.incomplete.add(ino);
        }
        if entry.journaled.is_none() {
            self.context.counters.lost_changes.fetch_add(1, Ordering::Relaxed);
            let change = describe(&entry.op, |_| None);
            tracing::error!("cannot replay a change that Kafka lost ({change}): {error}; no journal has a copy");
        }
    }

    /// Runs a step of the core and sends its requests under the lock, then carries out the other actions without it.
    fn run_step<T>(&self, step: impl FnOnce(&mut State, u64, &mut Vec<Action<Caller>>) -> T) -> T {
        let mut actions = Vec::new();
        let now_ms = monotonic_ms();
        let (out, wake_ms) = {
            let state = &mut *self.state();
            let out = step(state, now_ms, &mut actions);
            self.invalidate_kernel(state, now_ms, &actions);
            self.retention.note_outcomes(&actions);
            if let Some(link) = &state.link {
                self.retention.note_sent(link.session, &actions);
                state.appends.send(&self.context, &state.core, link, now_ms, &mut actions);
            }
            self.unsent_since_ms.store(state.core.status().unsent_since_ms(), Ordering::Relaxed);
            (out, state.wake_ms())
        };
        self.timer.wake_by(now_ms, wake_ms);
        for action in actions {
            self.carry_out(action);
        }
        out
    }

    /// Invalidates the kernel's entries. The core confirms no recall until that is done.
    fn invalidate_kernel(&self, state: &mut State, now_ms: u64, actions: &[Action<Caller>]) {
        for action in actions {
            let Action::Invalidate(invalidation) = action else { continue };
            let Some((stale, invalidator)) = self.leases.recall(invalidation) else { continue };
            let number = (stale.until_ms > now_ms).then(|| state.core.begin_kernel_invalidation(stale.until_ms));
            let me = self.me.clone();
            let done = move || {
                if let (Some(session), Some(number)) = (me.upgrade(), number) {
                    session
                        .run_step(|state, now_ms, actions| state.core.end_kernel_invalidation(now_ms, number, actions));
                }
            };
            invalidator(stale, Box::new(done));
        }
    }

    fn carry_out(&self, action: Action<Caller>) {
        match action {
            Action::Send { .. } | Action::NotSent(_) => {}
            Action::Done { entry, result } => self.done(entry, result),
            Action::Opened { ended, limited } => self.opened(ended, limited),
            Action::Released(entries) => {
                self.retention.released(&entries);
                self.forget(Vec::new());
            }
            Action::Repair(name) => {
                let content = self.retention.copy_for_repair(name);
                self.context.counters.lost_changes.fetch_add(content.is_none().into(), Ordering::Relaxed);
                self.run_step(|state, now_ms, actions| state.core.repair(now_ms, name, content, actions));
            }
            Action::Replaying { changes } => self.retention.replaying(changes),
            Action::QuotaSet(of) => self.quota().iter().for_each(|quota| quota.on_quota_set(of)),
            Action::ReturnReservation(of) => self.quota().iter().for_each(|quota| quota.return_unused(of)),
            Action::WantSession => self.login_wanted.notify_one(),
            Action::UploadStaleChunks => self.upload_wanted.notify_one(),
            Action::Invalidate(invalidation) => {
                if let Invalidation::LastNameGone(ino) = invalidation {
                    self.note_unlinked(ino);
                }
                self.leases.publish(invalidation);
            }
        }
    }

    fn done(&self, entry: Entry<Caller>, result: Result<Reply, CallError>) {
        // A call behind thousands of local changes, or behind a walk's pages, must not time out while those complete.
        let is_page = |reply: &Reply| {
            !reply.payload.is_empty()
                || matches!(reply.outcome, Outcome::Listing(_) | Outcome::Listings { .. } | Outcome::Extents { .. })
        };
        if result.as_ref().is_ok_and(|reply| entry.local || is_page(reply)) {
            self.context.counters.applied.fetch_max(entry.order, Ordering::Relaxed);
        }
        let is_settled = self.retention.settle(&entry, &result);
        if is_settled
            && entry.is_replay
            && let Err(error) = &result
        {
            self.replay_failed(&entry, error);
        }
        if is_settled && entry.only_in == Some(NO_SESSION) {
            note_withdrawn(entry.time, &entry.op);
        }
        match &result {
            Ok(Reply { outcome: Outcome::Entry(attr), .. })
                if entry.extension.as_deref() == Some(&Extension::Tmpfile) =>
            {
                self.track_tmpfile(attr, entry.waiter.is_some());
            }
            Ok(Reply { outcome: Outcome::Removed(gone), .. }) => self.note_link_count(gone),
            Ok(Reply { outcome: Outcome::Renamed { other: Some(gone), .. }, .. }) => self.note_link_count(gone),
            // A client that opens or changes a file just after its last unlink gets no notification.
            Ok(Reply {
                outcome: Outcome::Entry(attr) | Outcome::Extents { attr, .. } | Outcome::Cloned { to: attr, .. },
                ..
            }) => self.note_link_count(attr),
            _ => {}
        }
        if let Some(caller) = entry.waiter {
            self.delivery.deliver(&self.context.identity.keys, caller, result);
        }
    }

    /// An `O_TMPFILE` file was created or linked.
    fn track_tmpfile(&self, attr: &Attr, has_caller: bool) {
        if attr.nlink > 0 {
            self.state().inodes.linked(attr.ino);
        } else if has_caller {
            // The caller is about to open it, so only its close may release it.
            self.state().inodes.keep_until_closed(attr.ino);
        } else {
            self.note_unlinked(attr.ino);
        }
    }

    fn note_link_count(&self, attr: &Attr) {
        if attr.nlink == 0 && attr.kind != FileKind::Dir {
            self.note_unlinked(attr.ino);
        }
    }

    fn note_unlinked(&self, ino: Ino) {
        let has_quota = self.has_quota();
        self.run_step(|state, now_ms, _| state.inodes.unlinked(now_ms, has_quota, ino));
    }

    fn has_quota(&self) -> bool {
        self.quota().is_some_and(|quota| Resource::ALL.into_iter().any(|of| quota.is_limited(of)))
    }

    fn opened(&self, ended: Vec<Ended>, limited: PerResource<bool>) {
        self.context.counters.sessions.fetch_add(1, Ordering::Relaxed);
        let (link, first) = {
            let mut state = self.state();
            (state.link.clone(), state.opened.take())
        };
        self.context.set_link(link);
        if let Some(quota) = self.quota().filter(|_| self.context.is_eager && first.is_some()) {
            return Resource::ALL.into_iter().filter(|of| limited[*of]).for_each(|of| quota.on_first_session(of));
        }
        // The shares may have changed unnoticed, because announcements reach only open sessions.
        self.context.notify_share_change();
        match first {
            // These sessions belong to adopted journals, and are forgotten after their replay.
            Some(opened) => {
                let _ = opened.send((ended, limited));
            }
            None => {
                self.forget(ended);
                // The reservation follows the requests in flight.
                let Some(quota) = self.quota() else { return };
                for of in Resource::ALL.into_iter().filter(|of| limited[*of]) {
                    if quota.is_limited(of) { quota.on_new_session(of) } else { quota.on_quota_set(of) }
                }
            }
        }
    }

    fn quota(&self) -> Option<Arc<dyn QuotaListener>> {
        self.quota.get()?.upgrade()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl State {
    /// The next deadline.
    fn wake_ms(&self) -> u64 {
        self.core.status().wake_ms().min(self.inodes.due_ms()).min(self.appends.due_ms())
    }
}
