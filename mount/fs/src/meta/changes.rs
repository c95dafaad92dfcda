//! Makes changes: locally when everything that they touch is delegated and sufficiently cached, or else on the server.
//!
//! * Validating, submitting and updating the cache are one step under the cache's lock, so each call sees the results
//!   of earlier calls.
//! * A locally completed change is journaled, and takes effect before the delegation is returned. If either is not
//!   guaranteed, the caller waits for the server instead. Only `O_TRUNC` needs neither guarantee.
//! * One task processes the replies in request order, as they are received. The server refuses a change if the
//!   delegation had ended and another client interfered. That invalidates the affected cache entries, and the change is
//!   saved in the journal's `conflicts/`.
//! * At most [`MAX_IN_FLIGHT`] changes are unacknowledged. Further changes wait in `wait_for_slot`.

mod plans;
mod remote;

pub use plans::{InodeReservation, LastWrite};

use super::Meta;
use super::cache::LocalChange;
use super::pending::{Effect, Target, Touched};
use crate::context::{Context, ExtentMap, FailureCursor, Failures, Part};
use crate::error::FsError;
use crate::kernel::KernelCache;
use kfs_base::mutex::lock;
use kfs_client::{CallError, Reply, Request, RequestOptions, Reservation, Submitted, UsedDelegations, WaitLimit};
use proto::message::{Attr, AttrChange, Cursor, LockOp, Op, Outcome, Refusal, Upload};
use proto::planted::{Bug, planted};
use proto::{Ino, Name, Position, SessionId, Time, inline};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::Poll;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// The most locally completed changes that may be unacknowledged.
const MAX_IN_FLIGHT: usize = 2048;

/// The most directories whose refused changes are remembered.
const MAX_FAILED_DIRS: usize = 1024;

/// Makes the changes of one volume, and owns those that are locally completed and in flight.
pub struct Changes {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    slots: Arc<Semaphore>,
    sent: Mutex<ReplyQueue>,
    progress: watch::Sender<Progress>,
    /// The errors of refused changes, by affected directory; at most [`MAX_FAILED_DIRS`].
    failures: Mutex<BTreeMap<Ino, Failures>>,
}

/// The changes that await a reply, in request order; at most [`MAX_IN_FLIGHT`].
#[derive(Default)]
struct ReplyQueue {
    sent: VecDeque<SentChange>,
    /// Whether [`process_replies`] is running.
    is_reply_task_running: bool,
}

#[derive(Default)]
struct Progress {
    /// The sequence numbers of the changes in flight, ascending.
    orders: VecDeque<u64>,
    /// The sequence number of each file's last unacknowledged copy or truncation, which its cached extent map lacks.
    last_extent_changes: BTreeMap<Ino, u64>,
}

impl Progress {
    /// Whether the replies to all changes up to the sequence number `upto` have been processed.
    fn is_acknowledged(&self, upto: u64) -> bool {
        self.orders.front().is_none_or(|first| *first > upto)
    }

    fn begin(&mut self, order: u64, extent_change: Option<&ExtentChange>) {
        self.orders.push_back(order);
        self.last_extent_changes.extend(extent_change.map(|extent_change| (extent_change.ino, order)));
    }

    fn end(&mut self, order: u64, extent_change: Option<&ExtentChange>) {
        self.orders.pop_front();
        if let Some(extent_change) = extent_change
            && self.last_extent_changes.get(&extent_change.ino) == Some(&order)
        {
            self.last_extent_changes.remove(&extent_change.ino);
        }
    }
}

/// A change to a file's content other than a write.
struct ExtentChange {
    ino: Ino,
    how: ExtentChangeKind,
}

enum ExtentChangeKind {
    /// Another file's content was copied to this range.
    Copied(Range<u64>),
    /// The file was truncated or extended to this size.
    Truncated(u64),
}

