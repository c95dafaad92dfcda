//! Delivers results to callers.
//!
//! In a share, a reply can use a key generation that this client has not loaded. It is deferred until the next load.

use super::waiter::Caller;
use crate::auth::ContentKeys;
use crate::types::{CallError, Reply};
use kfs_base::mutex::lock;
use proto::message::{Listing, Outcome};
use std::sync::Mutex;
use tokio::sync::Notify;

/// The limit on replies that wait for keys. Further ones are delivered at once, and fail to decrypt.
const MAX_DEFERRED: usize = 4096;

pub struct Delivery {
    is_share: bool,
    deferred: Mutex<Vec<(Caller, Reply)>>,
    needs_keys: Notify,
}

impl Delivery {
    pub(super) fn new(is_share: bool) -> Delivery {
        Delivery { is_share, deferred: Mutex::default(), needs_keys: Notify::new() }
    }

    /// Gives a caller its result, once the keys to decrypt it are loaded.
    pub(super) fn deliver(&self, keys: &ContentKeys, caller: Caller, result: Result<Reply, CallError>) {
        crate::metrics::count_reply(result.as_ref().err());
        let lacks_key = |reply: &Reply| newest_key_generation(&reply.outcome) > Some(keys.newest_generation());
        match result {
            Ok(reply) if self.is_share && lacks_key(&reply) && lock(&self.deferred).len() < MAX_DEFERRED => {
                lock(&self.deferred).push((caller, reply));
                self.needs_keys.notify_one();
            }
            // The caller may have given up.
            result => drop(caller.result.send(result)),
        }
    }

    pub async fn keys_wanted(&self) {
        self.needs_keys.notified().await;
    }

    /// Takes the replies deferred so far. The returned function delivers them.
    pub fn take_deferred(&self) -> impl FnOnce() {
        let deferred = std::mem::take(&mut *lock(&self.deferred));
        move || deferred.into_iter().for_each(|(caller, reply)| drop(caller.result.send(Ok(reply))))
    }

    /// Fails the deferred calls as closed.
    pub fn stop(&self) {
        drop(self.take_deferred());
    }
}

fn newest_key_generation(outcome: &Outcome) -> Option<u32> {
    let of_listing = |listing: &Listing| {
        listing.entries.iter().filter_map(|entry| entry.target.as_ref()).map(|target| target.key_epoch).max()
    };
    match outcome {
        Outcome::Extents { extents, .. } => extents.iter().map(|extent| extent.key.key_epoch).max(),
        Outcome::Link(target) => Some(target.key_epoch),
        Outcome::Xattrs(values) => values.iter().map(|(_, value)| value.key_epoch).max(),
        Outcome::Listing(listing) => of_listing(listing),
        Outcome::Listings { listings, .. } => listings.iter().filter_map(of_listing).max(),
        _ => None,
    }
}
