//! Tracks the replay of changes from earlier sessions, which come from memory or from adopted journals.
//!
//! The server recalls the delegations of those sessions from the new one, and lets other clients read once it confirms.
//! So a [confirmation](super::sequence::Confirm) follows the whole replay, or others would see only part of the
//! changes.

use proto::message::{PerResource, Resource};

/// How long confirmations wait for journals: half a lease, because the server waits no longer than a lease.
const MAX_ADOPTION_WAIT_MS: u64 = 5_000;

#[derive(Default)]
pub(super) struct Replay {
    /// Set while adopted journals may hold changes that are not queued yet. Confirmations wait at most until this time.
    adopting_until_ms: Option<u64>,
    /// Requests up to this sequence number (`Entry::order`) may be part of the replay.
    up_to: u64,
    /// The resources that got a quota while journals were being adopted.
    deferred_quotas: PerResource<bool>,
}

impl Replay {
    pub fn new(is_adopting: bool) -> Replay {
        Replay { adopting_until_ms: is_adopting.then_some(0), up_to: 0, deferred_quotas: PerResource::default() }
    }

    /// Starts a new session's replay of the previous session's requests, with sequence numbers up to `up_to`.
    pub fn begin(&mut self, now_ms: u64, up_to: u64) {
        self.up_to = up_to;
        if let Some(until_ms) = &mut self.adopting_until_ms {
            *until_ms = now_ms + MAX_ADOPTION_WAIT_MS;
        }
    }

    /// Notes that all changes from orphaned journals are queued, with sequence numbers (`Entry::order`) up to `up_to`.
    /// Returns the resources whose `Limited` notification was deferred meanwhile.
    pub fn adopted(&mut self, up_to: u64) -> PerResource<bool> {
        (self.adopting_until_ms, self.up_to) = (None, up_to);
        std::mem::take(&mut self.deferred_quotas)
    }

    /// Defers the notification of a new quota until the journals' changes are queued, because responding to it ends the
    /// reservation that they need. Returns whether it was deferred.
    pub fn defers_quota(&mut self, of: Resource) -> bool {
        self.deferred_quotas[of] = self.adopting_until_ms.is_some();
        self.deferred_quotas[of]
    }

    /// Until when confirmations wait for journals, if they do.
    pub fn adopting_until_ms(&self) -> Option<u64> {
        self.adopting_until_ms
    }

    /// Whether the request with this sequence number may be part of the replay.
    pub fn contains(&self, order: u64) -> bool {
        order <= self.up_to
    }
}
