//! The congestion window: enough chunks in flight to fill the link, and few more. It reads no clock.
//!
//! Urgent reads queue behind the window, and a session's full 32 MiB take half a minute at 10 Mbit/s. As in LEDBAT
//! (RFC 6817), time beyond the fastest chunk's counts as queueing. While that is short, the window doubles with each
//! round trip; otherwise it shrinks in proportion, once per round trip. A fast chunk opens it for several at once.

use std::time::Duration;
use tokio::time::Instant;

/// The window shrinks when chunks queue for longer than this.
const TARGET_QUEUE_DELAY: Duration = Duration::from_millis(300);
/// The smallest window, which keeps the link busy during a request. It is also the initial one, because a large window
/// takes minutes on a slow link.
const MIN_CHUNKS: f64 = 2.0;
/// The largest window that a single fast chunk can open.
const MAX_FAST_START_CHUNKS: f64 = 32.0;
/// A smaller chunk is fast even on a slow link, so it cannot open the window at once.
const MIN_SAMPLE_BYTES: usize = proto::chunk::CHUNK_BYTES / 2;
/// One step shrinks the window at most to this fraction.
const MIN_SHRINK_FACTOR: f64 = 0.25;

/// Adapts the number of chunks in flight (`capacity`) to the link.
#[derive(Debug)]
pub(super) struct Window {
    capacity: f64,
    /// The least time that a chunk has taken.
    latency: Duration,
    /// When the window last shrank. Chunks that were requested earlier cannot shrink it again.
    shrunk_at: Option<Instant>,
}

impl Default for Window {
    fn default() -> Window {
        Window { capacity: MIN_CHUNKS, latency: Duration::MAX, shrunk_at: None }
    }
}

impl Window {
    /// How many chunks may be in flight.
    pub fn capacity(&self) -> usize {
        self.capacity as usize
    }

    /// The capacity with `extra` connections. Each gets two chunks at once, so that it never waits for the next.
    pub fn capacity_with(&self, extra: usize) -> usize {
        self.capacity().max(MIN_CHUNKS as usize * (extra + 1))
    }

    /// How long these chunks take one after another, each as fast as the fastest so far. Zero before the first arrival.
    pub fn expected_duration(&self, chunks: usize) -> Duration {
        match self.latency {
            Duration::MAX => Duration::ZERO,
            latency => latency.saturating_mul(chunks as u32),
        }
    }

    /// Adjusts the window after a chunk has arrived. `wanted` is the demand in chunks, including this one.
    pub fn note_arrival(
        &mut self,
        now: Instant,
        requested_at: Instant,
        bytes: usize,
        wanted: usize,
        max_chunks: usize,
    ) {
        let took = now.duration_since(requested_at);
        if bytes >= MIN_SAMPLE_BYTES {
            self.capacity =
                self.capacity.max((TARGET_QUEUE_DELAY.as_secs_f64() / took.as_secs_f64()).min(MAX_FAST_START_CHUNKS));
        }
        self.latency = self.latency.min(took);
        let queued = (took - self.latency).as_secs_f64() / TARGET_QUEUE_DELAY.as_secs_f64();
        if queued <= 1.0 {
            // An underused window proves nothing about the link.
            if wanted + 1 >= self.capacity() {
                self.capacity += 1.0 - queued;
            }
        } else if self.shrunk_at.is_none_or(|shrunk_at| requested_at >= shrunk_at) {
            let fits = (self.latency + TARGET_QUEUE_DELAY).as_secs_f64() / took.as_secs_f64();
            self.capacity *= fits.max(MIN_SHRINK_FACTOR);
            self.shrunk_at = Some(now);
        }
        self.capacity = self.capacity.clamp(MIN_CHUNKS, (max_chunks as f64).max(MIN_CHUNKS));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Simulates downloads over a link. Returns the capacity after each tenth of `chunks`, the longest download in the
    /// last tenth, and the link's idle time.
    fn download(
        window: &mut Window,
        latency: Duration,
        per_chunk: Duration,
        chunks: u32,
    ) -> (Vec<usize>, Duration, Duration) {
        let begin = Instant::now();
        let (mut now, mut free, mut idle) = (begin, begin, Duration::ZERO);
        let mut in_flight = VecDeque::new();
        let (mut capacities, mut longest) = (Vec::new(), Duration::ZERO);
        for number in 0..chunks {
            while in_flight.len() < window.capacity() {
                let passes = (now + latency).max(free);
                idle += passes.duration_since(free);
                free = passes + per_chunk;
                in_flight.push_back((now, free));
            }
            let (requested_at, arrives_at) = in_flight.pop_front().expect("a chunk is in flight");
            now = arrives_at;
            window.note_arrival(now, requested_at, MIN_SAMPLE_BYTES, in_flight.len() + 1, 64);
            if number % (chunks / 10) == 0 {
                capacities.push(window.capacity());
            }
            if number > chunks / 10 * 9 {
                longest = longest.max(arrives_at - requested_at);
            }
        }
        (capacities, longest, idle)
    }

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_fast_link_is_filled_at_once() {
        let (capacities, ..) = download(&mut Window::default(), 20 * MS, MS, 1000);
        assert!(capacities[1] == 64, "{capacities:?}");
        // A latency of 400 ms needs 40 chunks in flight, which the window reaches from 2 within five round trips.
        let (capacities, _, idle) = download(&mut Window::default(), 400 * MS, 10 * MS, 1000);
        assert!(capacities[1] >= 40 && idle < 2000 * MS, "{capacities:?} {idle:?}");
    }

    #[test]
    fn a_slow_link_has_a_short_queue_and_is_never_idle() {
        // 10 Mbit/s: a chunk takes 420 ms.
        let (capacities, longest, idle) = download(&mut Window::default(), 20 * MS, 420 * MS, 100);
        assert!(
            capacities[2..].iter().all(|capacity| *capacity <= 3) && longest <= 1400 * MS,
            "{capacities:?} {longest:?}"
        );
        assert!(idle <= 100 * MS, "{idle:?}");
        // 100 Mbit/s.
        let (_, longest, idle) = download(&mut Window::default(), 20 * MS, 42 * MS, 1000);
        assert!(longest <= 500 * MS && idle <= 100 * MS, "{longest:?} {idle:?}");
    }

    #[test]
    fn the_window_follows_changes_of_link_speed() {
        let mut window = Window::default();
        download(&mut window, 20 * MS, MS, 1000);
        let (_, longest, _) = download(&mut window, 20 * MS, 100 * MS, 200);
        assert!(longest <= 800 * MS, "{longest:?}");
        let (capacities, ..) = download(&mut window, 20 * MS, MS, 1000);
        assert!(capacities[2] == 64, "{capacities:?}");
    }

    #[test]
    fn an_underused_window_does_not_grow() {
        let (mut window, now) = (Window::default(), Instant::now());
        for _ in 0..100 {
            window.note_arrival(now + MS, now, 4096, 0, 64);
        }
        assert_eq!(window.capacity(), MIN_CHUNKS as usize);
    }
}
