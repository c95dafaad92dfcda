//! Reserves bytes and inodes under a quota.
//!
//! A mount keeps an *allowance* reserved at all times, so that it completes as much during an outage as it would without
//! a quota. Anything above the allowance is returned when it is idle.
//!
//! A ledger stays locked until the request that changes it is submitted, so the server sees the changes in its order.

use super::ledger::{Ledger, ReserveRequest};
use crate::session::{QuotaListener, Request, Session};
use crate::types::reply::Reserved;
use crate::types::{CallError, Reply, WaitLimit};
use kfs_base::mutex::lock;
use proto::clock::monotonic_ms;
use proto::message::{PerResource, Resource, SessionOp};
use proto::task;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// A reservation that is unused for this long is returned.
const IDLE_AFTER: Duration = Duration::from_millis(500);
/// How often a mount in use asks for the rest of its allowance. The request takes the place of a lease renewal.
const RETRY_INTERVAL: Duration = Duration::from_millis(3500);

pub struct Quota {
    session: Arc<Session>,
    resources: PerResource<ResourceState>,
}

/// A resource's ledger, and the lock that allows one reservation request at a time.
struct ResourceState {
    ledger: Mutex<Ledger>,
    requesting: tokio::sync::Mutex<()>,
    /// Whether the task that returns an idle reservation is running.
    watched: AtomicBool,
    /// Wakes the task that refills the allowance.
    changes: watch::Sender<()>,
}

/// Quota that is reserved for a write or a new inode. Dropping it frees the amount.
pub struct Reservation {
    quota: Arc<Quota>,
    of: Resource,
    amount: u64,
}

impl Reservation {
    pub fn amount(&self) -> usize {
        self.amount as usize
    }

    /// Leaves the amount reserved for a later [`Quota::spending`].
    pub fn keep(mut self) {
        self.amount = 0;
    }

    /// Spends the amount on the request that `submit` submits.
    pub fn spend<T>(mut self, submit: impl FnOnce() -> T) -> T {
        self.quota.spending((self.of, std::mem::take(&mut self.amount)), submit)
    }

    /// [`Reservation::spend`], but frees the amount if `submit` submits nothing.
    pub fn spend_if<T>(mut self, submit: impl FnOnce() -> Option<T>) -> Option<T> {
        let mut ledger = self.quota.ledger(self.of);
        let submitted = submit()?;
        self.quota.spend(&mut ledger, self.of, std::mem::take(&mut self.amount));
        Some(submitted)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.quota.put_back(self.of, self.amount);
        }
    }
}

impl Quota {
    pub(crate) fn new(session: Arc<Session>) -> Arc<Quota> {
        let state = |of| ResourceState {
            ledger: Ledger::new(of).into(),
            requesting: Default::default(),
            watched: false.into(),
            changes: watch::Sender::new(()),
        };
        let quota = Arc::new(Quota { session, resources: PerResource::of(state) });
        quota.session.set_quota_listener(Arc::<Quota>::downgrade(&quota));
        quota
    }

