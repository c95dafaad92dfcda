//! What earlier sessions had been answered for and is entered again in this one: by the core itself, or from journals that
//! earlier mounts have left.
//!
//! What those sessions were still delegated the server asks this one for ([`Confirm`](super::pushes::Confirm)), and lets others look
//! when that is confirmed: behind all of it, or they would see a part of what programs had done.

use proto::message::{Each, Resource};

/// Confirmations wait for journals so long, in milliseconds: half a lease, after which nobody would wait for them.
const ADOPTING_MS: u64 = 5_000;

pub(super) struct Again {
    /// Journals may hold something that has not been entered: confirmations wait until then, at most.
    adopting_until_ms: Option<u64>,
    /// The order up to which something may have to be sent again.
    upto: u64,
    /// What a quota has been set of while journals were being entered.
    limited: Each<bool>,
}

impl Again {
    pub fn new(is_adopting: bool) -> Again {
        Again { adopting_until_ms: is_adopting.then_some(0), upto: 0, limited: Each::default() }
    }

    /// A session has been opened. What was under way in the one before is entered again, up to this order.
    pub fn begin(&mut self, now_ms: u64, upto: u64) {
        self.upto = upto;
        if let Some(until_ms) = &mut self.adopting_until_ms {
            *until_ms = now_ms + ADOPTING_MS;
        }
    }

    /// All that journals hold has been entered, up to this order. Gives the quotas that have waited for that.
    pub fn adopted(&mut self, upto: u64) -> Each<bool> {
        (self.adopting_until_ms, self.upto) = (None, upto);
        std::mem::take(&mut self.limited)
    }

    /// Whether word of a quota has to wait for journals: what they hold has room only until that is answered.
    pub fn puts_off_limit(&mut self, of: Resource) -> bool {
        self.limited[of] = self.adopting_until_ms.is_some();
        self.limited[of]
    }

    /// Until when confirmations wait for journals, if they do.
    pub fn adopting_until_ms(&self) -> Option<u64> {
        self.adopting_until_ms
    }

    /// Whether what was entered with this order may be sent again.
    pub fn has(&self, order: u64) -> bool {
        order <= self.upto
    }
}
