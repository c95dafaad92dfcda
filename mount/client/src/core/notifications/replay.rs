//! Tracks the replay of changes from earlier sessions, which come from memory or from adopted journals.
//!
//! The server recalls the delegations of those sessions from the new one, and lets other clients read once it confirms.
//! So a [confirmation](super::sequence::Confirm) follows the whole replay, or others would see only part of the
//! changes.

use proto::message::{PerResource, Resource};

/// How long confirmations wait for journals: half a lease, because the server waits no longer than a lease.
const MAX_ADOPTION_WAIT_MS: u64 = 5_000;

pub(super) struct Replay {
    /// Set while adopted journals may hold changes that are not queued yet. Confirmations wait at most until this time.
    adopting_until_ms: Option<u64>,
    /// Requests up to this order may be part of the replay.
    up_to: u64,
    /// The resources that got a quota while journals were being adopted.
    deferred_quotas: PerResource<bool>,
}

impl Replay {
    pub fn new(is_adopting: bool) -> Replay {
        Replay { adopting_until_ms: is_adopting.then_some(0), up_to: 0, deferred_quotas: PerResource::default() }
    }

    /// A new session replays the previous session's requests, up to this order.
    pub fn begin(&mut self, now_ms: u64, up_to: u64) {
        self.up_to = up_to;
        if let Some(until_ms) = &mut self.adopting_until_ms {
            *until_ms = now_ms + MAX_ADOPTION_WAIT_MS;
        }
    }

    /// All changes from journals are queued, up to this order. Returns the deferred quota notices.
    pub fn adopted(&mut self, up_to: u64) -> PerResource<bool> {
        (self.adopting_until_ms, self.up_to) = (None, up_to);
        std::mem::take(&mut self.deferred_quotas)
    }

    /// Whether a quota notice must wait for the journals. Responding to it ends the reservation that their changes
    /// need.
    pub fn defers_quota(&mut self, of: Resource) -> bool {
        self.deferred_quotas[of] = self.adopting_until_ms.is_some();
        self.deferred_quotas[of]
    }

    /// Until when confirmations wait for journals, if they do.
    pub fn adopting_until_ms(&self) -> Option<u64> {
        self.adopting_until_ms
    }

    /// Whether the request with this order may be part of the replay.
    pub fn contains(&self, order: u64) -> bool {
        order <= self.up_to
    }
}
