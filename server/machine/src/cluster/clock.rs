//! Advances log time, which only tick records move. A wrong clock cannot make it jump: a tick counts for at most 2 s,
//! and for no more than has passed on the broker's clock.

use super::Cluster;
use proto::planted::{Bug, planted};
use proto::{LogTime, RunId};

/// One tick moves log time by at most this.
const MAX_TICK_MS: u64 = 2_000;

impl Cluster {
    /// Applies a tick. Returns the previous log time, or `None` if log time has not advanced.
    pub fn advance_clock(&mut self, by: RunId, elapsed_ms: u64, append_time_ms: i64) -> Option<LogTime> {
        let run = self.state.runs.get_mut(&by)?;
        if !std::mem::replace(&mut run.ticked, true) {
            // The first tick of a run does not count, because the server's downtime is unknown.
            self.state.last_tick_append_ms.get_or_insert(append_time_ms);
            return None;
        }
        let mut by_ms = elapsed_ms.min(MAX_TICK_MS);
        if self.state.append_time {
            let last = *self.state.last_tick_append_ms.get_or_insert(append_time_ms);
            if append_time_ms < last {
                // The broker's clock was set back, or the leader changed. Log time must not stall until that clock
                // catches up.
                self.state.last_tick_append_ms = Some(append_time_ms);
            }
            let passed = append_time_ms.saturating_sub(last);
            let passed_ms = u64::try_from(passed).unwrap_or(0);
            by_ms = if planted(Bug::TickByBrokerClock) { passed_ms } else { by_ms.min(passed_ms) };
        }
        if by_ms == 0 {
            return None;
        }
        let before = self.state.now;
        self.state.now = self.state.now.plus_ms(by_ms);
        self.state.last_tick_append_ms = Some(append_time_ms);
        Some(before)
    }

    #[cfg(test)]
    pub fn now_mut(&mut self) -> &mut LogTime {
        &mut self.state.now
    }
}
