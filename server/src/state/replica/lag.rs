//! Detects a server that takes too long to reach the log offsets of the others. It reads no clock.

/// A server lags if it needs this long to reach the others' earlier position.
const LAG_MS: u64 = 30_000;
/// The most time that one update adds: one idle heartbeat interval. A longer pause is an outage of Kafka, which stops
/// every server.
const MAX_STEP_MS: u64 = 10_000;

#[derive(Default)]
pub(crate) struct Lag {
    targets: Vec<u64>,
    waited_ms: u64,
    updated_ms: u64,
    is_lagging: bool,
}

impl Lag {
    pub fn is_lagging(&self) -> bool {
        self.is_lagging
    }

    /// Updates whether this server lags. Each pair holds its position in one partition, and the furthest known position
    /// there.
    pub fn update(&mut self, now_ms: u64, streams: &[(u64, u64)]) {
        self.waited_ms += now_ms.saturating_sub(std::mem::replace(&mut self.updated_ms, now_ms)).min(MAX_STEP_MS);
        let is_slow = self.waited_ms >= LAG_MS;
        if streams.iter().zip(&self.targets).any(|((here, furthest), target)| here < target.min(furthest)) {
            self.is_lagging |= is_slow;
        } else {
            self.targets = streams.iter().map(|(_, furthest)| *furthest).collect();
            (self.is_lagging, self.waited_ms) = (is_slow, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_distance_is_lag_only_if_it_takes_long_to_cover() {
        for (distance, expected) in [(5, false), (40, true)] {
            let mut lag = Lag::default();
            for second in 0..200 {
                lag.update(second * 1000, &[(7, 7), (second, second + distance)]);
                assert_eq!(lag.is_lagging(), expected && second >= 30, "{distance} at {second}");
            }
            (200..202).for_each(|second| lag.update(second * 1000, &[(7, 7), (500, 501 - second % 2)]));
            assert!(!lag.is_lagging());
        }
    }

    #[test]
    fn an_outage_is_no_lag() {
        let mut lag = Lag::default();
        [0, 600_000].into_iter().for_each(|ms| lag.update(ms, &[(1, 2)]));
        assert!(!lag.is_lagging());
    }
}
