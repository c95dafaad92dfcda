//! Chooses a fetch size that fits the link.
//!
//! librdkafka's timeout covers a whole fetch, even while bytes arrive, so it would repeat an oversized fetch for ever.
//! A change of size needs a new consumer. There are therefore only two sizes, with a wide margin between their rules.

use super::sample::{Sample, TRANSFER_BYTES};
use std::time::Duration;

/// A fetch that is still arriving after this time is too large.
const SLOW_FETCH: Duration = Duration::from_secs(7);
/// A quota that delays a fetch this long also delays the small requests that share it.
const SLOW_THROTTLE: Duration = Duration::from_secs(2);
/// The longest pause within one transfer.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// At this rate the largest fetch takes 4 s.
const FAST_BYTES_PER_SECOND: f64 = (2 << 20) as f64;
const FAST_SAMPLES: u32 = 3;
/// Small fetches cannot reach that rate over a long round trip, so large ones get another try.
const RETRY_LARGE_AFTER: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchSize {
    Large,
    /// About one record of content.
    Small,
}

pub(super) struct FetchSizer {
    size: FetchSize,
    /// Bytes that have arrived but are not yet records, and since when there have been any.
    partial_bytes: u64,
    partial_since: Duration,
    partial_grew_at: Duration,
    busy_until: Duration,
    fast_samples: u32,
}

impl FetchSizer {
    pub fn new(size: FetchSize) -> FetchSizer {
        let (partial_since, partial_grew_at, busy_until) = Default::default();
        FetchSizer { size, partial_bytes: 0, partial_since, partial_grew_at, busy_until, fast_samples: 0 }
    }

    pub fn size(&self) -> FetchSize {
        self.size
    }

    pub fn is_link_busy(&self, now: Duration) -> bool {
        now < self.busy_until
    }

    /// Returns whether the size has changed.
    pub fn observe(&mut self, now: Duration, sample: &Sample, fetched_bytes: u64) -> bool {
        // The reply to an empty poll is about as large as its request.
        let arrived_bytes = sample.traffic.received_bytes.saturating_sub(4 * sample.traffic.sent_bytes);
        // A fetch can end with part of a record, which librdkafka discards.
        let explained_bytes = 2 * fetched_bytes;
        if self.partial_bytes <= explained_bytes || now > self.partial_grew_at + MAX_PAUSE {
            (self.partial_bytes, self.partial_since) = (0, now);
        }
        let has_grown = arrived_bytes >= explained_bytes + TRANSFER_BYTES;
        self.partial_bytes = (self.partial_bytes + arrived_bytes).saturating_sub(explained_bytes);
        let is_throttled = sample.throttle.is_some();
        if has_grown || is_throttled {
            self.partial_grew_at = now;
        }
        let is_trickling = self.size == FetchSize::Small && arrived_bytes >= TRANSFER_BYTES;
        if has_grown && now > self.partial_since || is_trickling || is_throttled {
            self.busy_until = now + MAX_PAUSE;
        }
        let is_fast = fetched_bytes as f64 >= FAST_BYTES_PER_SECOND * sample.elapsed.as_secs_f64();
        self.fast_samples = if is_fast && !is_throttled { self.fast_samples.saturating_add(1) } else { 0 };

        let size = if has_grown && now >= self.partial_since + SLOW_FETCH || sample.throttle >= Some(SLOW_THROTTLE) {
            FetchSize::Small
        } else if self.fast_samples >= FAST_SAMPLES || now >= self.partial_grew_at + RETRY_LARGE_AFTER {
            FetchSize::Large
        } else {
            self.size
        };
        std::mem::replace(&mut self.size, size) != size
    }
}
