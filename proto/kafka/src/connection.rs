//! The connection policy: when to wait for a Kafka client, when to replace it, and how much it may fetch at once.
//!
//! The policy reads no clock and does no I/O. Each consumer and producer gives it a `Sample` about once a second.
//!
//! * librdkafka reconnects first. A new client costs the brokers two connections, so it is the last resort.
//! * A pending connection or moving bytes put that off. Abandoned attempts would keep a broker's queue full.
//! * Throttling is no failure. A new client would be throttled too.
//! * Every reaction backs off exponentially, with jitter.

mod backoff;
mod fetch_size;
pub(crate) mod growth;
mod lag;
mod sample;
#[cfg(test)]
mod tests;

pub use backoff::Backoff;
pub(super) use fetch_size::FetchSize;
pub use lag::Lag;
pub(super) use sample::{Sample, TRANSFER_BYTES, Traffic};

use fetch_size::FetchSizer;
use std::time::Duration;

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A longer gap between samples means that this process did not run, which says nothing about Kafka.
const MAX_SAMPLE_GAP: Duration = Duration::from_secs(5);

/// How long a connection may take. A broker that accepts four a second needs 12.5 s for its queue of 50.
pub(crate) const SETUP_TIMEOUT: Duration = Duration::from_secs(24);

/// More than a login's request, and less than its reply. A fetch that returned the client's own record alone would cost
/// a round trip.
pub const LOGIN_FETCH_BYTES: usize = 830;
/// Routers drop idle connections silently, and a suspended machine sends no keepalives.
pub(crate) const PRODUCER_IDLE_LIMIT: Duration = Duration::from_secs(100);

/// Longer than librdkafka's own pause between attempts.
const DISCONNECTED_LIMIT: Duration = Duration::from_secs(2);
/// Longer than librdkafka's request timeouts, after which it reconnects by itself.
const SILENCE_LIMIT: Duration = Duration::from_secs(25);
/// Activity can be futile, such as connecting to an address that the broker has left.
const ACTIVITY_LIMIT: Duration = Duration::from_secs(90);
/// A healthy client succeeds more often than this.
const DISRUPTED_AFTER: Duration = Duration::from_secs(7);
const BACKOFF_RESET: Duration = Duration::from_secs(120);

/// How long after a disruption a live session may still be waiting for its delayed replies.
const SETTLE_TIME: Duration = Duration::from_secs(6);

/// Whether a client should try to replace a session that is silent, but is not known to have ended.
///
/// While Kafka explains the silence, a login would only add load. Otherwise the cluster may be in a new epoch, which
/// ignores old sessions. `since_disruption` is from [`proto::log::Log::link_status`].
pub fn may_replace_silent_session(since_disruption: Option<Duration>, deferred_for: Duration) -> bool {
    since_disruption.is_none_or(|since| since >= SETTLE_TIME) || deferred_for >= ACTIVITY_LIMIT
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Wait,
    /// The client has no connection and no attempt in progress: start again from all known addresses.
    Bootstrap,
    Replace,
    /// [`Policy::fetch_size`] has changed.
    Resize,
}

/// The policy state of one consumer or producer, kept across replacements. Its times count from its creation.
pub(crate) struct Policy {
    now: Duration,
    succeeded_at: Duration,
    /// The last success or replacement.
    started_at: Duration,
    active_at: Duration,
    connected_at: Duration,
    /// Added to the limits, so that clients with a common outage do not react together.
    jitter: Duration,
    bootstraps: Attempts,
    replacements: Attempts,
    sizer: FetchSizer,
}

impl Policy {
    pub fn new(fetch_size: FetchSize, seed: u64) -> Policy {
        let attempts = |first: u64, max: u64| Attempts {
            backoff: Backoff::new(Duration::from_secs(first), Duration::from_secs(max), seed),
            not_before: Duration::ZERO,
        };
        Policy {
            now: Duration::ZERO,
            succeeded_at: Duration::ZERO,
            started_at: Duration::ZERO,
            active_at: Duration::ZERO,
            connected_at: Duration::ZERO,
            jitter: Duration::from_millis(seed % 5000),
            bootstraps: attempts(4, 15),
            replacements: attempts(2, 60),
            sizer: FetchSizer::new(fetch_size),
        }
    }

    pub fn observe(&mut self, sample: Sample) -> Action {
        self.now += sample.elapsed.min(MAX_SAMPLE_GAP);
        let (now, traffic) = (self.now, sample.traffic);
        if sample.is_idle || sample.has_succeeded || sample.throttle.is_some() {
            self.succeeded_at = now;
            self.restart();
        }
        if traffic.ready + traffic.pending > 0 {
            self.connected_at = now;
        }
        let is_transferring = traffic.received_bytes.abs_diff(traffic.sent_bytes) >= TRANSFER_BYTES;
        if traffic.pending > 0 || traffic.has_connected || is_transferring {
            self.active_at = now;
        }
        if sample.fetched_bytes.is_some_and(|bytes| self.sizer.observe(now, &sample, bytes)) {
            return Action::Resize;
        }
        let is_stuck = now >= (self.active_at + SILENCE_LIMIT).min(self.started_at + ACTIVITY_LIMIT) + self.jitter;
        if is_stuck && !sample.holds_records && self.try_replace() {
            Action::Replace
        } else if now >= self.connected_at + DISCONNECTED_LIMIT && self.bootstraps.try_now(now) {
            Action::Bootstrap
        } else {
            Action::Wait
        }
    }

    /// Whether a client that is known to be broken may be replaced now. If so, that counts as done.
    pub fn try_replace(&mut self) -> bool {
        self.replacements.try_now(self.now)
    }

    /// Gives a new client its full time.
    pub fn restart(&mut self) {
        (self.started_at, self.active_at, self.connected_at) = (self.now, self.now, self.now);
    }

    pub fn is_disrupted(&self) -> bool {
        self.now >= self.succeeded_at + DISRUPTED_AFTER
    }

    pub fn fetch_size(&self) -> FetchSize {
        self.sizer.size()
    }

    /// Whether records are arriving over a slow link, so that other records and replies wait behind them.
    pub fn is_link_busy(&self) -> bool {
        self.sizer.is_link_busy(self.now)
    }
}

struct Attempts {
    backoff: Backoff,
    not_before: Duration,
}

impl Attempts {
    fn try_now(&mut self, now: Duration) -> bool {
        if now < self.not_before {
            return false;
        }
        if now >= self.not_before + BACKOFF_RESET {
            self.backoff.reset();
        }
        self.not_before = now + self.backoff.next_delay();
        true
    }
}