    fn ledger(&self, of: Resource) -> MutexGuard<'_, Ledger> {
        lock(&self.resources[of].ledger)
    }

    /// Whether the resource has a quota.
    pub fn is_limited(&self, of: Resource) -> bool {
        self.ledger(of).is_limited()
    }

    /// Takes `amount` from the session's reservation without a round trip. Always succeeds without a quota.
    pub fn take_room(self: &Arc<Self>, of: Resource, amount: usize) -> Option<Reservation> {
        let amount = amount as u64;
        self.ledger(of).take(amount).then(|| Reservation { quota: Arc::clone(self), of, amount })
    }

    /// Reserves `amount` on the server, or with `part` as much as is left. Returns `None` if the quota is used up, and
    /// whether more may become available.
    pub async fn ask_for_room(
        self: &Arc<Self>,
        of: Resource,
        amount: usize,
        part: bool,
        wait_limit: &WaitLimit,
    ) -> Result<(Option<Reservation>, bool), CallError> {
        let reserved = wait_limit.wait_while(self.reserve(of, amount as u64, part), self.session.progress()).await??;
        let reservation =
            (reserved.amount > 0).then(|| Reservation { quota: Arc::clone(self), of, amount: reserved.amount });
        Ok((reservation, reserved.more))
    }

    /// Frees the reservation of content that is not written after all, or that needs no additional space.
    pub fn return_room(&self, bytes: usize) {
        if bytes > 0 {
            self.put_back(Resource::Bytes, bytes as u64);
        }
    }

    /// Under a quota, releases deleted files and unused reservations before any later request.
    pub fn free_unused(&self) {
        for of in Resource::ALL.into_iter().filter(|of| self.is_limited(*of)) {
            self.session.release_now();
            self.return_unused(of);
        }
    }

    /// [`Quota::free_unused`], but keeps what [`super::Spares::keep_spare`] reserves.
    pub fn free_surplus(&self) {
        for of in Resource::ALL.into_iter().filter(|of| self.is_limited(*of)) {
            self.session.release_now();
            let mut ledger = self.ledger(of);
            let keep = ledger.return_surplus();
            self.report_kept(of, keep);
        }
    }

    fn put_back(&self, of: Resource, amount: u64) {
        self.ledger(of).put_back(amount);
    }

    /// Keeps `amount` reserved from now on, as far as the server grants it.
    pub(super) fn keep_allowance(self: &Arc<Self>, of: Resource, amount: u64) {
        let had_none = std::mem::replace(&mut self.ledger(of).allowance, amount) == 0;
        if had_none && amount > 0 {
            task::spawn(refill_allowance(Arc::downgrade(self), of, self.resources[of].changes.subscribe()));
        }
        self.refill_soon(of);
    }

    /// Whether the quota has room for the whole allowance.
    pub(super) fn has_allowance(&self, of: Resource) -> bool {
        let ledger = self.ledger(of);
        !ledger.is_limited() || ledger.allowance > 0 && !ledger.is_short()
    }

    /// Whether `amount` is reserved and unused.
    pub(super) fn has_spare(&self, of: Resource, amount: u64) -> bool {
        self.ledger(of).has_free(amount)
    }

    /// Makes [`Quota::has_spare`] hold, as far as the server grants it.
    pub(super) async fn reserve_spare(self: &Arc<Self>, of: Resource, amount: u64) {
        if !self.has_spare(of, amount)
            && let Ok(Reserved { amount: taken, .. }) = self.reserve(of, amount, true).await
        {
            self.put_back(of, taken);
        }
    }

    /// Submits a request that has taken `amount` from the reservation.
    pub fn spending<T>(&self, (of, amount): (Resource, u64), submit: impl FnOnce() -> T) -> T {
        let mut ledger = self.ledger(of);
        self.spend(&mut ledger, of, amount);
        submit()
    }

    fn spend(&self, ledger: &mut Ledger, of: Resource, amount: u64) {
        ledger.spend(amount);
        if ledger.is_refill_due() {
            self.resources[of].changes.send_replace(());
        }
    }

    /// Reserves `amount`, or with `part` what is left. If the caller gives up, the amount is freed.
    async fn reserve(self: &Arc<Self>, of: Resource, amount: u64, part: bool) -> Result<Reserved, CallError> {
        let (quota, (mut sender, receiver)) = (Arc::clone(self), oneshot::channel());
        task::spawn(async move {
            // In an outage, one task waits for the reply. The tasks of callers that give up must not pile up behind it.
            let _requesting = tokio::select! {
                guard = quota.resources[of].requesting.lock() => guard,
                () = sender.closed() => return,
            };
            let result = quota.request(of, amount, part).await;
            if let Err(Ok(Reserved { amount: taken, .. })) = sender.send(result) {
                quota.put_back(of, taken);
            }
        });
        receiver.await.unwrap_or(Err(CallError::Closed))
    }

    /// Takes `amount`, and reserves any shortfall on the server. The caller must hold the `requesting` lock.
    async fn request(self: &Arc<Self>, of: Resource, amount: u64, part: bool) -> Result<Reserved, CallError> {
        // Deleted files must free their quota first.
        self.session.release_now();
        let submitted = {
            let mut ledger = self.ledger(of);
            if ledger.take(amount) {
                return Ok(Reserved { amount, more: false });
            }
            let ReserveRequest { keep, need, extra } = ledger.begin_request(amount);
            self.session.submit(SessionOp::Reserve { of, keep, need, extra, part }.into())
        };
        self.session.caller_waits();
        let reply = submitted.await.and_then(Reply::typed::<Reserved>);
        let (granted, more) = reply.as_ref().map_or((0, false), |reply| (reply.outcome.amount, reply.outcome.more));
        let taken = {
            let mut ledger = self.ledger(of);
            let (taken, keep) = ledger.finish_request(amount, granted, part || !more);
            self.report_kept(of, keep);
            taken
        };
        self.resources[of].changes.send_replace(());
        self.return_when_idle(of);
        reply.map(|_| Reserved { amount: taken, more }).inspect_err(|_| self.put_back(of, taken))
    }

    fn refill_soon(&self, of: Resource) {
        self.ledger(of).expect_refill();
        self.resources[of].changes.send_replace(());
    }

    /// Restores the allowance. Nobody waits for this.
    async fn refill(&self, of: Resource) {
        let _requesting = self.resources[of].requesting.lock().await;
        let submitted = {
            let mut ledger = self.ledger(of);
            let ReserveRequest { keep, need, extra } = ledger.begin_refill();
            self.session.submit(Request::internal(SessionOp::Reserve { of, keep, need, extra, part: false }))
        };
        let granted = submitted.await.and_then(Reply::typed::<Reserved>).map_or(0, |reply| reply.outcome.amount);
        let mut ledger = self.ledger(of);
        let (_, keep) = ledger.finish_request(0, granted, true);
        self.report_kept(of, keep);
    }

    /// Tells the server how much stays reserved. The caller must hold the ledger's lock.
    fn report_kept(&self, of: Resource, keep: Option<u64>) {
        if let Some(keep) = keep {
            self.session.notify(SessionOp::Reserve { of, keep, need: 0, extra: 0, part: false });
        }
    }

    fn return_when_idle(self: &Arc<Self>, of: Resource) {
        if self.resources[of].watched.swap(true, Ordering::AcqRel) {
            return;
        }
        let quota = Arc::downgrade(self);
        task::spawn(async move {
            loop {
                tokio::time::sleep(IDLE_AFTER).await;
                let Some(quota) = quota.upgrade() else { return };
                let mut ledger = quota.ledger(of);
                let (keep, keeps_watching) = ledger.return_if_idle();
                quota.report_kept(of, keep);
                if !keeps_watching {
                    quota.resources[of].watched.store(false, Ordering::Release);
                    return;
                }
            }
        });
    }
}