impl ExtentChange {
    /// Applies the change to the cached extent map.
    fn apply(&self, map: &mut ExtentMap) {
        match &self.how {
            ExtentChangeKind::Copied(range) => map.forget(range.start, range.end),
            ExtentChangeKind::Truncated(size) => map.truncate(*size),
        }
    }
}

/// Runs when the server refuses a change, before any waiter wakes. It must hold only weak references.
pub type OnRefused = Box<dyn FnOnce(&CallError) + Send>;

struct SentChange {
    submitted: Submitted,
    is_lock: bool,
    on_refused: Option<OnRefused>,
    touched: Touched,
    extent_change: Option<ExtentChange>,
    slot: OwnedSemaphorePermit,
}

/// A validated change that can complete locally: its request, its effects on the cache, and the caller's result.
struct Plan<T> {
    op: Op,
    /// Set for a lock request, which is valid in this session only.
    only_in: Option<SessionId>,
    on_refused: Option<OnRefused>,
    inodes: Vec<(Ino, Effect)>,
    names: Vec<(Ino, Name, Target)>,
    /// The inode that the change creates.
    made: Option<Attr>,
    extent_change: Option<ExtentChange>,
    /// The quota reservation for the inode or bytes that the change adds.
    reservation: Option<Reservation>,
    value: T,
}

impl<T> Plan<T> {
    /// A plan without effects on the cache.
    pub fn new(op: Op, value: T) -> Plan<T> {
        Plan {
            op,
            only_in: None,
            on_refused: None,
            inodes: Vec::new(),
            names: Vec::new(),
            made: None,
            extent_change: None,
            reservation: None,
            value,
        }
    }

    /// The plan for a lock or unlock request.
    pub fn lock(
        session: SessionId,
        op: LockOp,
        value: T,
        on_refused: impl FnOnce(&CallError) + Send + 'static,
    ) -> Plan<T> {
        Plan { only_in: Some(session), on_refused: Some(Box::new(on_refused)), ..Plan::new(Op::Lock(op), value) }
    }
}

impl Changes {
    pub fn new(context: Arc<Context>, kernel: Arc<KernelCache>, meta: Arc<Meta>) -> Changes {
        Changes {
            context,
            kernel,
            meta,
            slots: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            sent: Mutex::default(),
            progress: watch::Sender::new(Progress::default()),
            failures: Mutex::default(),
        }
    }

    /// The cursor for a new directory handle, whose next fsync reports any unreported refusal.
    pub fn refusals_seen(&self, dir: Ino) -> FailureCursor {
        FailureCursor::new(lock(&self.failures).get(&dir).unwrap_or(&Failures::default()))
    }

    /// Fails if a change in the directory was refused since the handle's last report.
    pub fn report_refusals(&self, dir: Ino, failure_cursor: &FailureCursor) -> Result<(), FsError> {
        lock(&self.failures).get_mut(&dir).map_or(Ok(()), |failures| failure_cursor.report(failures))
    }

    fn refused(&self, touched: &Touched, error: &CallError) {
        let mut failures = lock(&self.failures);
        for (dir, _) in &touched.names {
            let lost = FsError::Lost { ino: dir.0, reason: error.to_string(), errno: libc::EIO };
            failures.entry(*dir).or_default().add(lost);
        }
        while failures.len() > MAX_FAILED_DIRS {
            failures.pop_first();
        }
    }

    /// Queues a change to await its reply. Call this under the cache's lock, so that the queue stays in request order.
    fn add(&self, sent: SentChange) {
        self.progress.send_modify(|progress| progress.begin(sent.submitted.order(), sent.extent_change.as_ref()));
        self.sent().sent.push_back(sent);
    }

    /// Locks the reply queue. Lock order: the cache, then this queue.
    fn sent(&self) -> MutexGuard<'_, ReplyQueue> {
        lock(&self.sent)
    }
}

