//! Decides when the server has been silent for so long that the client logs in again.
//!
//! It owns the time of the server's last message and every timeout of the core that leads to a login. The client goes
//! offline once per silence, and any authentic reply or notification brings it back online.

use super::lifecycle::Phase;

/// The client is offline after it has expected a reply for this long.
pub(super) const OFFLINE_MS: u64 = 10_000;
/// Three times the longest renewal interval. After such a silence the machine has slept, and the server may have ended
/// the session without saying so.
const SLEPT_MS: u64 = 60_000;
/// How long the client waits for the reply to an open.
const OPEN_MS: u64 = 20_000;

#[derive(Default)]
pub(super) struct Liveness {
    last_received_ms: u64,
    /// Since when the client has expected a reply and received nothing.
    silent_since_ms: Option<u64>,
    offline_since_ms: Option<u64>,
}

impl Liveness {
    /// A reply or notification has arrived.
    pub fn note_received(&mut self, now_ms: u64, expects_reply: bool) {
        self.last_received_ms = now_ms;
        self.offline_since_ms = None;
        self.silent_since_ms = expects_reply.then_some(now_ms);
    }

    pub fn expect_reply(&mut self, now_ms: u64) {
        self.silent_since_ms.get_or_insert(now_ms);
    }

    pub fn expect_nothing(&mut self) {
        self.silent_since_ms = None;
    }

    /// Goes offline if that is due. Returns whether the core must ask for a login now.
    pub fn poll(&mut self, now_ms: u64, phase: Phase) -> bool {
        if self.offline_since_ms.is_some() {
            return false;
        }
        let overdue_since_ms = self.silent_since_ms.filter(|since_ms| now_ms >= since_ms + OFFLINE_MS);
        let has_slept = phase == Phase::Live && now_ms >= self.last_received_ms + SLEPT_MS;
        self.offline_since_ms = overdue_since_ms.or(has_slept.then_some(now_ms));
        self.offline_since_ms.is_some() && phase != Phase::Login
    }

    /// Whether to log in again because the open got no reply.
    pub fn abandons_open(&self, now_ms: u64, since_ms: u64) -> bool {
        now_ms >= since_ms + OPEN_MS
    }

    pub fn wants_login(&self, phase: Phase) -> bool {
        match phase {
            Phase::Login => true,
            Phase::Opening { .. } | Phase::Closed => false,
            Phase::Live => self.offline_since_ms.is_some(),
        }
    }

    pub fn deadline_ms(&self, phase: Phase) -> u64 {
        let offline_ms = match (self.silent_since_ms, self.offline_since_ms) {
            (Some(since_ms), None) => since_ms + OFFLINE_MS,
            _ => u64::MAX,
        };
        match phase {
            Phase::Opening { since_ms } => offline_ms.min(since_ms + OPEN_MS),
            _ => offline_ms,
        }
    }

    pub fn last_received_ms(&self) -> u64 {
        self.last_received_ms
    }

    pub fn silent_since_ms(&self) -> Option<u64> {
        self.silent_since_ms
    }

    pub fn offline_since_ms(&self) -> Option<u64> {
        self.offline_since_ms
    }
}
