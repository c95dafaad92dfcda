//! Exponential backoff with seeded jitter.

use std::time::Duration;

/// Doubles a delay up to a maximum. Jitter shortens each delay by up to half.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
    random: u64,
}

impl Backoff {
    pub fn new(first: Duration, max: Duration, seed: u64) -> Backoff {
        Backoff { first, max, next: first, random: seed }
    }

    pub fn next_delay(&mut self) -> Duration {
        // Knuth's linear congruential generator, whose high bits are the most random.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let delay = self.next - self.next / 2048 * (self.random >> 54) as u32;
        self.next = (self.next * 2).min(self.max);
        delay
    }

    pub fn reset(&mut self) {
        self.next = self.first;
    }
}