/// Processes replies until the queue is empty. It holds only a weak reference, so it ends with the filesystem.
async fn process_replies(changes: Weak<Changes>) {
    // The first poll runs in the caller of `locally`, which may hold a mutex that an `OnRefused` takes.
    let mut is_in_caller = true;
    loop {
        let SentChange { submitted, is_lock, on_refused, touched, extent_change, slot } = {
            let Some(changes) = changes.upgrade() else { return };
            let mut queue = changes.sent();
            let Some(sent) = queue.sent.pop_front() else {
                queue.is_reply_task_running = false;
                return;
            };
            sent
        };
        let order = submitted.order();
        let reply = if std::mem::take(&mut is_in_caller) { in_later_poll(submitted).await } else { submitted.await };
        let Some(changes) = changes.upgrade() else { return };
        let report = |error: &CallError| {
            if let Some(on_refused) = on_refused {
                on_refused(error);
            }
        };
        match reply {
            // The change was applied in an earlier session, so the reply has no attributes to cache.
            Ok(Reply { outcome: Outcome::Done, .. }) => changes.meta.cache.discard_change(order, &touched),
            Ok(reply) => changes.complete_change(order, &reply, &touched, extent_change.as_ref()),
            Err(error) if is_lock => report(&error),
            Err(error) => {
                changes.refused(&touched, &error);
                changes.context.record_loss(touched.inodes.last().copied().unwrap_or(Ino(0)), error.clone().into());
                report(&error);
                changes.meta.cache.discard_change(order, &touched);
                changes.meta.refetch_refused(&touched);
            }
        }
        drop(slot);
        changes.progress.send_modify(|progress| progress.end(order, extent_change.as_ref()));
    }
}

