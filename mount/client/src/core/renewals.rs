//! Owns the session's recent activity, and derives from it when the next renewal is due.
//!
//! An active session renews before its leases expire. An idle one lets them expire and only keeps itself alive. Every
//! new request counts as a renewal.

use super::alarm::Alarm;

const RENEW_ACTIVE_MS: u64 = 4_000;
const RENEW_IDLE_MS: u64 = 20_000;
/// A session without open inodes is idle after this long without use.
const IDLE_AFTER_MS: u64 = 30_000;

#[derive(Default)]
pub(super) struct Renewals {
    open_inodes: usize,
    submitted_ms: u64,
    sent_ms: u64,
}

impl Renewals {
    pub fn begin_session(&mut self, now_ms: u64, alarm: &mut Alarm) {
        self.sent_ms = now_ms;
        alarm.wake_at(now_ms + RENEW_ACTIVE_MS);
    }

    /// A caller has submitted a request.
    pub fn submitted(&mut self, now_ms: u64) {
        self.submitted_ms = now_ms;
    }

    /// A request was sent for the first time.
    pub fn sent(&mut self, now_ms: u64) {
        self.sent_ms = now_ms;
    }

    pub fn open_inodes(&self) -> usize {
        self.open_inodes
    }

    /// Sets the number of open inodes. Returns whether the renewal may be due earlier than before.
    pub fn set_open_inodes(&mut self, count: usize) -> bool {
        std::mem::replace(&mut self.open_inodes, count) == 0 && count > 0
    }

    /// When the next renewal is due. `lease_used_ms` is when a cache last relied on a lease.
    pub fn due_ms(&self, lease_used_ms: u64) -> u64 {
        let used_ms = self.submitted_ms.max(lease_used_ms);
        let active_ms = self.sent_ms + RENEW_ACTIVE_MS;
        let is_active = self.open_inodes > 0 || active_ms < used_ms + IDLE_AFTER_MS;
        if is_active { active_ms } else { self.sent_ms + RENEW_IDLE_MS }
    }
}
