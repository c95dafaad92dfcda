//! Preallocated inode numbers for files created under a delegation.
//!
//! The numbers outlive the session but not the epoch, because the log may have lost their allocation.

use crate::context::lock;
use crate::session::Session;
use crate::types::Reply;
use proto::message::{Outcome, SessionOp};
use proto::{Epoch, Ino, task};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// How many inode numbers one request allocates.
const BATCH_INODES: u32 = 1024;
/// The pool is refilled when fewer numbers are left.
const REFILL_BELOW: u32 = 512;

pub struct InodePool {
    session: Arc<Session>,
    inodes: Mutex<Inodes>,
}

/// Unused inode numbers; at most twice [`BATCH_INODES`].
#[derive(Default)]
struct Inodes {
    ranges: VecDeque<(Ino, u32, Epoch)>,
    is_refilling: bool,
}

impl InodePool {
    pub fn new(session: Arc<Session>) -> InodePool {
        InodePool { session, inodes: Mutex::default() }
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
        let left: u32 = inodes.ranges.iter().map(|(_, left, _)| *left).sum();
        if left < REFILL_BELOW && !inodes.is_refilling {
            inodes.is_refilling = true;
            task::spawn(Arc::clone(self).refill());
        }
        taken
    }

    async fn refill(self: Arc<Self>) {
        let reply = self.session.submit_uncounted(SessionOp::Inodes { count: BATCH_INODES }).await;
        let mut inodes = lock(&self.inodes);
        inodes.is_refilling = false;
        if let Ok(Reply { outcome: Outcome::Inodes { first, count }, at, .. }) = reply {
            inodes.ranges.push_back((first, count, at.epoch));
        }
    }
}
