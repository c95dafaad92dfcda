//! What earlier sessions had been answered for and is entered again in this one: by the core itself, or from journals that
//! earlier mounts have left.
//!
//! What those sessions were still delegated the server asks this one for ([`Confirm`](super::pushes::Confirm)), and lets others look
//! when that is confirmed: behind all of it, or they would see a part of what programs had done.

use proto::message::{Each, Resource};

/// Confirmations wait for journals so long, in milliseconds: half a lease, after which nobody would wait for them.
const MAX_ADOPTION_WAIT_MS: u64 = 5_000;

pub(super) struct Replay {
    /// Journals may hold something that has not been entered: confirmations wait until then, at most.
    adopting_until_ms: Option<u64>,
    /// The order up to which something may have to be sent again.
    up_to: u64,
    /// What a quota has been set of while journals were being entered.
    deferred_quotas: Each<bool>,
}

impl Replay {
    pub fn new(is_adopting: bool) -> Replay {
        Replay { adopting_until_ms: is_adopting.then_some(0), up_to: 0, deferred_quotas: Each::default() }
    }

    /// A session has been opened. What was under way in the one before is entered again, up to this order.
    pub fn begin(&mut self, now_ms: u64, up_to: u64) {
        self.up_to = up_to;
        if let Some(until_ms) = &mut self.adopting_until_ms {
            *until_ms = now_ms + MAX_ADOPTION_WAIT_MS;
        }
    }

    /// All that journals hold has been entered, up to this order. Gives the quotas that have waited for that.
    pub fn adopted(&mut self, up_to: u64) -> Each<bool> {
        (self.adopting_until_ms, self.up_to) = (None, up_to);
        std::mem::take(&mut self.deferred_quotas)
    }

    /// Whether word of a quota has to wait for journals: what they hold has room only until that is answered.
    pub fn defers_quota(&mut self, of: Resource) -> bool {
        self.deferred_quotas[of] = self.adopting_until_ms.is_some();
        self.deferred_quotas[of]
    }

    /// Until when confirmations wait for journals, if they do.
    pub fn adopting_until_ms(&self) -> Option<u64> {
        self.adopting_until_ms
    }

    /// Whether what was entered with this order may be sent again.
    pub fn contains(&self, order: u64) -> bool {
        order <= self.up_to
    }
}
