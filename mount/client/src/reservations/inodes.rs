//! Preallocated inode numbers for files created under a delegation.
//!
//! The numbers outlive the session but not the epoch, because the log may have lost their allocation.

use crate::session::{Request, Session};
use crate::types::Reply;
use kfs_base::mutex::lock;
use proto::message::{Outcome, SessionOp};
use proto::{Epoch, Ino, task};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// How many inode numbers one request allocates.
const BATCH_INODES: u32 = 1024;
/// The pool is refilled when fewer numbers are left.
const REFILL_BELOW: u32 = 512;

pub struct InodePool {
    session: Arc<Session>,
    inodes: Mutex<Inodes>,
    /// Signals the end of each refill.
    refills: watch::Sender<()>,
}

/// Unused inode numbers; at most twice [`BATCH_INODES`].
#[derive(Default)]
struct Inodes {
    ranges: VecDeque<(Ino, u32, Epoch)>,
    is_refilling: bool,
}

impl InodePool {
    pub fn new(session: Arc<Session>) -> InodePool {
        InodePool { session, inodes: Mutex::default(), refills: watch::Sender::new(()) }
    }

    /// A number for a new inode, unless the pool is empty.
    pub fn take(self: &Arc<Self>, epoch: Epoch) -> Option<Ino> {
        let mut inodes = lock(&self.inodes);
        inodes.ranges.retain(|(.., of)| *of == epoch);
        let taken = inodes.ranges.front_mut().map(|(next, left, _)| {
            let ino = *next;
            (*next, *left) = (Ino(ino.0 + 1), *left - 1);
            ino
        });
        if inodes.ranges.front().is_some_and(|(_, left, _)| *left == 0) {
            inodes.ranges.pop_front();
        }
        self.refill_if_low(&mut inodes);
        taken
    }

    /// Whether the pool has a number.
    pub fn has_spare(self: &Arc<Self>, epoch: Epoch) -> bool {
        let mut inodes = lock(&self.inodes);
        inodes.ranges.retain(|(.., of)| *of == epoch);
        self.refill_if_low(&mut inodes);
        !inodes.ranges.is_empty()
    }

    /// Waits while the pool is empty and being refilled.
    pub async fn refilled(self: &Arc<Self>, epoch: Epoch) {
        let mut refills = self.refills.subscribe();
        if !self.has_spare(epoch) {
            // The channel cannot close: `self` holds the sender.
            let _ = refills.changed().await;
        }
    }

    fn refill_if_low(self: &Arc<Self>, inodes: &mut Inodes) {
        let left: u32 = inodes.ranges.iter().map(|(_, left, _)| *left).sum();
        if left < REFILL_BELOW && !inodes.is_refilling {
            inodes.is_refilling = true;
            task::spawn(Arc::clone(self).refill());
        }
    }

    async fn refill(self: Arc<Self>) {
        let reply = self.session.submit(Request::internal(SessionOp::Inodes { count: BATCH_INODES })).await;
        let mut inodes = lock(&self.inodes);
        inodes.is_refilling = false;
        if let Ok(Reply { outcome: Outcome::Inodes { first, count }, at, .. }) = reply {
            inodes.ranges.push_back((first, count, at.epoch));
        }
        self.refills.send_replace(());
    }
}
