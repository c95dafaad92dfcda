//! Limits the rate of file content with a token bucket.
//!
//! In a mount, a write waits before it enters the buffer, and a download before it is requested. So nothing that the
//! server, a lease or a retransmission timer waits for is ever delayed.

use kfs_base::mutex::lock;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Unused time that a transfer may make up for, so that round trips do not lower the rate.
const MAX_CREDIT: Duration = Duration::from_millis(250);
/// How often per second writers take turns, and a wait notices a refund or a new rate.
const TICKS_PER_SECOND: u32 = 20;

/// The limits that a home and its shares have in common.
#[derive(Default)]
pub struct Bandwidth {
    pub up: Throttle,
    pub down: Throttle,
}

#[derive(Default)]
pub struct Throttle {
    /// 0 is unlimited.
    bytes_per_second: AtomicU64,
    /// Until when the rate is used up.
    booked_until: Mutex<Option<Instant>>,
    queue: tokio::sync::Mutex<()>,
    ticks: AtomicU64,
}

/// Keeps the other waiters back until its holder has charged its bytes.
pub type ThrottleTurn<'a> = Option<tokio::sync::MutexGuard<'a, ()>>;

impl Throttle {
    /// A limit whose time starts now. 0 is unlimited.
    pub fn new(bytes_per_second: u64) -> Throttle {
        let booked_until = Mutex::new(Some(Instant::now()));
        Throttle { bytes_per_second: bytes_per_second.into(), booked_until, ..Throttle::default() }
    }

    /// Charges `bytes` without waiting for a turn. Returns when they are paid for, or `None` without a limit.
    pub fn book(&self, bytes: usize) -> Option<Instant> {
        self.charge(bytes);
        self.rate().and(*lock(&self.booked_until))
    }

    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    pub fn rate(&self) -> Option<u64> {
        Some(self.bytes_per_second.load(Ordering::Relaxed)).filter(|rate| *rate > 0)
    }

    /// Rises while someone waits for the limit. Timeouts count that as progress.
    pub fn ticks(&self) -> u64 {
        self.ticks.load(Ordering::Relaxed)
    }

    /// Waits until the rate admits `bytes`. They are charged in slices, so a small write never waits for a large one,
    /// and a killed writer delays nobody.
    pub async fn pace(&self, mut bytes: usize) {
        while let Some(rate) = self.rate().filter(|_| bytes > 0) {
            let slice = rate.div_ceil(TICKS_PER_SECOND.into()).min(bytes as u64) as usize;
            let _turn = self.turn().await;
            self.charge(slice);
            bytes -= slice;
        }
    }

    /// Waits, in order of arrival, until all earlier bytes are paid for.
    pub async fn turn(&self) -> ThrottleTurn<'_> {
        self.rate()?;
        let turn = self.queue.lock().await;
        while !self.is_open() {
            tokio::time::sleep(self.debt().min(Duration::from_secs(1) / TICKS_PER_SECOND)).await;
            self.ticks.fetch_add(1, Ordering::Relaxed);
        }
        Some(turn)
    }

    pub fn is_open(&self) -> bool {
        self.rate().is_none() || self.debt().is_zero()
    }

    pub fn charge(&self, bytes: usize) {
        self.correct(0, bytes);
    }

    /// Replaces an estimate that was charged earlier.
    pub fn correct(&self, estimated_bytes: usize, bytes: usize) {
        let Some(rate) = self.rate() else { return };
        let cost = |bytes: usize| Duration::from_secs_f64(bytes as f64 / rate as f64);
        let mut booked = lock(&self.booked_until);
        let until = booked.get_or_insert_with(Instant::now);
        *until += until.elapsed().saturating_sub(MAX_CREDIT) + cost(bytes);
        *until = until.checked_sub(cost(estimated_bytes)).unwrap_or(*until);
    }

    fn debt(&self) -> Duration {
        lock(&self.booked_until).map_or(Duration::ZERO, |until| until.duration_since(Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limited() -> Throttle {
        let throttle = Throttle::default();
        throttle.set_rate(1000);
        throttle
    }

    async fn seconds(work: impl Future) -> u64 {
        let start = Instant::now();
        work.await;
        start.elapsed().as_secs_f64().round() as u64
    }

    #[tokio::test(start_paused = true)]
    async fn writers_share_the_rate_and_idle_time_earns_no_burst() {
        let throttle = limited();
        throttle.pace(1).await;
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!(tokio::join!(seconds(throttle.pace(59_000)), seconds(throttle.pace(1000))), (60, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refund_or_a_lifted_limit_shortens_a_wait() {
        let throttle = limited();
        throttle.charge(500_000);
        let refund = async { throttle.correct(500_000, 3000) };
        assert_eq!(tokio::join!(biased; seconds(throttle.turn()), refund).0, 3);
        assert_eq!(tokio::join!(biased; seconds(throttle.pace(500_000)), async { throttle.set_rate(0) }).0, 0);
    }
}
