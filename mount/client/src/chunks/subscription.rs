//! Tells the consumer of `bulk` when downloads need it, and tells downloads which partition it reads.
//!
//! A request is sent only with a [`Subscription`], and holds it until the reply arrives.

use kfs_base::mutex::lock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Keeps a partition consumed. The consumer holds one, and so does [`Demand`] while it offers the partition.
#[derive(Clone)]
pub struct Subscription(Arc<Shared>);

struct Shared {
    partition: u32,
    is_cancelled: AtomicBool,
}

impl Subscription {
    pub fn new(partition: u32) -> Subscription {
        Subscription(Arc::new(Shared { partition, is_cancelled: AtomicBool::new(false) }))
    }

    pub fn partition(&self) -> u32 {
        self.0.partition
    }

    /// Tells the holders that their replies will not arrive.
    pub fn cancel(&self) {
        self.0.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub fn is_cancelled(&self) -> bool {
        self.0.is_cancelled.load(Ordering::Relaxed)
    }

    pub fn holders(&self) -> usize {
        Arc::strong_count(&self.0)
    }
}

/// Lets the downloaders of a home and its shares ask their common `bulk` consumer for a [`Subscription`].
#[derive(Default)]
pub struct Demand {
    offered: watch::Sender<Option<Subscription>>,
    is_wanted: watch::Sender<bool>,
    last_use: Mutex<Option<Instant>>,
}

impl Demand {
    /// Waits until the consumer runs.
    pub async fn subscribe(&self) -> Subscription {
        let mut offered = self.offered.subscribe();
        loop {
            *lock(&self.last_use) = Some(Instant::now());
            {
                // This borrow keeps an offer from arriving between the check and setting `is_wanted`.
                let current = offered.borrow_and_update();
                if let Some(subscription) = &*current {
                    return subscription.clone();
                }
                self.is_wanted.send_replace(true);
            }
            offered.changed().await.expect("`self` holds the sender");
        }
    }

    /// Waits until a download needs a subscription and none is on offer.
    pub async fn wanted(&self) {
        drop(self.is_wanted.subscribe().wait_for(|is_wanted| *is_wanted).await);
    }

    pub fn offer(&self, subscription: &Subscription) {
        self.offered.send_replace(Some(subscription.clone()));
        if self.is_wanted.send_replace(false) {
            *lock(&self.last_use) = Some(Instant::now());
        }
    }

    pub fn withdraw(&self) {
        self.offered.send_replace(None);
    }

    /// Withdraws the offer if no request holds it, and none has taken it for `idle`.
    pub fn withdraw_if_idle(&self, idle: Duration) -> bool {
        let is_idle = lock(&self.last_use).is_none_or(|last_use| last_use.elapsed() >= idle);
        is_idle && self.offered.send_if_modified(|offered| offered.take_if(|offer| offer.holders() <= 2).is_some())
    }
}