/// Awaits `future`, but never completes in the first poll. Only a future that is ready by then costs an extra wake.
async fn in_later_poll<F: Future + Unpin>(mut future: F) -> F::Output {
    let mut first = None;
    std::future::poll_fn(|context| {
        if first.is_some() {
            return Poll::Ready(());
        }
        if first.insert(Pin::new(&mut future).poll(context)).is_ready() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await;
    match first {
        Some(Poll::Ready(output)) => output,
        _ => future.await,
    }
}

impl Changes {
    /// Waits for the replies to all changes completed locally so far.
    pub async fn wait_all_acknowledged(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        let last = self.progress.borrow().orders.back().copied();
        let Some(last) = last else { return Ok(()) };
        self.context.client().requests().somebody_waits();
        self.wait_acknowledged(last, timeout).await
    }

    /// Waits until fewer than [`MAX_IN_FLIGHT`] changes are in flight. Without a slot, the next change could not
    /// complete locally, and would wait behind all of them.
    pub async fn wait_for_slot(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        self.wait_for_slots(1, timeout).await
    }

    pub async fn wait_for_slots(&self, count: u32, timeout: &WaitLimit) -> Result<(), FsError> {
        let slots = &self.slots;
        if slots.available_permits() < count as usize {
            self.context.client().requests().somebody_waits();
            // The slot is not kept. If another caller takes it first, this change waits for the server.
            drop(self.context.client().requests().wait(slots.acquire_many(count), timeout).await?);
        }
        Ok(())
    }

    /// Waits for the replies to all locally completed changes up to the sequence number `upto`.
    async fn wait_acknowledged(&self, upto: u64, timeout: &WaitLimit) -> Result<(), FsError> {
        // Earlier requests may carry much data, so progress extends the timeout.
        let moved = || self.progress.borrow().orders.front().copied().unwrap_or(u64::MAX);
        Ok(timeout.wait_for_content(self.when_acknowledged(upto), moved).await?)
    }

    /// Like [`Self::wait_acknowledged`], but without a timeout and without keeping the filesystem alive.
    pub fn when_acknowledged(&self, upto: u64) -> impl Future<Output = ()> + use<> {
        let mut progress = self.progress.subscribe();
        async move {
            // An error means that the filesystem has been dropped.
            let _ = progress.wait_for(|progress| progress.is_acknowledged(upto)).await;
        }
    }

    /// Waits until the file's pending copies and truncations are acknowledged, so that its extent map is current.
    /// Returns whether any was pending.
    pub async fn wait_for_extent_changes(&self, ino: Ino, timeout: &WaitLimit) -> Result<bool, FsError> {
        let last = self.last_extent_change(ino).filter(|_| !planted(Bug::ReadMissesCut));
        let Some(order) = last else { return Ok(false) };
        self.context.client().requests().somebody_waits();
        self.wait_acknowledged(order, timeout).await?;
        Ok(true)
    }

    /// The sequence number of the file's last unacknowledged copy or truncation.
    pub fn last_extent_change(&self, ino: Ino) -> Option<u64> {
        self.progress.borrow().last_extent_changes.get(&ino).copied()
    }

    /// A file's last known size and extents of `from..to`, for use during an outage.
    pub fn last_content(&self, ino: Ino, from: u64, to: u64) -> Option<(u64, Vec<Part>)> {
        self.meta.cache.last_content(ino, from, to, || self.last_extent_change(ino).is_some())
    }

    /// The delegations under which writes to the file can complete locally, if this mount holds them.
    pub fn write_delegation(&self, ino: Ino) -> Option<UsedDelegations> {
        let as_of = self.context.leases().as_of();
        let look = |local: &mut LocalChange<'_>| local.file(ino).map(|_| std::mem::take(&mut local.delegations));
        let under = self
            .context
            .client()
            .requests()
            .may_answer()
            .then(|| self.meta.cache.locally(self.context.leases(), look))??;
        Some(UsedDelegations { as_of, under })
    }

    /// Completes a change locally if `plan` allows it. `None` means that the caller must send it and wait for the
    /// server.
    fn locally<T>(
        self: &Arc<Self>,
        plan: impl FnOnce(&mut LocalChange<'_>, Time) -> Option<Result<Plan<T>, Refusal>>,
    ) -> Option<Result<T, FsError>> {
        if !self.context.client().requests().may_answer() {
            return None;
        }
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let as_of = self.context.leases().as_of();
        let done = self.meta.cache.locally(self.context.leases(), |local| {
            let time = self.context.client().now();
            let Plan { op, only_in, on_refused, inodes, names, made, extent_change, reservation, value } =
                match plan(local, time)? {
                    Ok(plan) => plan,
                    Err(refusal) => return Some(Err(FsError::refused(refusal))),
                };
            let own = UsedDelegations { as_of, under: std::mem::take(&mut local.delegations) };
            let terms = RequestOptions { time, only_in, local: Some(own), known: None };
            let (request, is_reserved) = (Request::new(op).with_options(terms), reservation.is_some());
            let submit = || self.context.client().requests().submit_local(request, is_reserved);
            let submitted = match reservation {
                Some(reservation) => reservation.spend_if(submit)?,
                None => submit()?,
            };
            let order = submitted.order();
            let mut touched = Touched {
                inodes: inodes.iter().map(|(ino, _)| *ino).collect(),
                names: names.iter().map(|(dir, name, _)| (*dir, Cursor::of(name))).collect(),
            };
            if let Some(attr) = made {
                touched.inodes.push(attr.ino);
                local.created(order, &attr);
            }
            for (dir, name, target) in names {
                local.set_name(order, dir, &name, target);
            }
            for (ino, effect) in inodes {
                local.changed(order, ino, effect);
            }
            self.add(SentChange { submitted, is_lock: only_in.is_some(), on_refused, touched, extent_change, slot });
            Some(Ok(value))
        });
        self.start_reply_task();
        done
    }

    /// Empties a file without a delegation and without waiting for the reply, as a write does. `change` has size 0.
    /// Returns the new attributes and the request's sequence number.
    pub async fn truncate_undelegated(
        self: &Arc<Self>,
        ino: Ino,
        change: AttrChange,
        locked_in: Option<SessionId>,
        on_refused: OnRefused,
        timeout: &WaitLimit,
    ) -> Result<(Attr, u64), FsError> {
        let client = self.context.client();
        let mut attr = self.meta.last_or_fetch_attr(ino, timeout).await?;
        let slot = client.requests().wait(self.slots.clone().acquire_owned(), timeout).await?;
        let slot = slot.map_err(|_| CallError::Closed)?;
        let order = self.meta.cache.locally(self.context.leases(), |local| {
            let time = client.now();
            let terms = RequestOptions { time, only_in: locked_in, local: None, known: None };
            let request = Request::new(Op::Upload(Upload::Setattr { ino, change: change.clone() }))
                .with_options(terms)
                .accepted();
            let submitted = client.requests().submit(request);
            let order = submitted.order();
            for effect in [Effect::Resized { size: 0, allocated: 0, time }, Effect::Set { change, time }] {
                effect.apply(&mut attr);
                local.changed_undelegated(order, ino, effect);
            }
            let touched = Touched { inodes: vec![ino], names: Vec::new() };
            let extent_change = Some(ExtentChange { ino, how: ExtentChangeKind::Truncated(0) });
            self.add(SentChange {
                submitted,
                is_lock: false,
                on_refused: Some(on_refused),
                touched,
                extent_change,
                slot,
            });
            order
        });
        self.start_reply_task();
        Ok((attr, order))
    }

    fn start_reply_task(self: &Arc<Self>) {
        let begins = {
            let mut queue = self.sent();
            !queue.sent.is_empty() && !std::mem::replace(&mut queue.is_reply_task_running, true)
        };
        if begins {
            inline::start(self.context.runtime(), process_replies(Arc::downgrade(self)));
        }
    }

    /// Updates the caches after the server has applied a locally completed change.
    fn complete_change(&self, order: u64, reply: &Reply, touched: &Touched, extent_change: Option<&ExtentChange>) {
        let mut before = None;
        self.meta.cache.complete_change(self.context.leases(), order, reply, touched, |update| match &reply.outcome {
            Outcome::Entry(attr) | Outcome::Cloned { to: attr, .. } if extent_change.is_some() => {
                before = extent_change.and_then(|change| update.content_changed(attr, |map| change.apply(map)));
            }
            Outcome::Entry(attr) => {
                update.attr(attr);
                before = update.set_initial_version(attr);
            }
            Outcome::Removed(attr) => update.attr(attr),
            Outcome::Renamed { moved, other } => {
                update.attr(moved);
                other.iter().for_each(|other| update.attr(other));
            }
            _ => {}
        });
        if let Outcome::Entry(attr) | Outcome::Cloned { to: attr, .. } = &reply.outcome
            && (before.is_some() || extent_change.is_some())
        {
            // The kernel has already dropped the pages of the changed range.
            self.kernel.advance_pages_version(attr.ino, before, attr.version);
        }
    }

    /// Completes a lock request locally if the file's content is delegated. `decide` gets the content's version, and
    /// returns the session to send the request in, with the caller's result. `None` means that the server must decide.
    pub fn lock_locally<T>(
        self: &Arc<Self>,
        ino: Ino,
        op: LockOp,
        on_refused: impl FnOnce(&CallError) + Send + 'static,
        decide: impl FnOnce(Position) -> Option<Result<(SessionId, T), Refusal>>,
    ) -> Option<Result<T, FsError>> {
        self.locally(|local, _| {
            let decided = decide(local.version(ino)?)?;
            Some(decided.map(|(session, value)| Plan::lock(session, op, value, on_refused)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn an_immediate_refusal_is_handled_after_the_caller_unlocks() {
        let file = Arc::new(Mutex::new(()));
        let (shared, (report, reported)) = (file.clone(), oneshot::channel());
        {
            let _caller = file.lock().unwrap();
            inline::start(&tokio::runtime::Handle::current(), async move {
                let refusal = in_later_poll(std::future::ready(Refusal::Stale)).await;
                report.send((refusal, shared.try_lock().is_ok())).unwrap();
            });
        }
        assert_eq!(reported.await, Ok((Refusal::Stale, true)));
    }
}