/// Refills the allowance when it is due. Near the quota, a mount in use also asks whether there is room again.
async fn refill_allowance(weak: Weak<Quota>, of: Resource, mut changes: watch::Receiver<()>) {
    // When the server was last asked; 0 after the ledger has changed.
    let mut asked_ms = 0;
    let mut has_paused = false;
    while let Some(quota) = weak.upgrade() {
        let is_due = quota.ledger(of).is_refill_due();
        if is_due || has_paused && quota.session.is_used_since(asked_ms) {
            asked_ms = monotonic_ms();
            has_paused = false;
            quota.refill(of).await;
            continue;
        }
        let is_short = quota.ledger(of).is_short();
        drop(quota);
        tokio::select! {
            biased;
            changed = changes.changed() => match changed {
                Ok(()) => (asked_ms, has_paused) = (0, false),
                Err(_) => return,
            },
            () = tokio::time::sleep(RETRY_INTERVAL), if is_short => has_paused = true,
        }
    }
}

impl QuotaListener for Quota {
    fn is_limited(&self, of: Resource) -> bool {
        Quota::is_limited(self, of)
    }

    fn on_quota_set(&self, of: Resource) {
        {
            let mut ledger = self.ledger(of);
            let keep = ledger.limit();
            self.report_kept(of, keep);
        }
        self.refill_soon(of);
    }

    fn on_first_session(&self, of: Resource) {
        self.ledger(of).limit();
    }

    fn on_new_session(&self, of: Resource) {
        // The request also renews a reservation that has expired meanwhile.
        self.refill_soon(of);
    }

    fn return_unused(&self, of: Resource) {
        let mut ledger = self.ledger(of);
        let keep = ledger.return_unused();
        self.report_kept(of, keep);
        self.resources[of].changes.send_replace(());
    }
}
