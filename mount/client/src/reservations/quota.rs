//! Reserves bytes and inodes under a quota.
//!
//! A ledger stays locked until the request that changes it is submitted, so the server sees the changes in its order.

use super::ledger::{Ask, Ledger};
use crate::context::lock;
use crate::session::{QuotaListener, Session, Submitted};
use crate::types::{CallError, Reply, Terms};
use bytes::Bytes;
use proto::message::{Each, Op, Outcome, Resource, SessionOp};
use proto::task;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::oneshot;

/// What lies reserved and unused for so long is given back.
const IDLE_AFTER: Duration = Duration::from_millis(500);

pub struct Quota {
    session: Arc<Session>,
    reserves: Each<Reserve>,
}

/// The ledger of a resource, and whose turn it is to ask.
struct Reserve {
    ledger: Mutex<Ledger>,
    turn: tokio::sync::Mutex<()>,
    /// A task looks whether what is reserved is used.
    watched: AtomicBool,
}

/// What came of asking for room.
pub struct Asked {
    /// Taken, at most as much as was asked for.
    pub taken: u64,
    /// More may come.
    pub more: bool,
}

impl Quota {
    pub fn new(session: Arc<Session>) -> Arc<Quota> {
        let reserve = |of| Reserve { ledger: Ledger::new(of).into(), turn: Default::default(), watched: false.into() };
        let quota = Arc::new(Quota { session, reserves: Each::of(reserve) });
        quota.session.set_quota_listener(Arc::<Quota>::downgrade(&quota));
        quota
    }

    fn ledger(&self, of: Resource) -> MutexGuard<'_, Ledger> {
        lock(&self.reserves[of].ledger)
    }

    pub fn take_room(&self, of: Resource, amount: u64) -> bool {
        self.ledger(of).take(amount)
    }

    pub fn untake_room(&self, of: Resource, amount: u64) {
        self.ledger(of).untake(amount);
    }

    /// Submits a request for which room has been taken.
    pub fn spending<T>(&self, (of, amount): (Resource, u64), submit: impl FnOnce() -> T) -> T {
        let mut ledger = self.ledger(of);
        ledger.spend(amount);
        submit()
    }

    /// The same if it may be answered on these terms; else the room stays taken.
    pub fn submit_answered_reserved(&self, terms: Terms, op: Op, (of, amount): (Resource, u64)) -> Option<Submitted> {
        let mut ledger = self.ledger(of);
        self.session.submit_answered(op, terms).inspect(|_| ledger.spend(amount))
    }

    /// Reserves `amount`, or with `part` what is left. If the caller gives up, the amount is freed.
    pub async fn ask_for_room(self: &Arc<Self>, of: Resource, amount: u64, part: bool) -> Result<Asked, CallError> {
        let (quota, (mut tell, told)) = (Arc::clone(self), oneshot::channel());
        task::spawn(async move {
            // In an outage one waits for the answer, and whoever has given up meanwhile is to leave nothing behind.
            let _turn = tokio::select! {
                turn = quota.reserves[of].turn.lock() => turn,
                () = tell.closed() => return,
            };
            let asked = quota.ask(of, amount, part).await;
            if let Err(Ok(Asked { taken, .. })) = tell.send(asked) {
                quota.untake_room(of, taken);
            }
        });
        told.await.unwrap_or(Err(CallError::Closed))
    }

    /// In the caller's turn.
    async fn ask(self: &Arc<Self>, of: Resource, amount: u64, part: bool) -> Result<Asked, CallError> {
        // What is gone is free for this.
        self.session.release_now();
        let asked = {
            let mut ledger = self.ledger(of);
            if ledger.take(amount) {
                return Ok(Asked { taken: amount, more: false });
            }
            let Ask { keep, need, extra } = ledger.ask(amount);
            self.session.submit_now(Op::Session(SessionOp::Reserve { of, keep, need, extra, part }), Bytes::new())
        };
        self.session.somebody_waits();
        let answer = asked.await;
        let (granted, more) = match &answer {
            Ok(Reply { outcome: Outcome::Reserved { amount, more }, .. }) => (*amount, *more),
            _ => (0, false),
        };
        let taken = {
            let mut ledger = self.ledger(of);
            let (taken, keep) = ledger.answered(amount, granted, part || !more);
            self.tell(of, keep);
            taken
        };
        self.watch_reserve(of);
        match answer {
            Ok(Reply { outcome: Outcome::Reserved { .. }, .. }) => Ok(Asked { taken, more }),
            other => {
                self.untake_room(of, taken);
                Err(other.err().unwrap_or(CallError::WrongAnswer { op: "reserve" }))
            }
        }
    }

    /// Under the ledger's lock.
    fn tell(&self, of: Resource, keep: Option<u64>) {
        if let Some(keep) = keep {
            self.session.notify(SessionOp::Reserve { of, keep, need: 0, extra: 0, part: false });
        }
    }

    fn watch_reserve(self: &Arc<Self>, of: Resource) {
        if self.reserves[of].watched.swap(true, Ordering::AcqRel) {
            return;
        }
        let quota = Arc::downgrade(self);
        task::spawn(async move {
            loop {
                tokio::time::sleep(IDLE_AFTER).await;
                let Some(quota) = quota.upgrade() else { return };
                let mut ledger = quota.ledger(of);
                let (keep, again) = ledger.give_back_if_idle();
                quota.tell(of, keep);
                if !again {
                    quota.reserves[of].watched.store(false, Ordering::Release);
                    return;
                }
            }
        });
    }
}

impl QuotaListener for Quota {
    fn is_limited(&self, of: Resource) -> bool {
        self.ledger(of).is_limited()
    }

    fn limited(&self, of: Resource) {
        let mut ledger = self.ledger(of);
        let keep = ledger.limit();
        self.tell(of, keep);
    }

    fn give_back_room(&self, of: Resource) {
        let mut ledger = self.ledger(of);
        let keep = ledger.give_back();
        self.tell(of, keep);
    }
}
