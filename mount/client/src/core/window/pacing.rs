//! Limits how many of a job's requests are in flight, however few frames they share.
//!
//! A job may have one window of requests, and as many more as were answered in about one round trip. That fills a long
//! link, but leaves no more waiting for the server than on a short one. Other users' requests wait behind those.

use std::collections::VecDeque;

/// The limit on requests in flight, in windows. Their results must fit the reply to the next session's open.
const MAX_WINDOWS: usize = 4;

#[derive(Default)]
pub(super) struct Pacing {
    in_flight: usize,
    /// When the latest frames got their reply, and the number of requests in each.
    answered: VecDeque<(u64, usize)>,
    answered_requests: usize,
}

impl Pacing {
    pub fn sent(&mut self, requests: usize) {
        self.in_flight += requests;
    }

    pub fn removed(&mut self, requests: usize) {
        self.in_flight -= requests;
    }

    pub fn answered(&mut self, now_ms: u64, requests: usize, window: usize) {
        self.answered.push_back((now_ms, requests));
        self.answered_requests += requests;
        while let Some((_, oldest)) = self.answered.front().copied()
            && self.answered_requests - oldest >= MAX_WINDOWS * window
        {
            self.answered_requests -= oldest;
            self.answered.pop_front();
        }
    }

    /// Whether another frame may leave. Content waits in the network too, and so gets more time.
    pub fn admits(&self, now_ms: u64, round_trip_ms: u64, has_content: bool, window: usize) -> bool {
        if self.in_flight < window {
            return true;
        }
        let period_ms = if has_content { 3 * round_trip_ms } else { 3 * round_trip_ms / 2 };
        let recent = self.answered.iter().rev().take_while(|(at_ms, _)| at_ms + period_ms > now_ms);
        let answered: usize = recent.map(|(_, requests)| requests).sum();
        self.in_flight < (window + answered).min(MAX_WINDOWS * window)
    }
}

#[test]
fn only_a_long_link_gets_more_than_one_window() {
    let allowed = |round_trip_ms| {
        let mut pacing = Pacing::default();
        for now_ms in (0..=100).step_by(10) {
            pacing.answered(now_ms, 64, 256);
        }
        while pacing.admits(100, round_trip_ms, false, 256) {
            pacing.sent(1);
        }
        pacing.in_flight
    };
    assert_eq!([0, 20, 1000].map(allowed), [256, 256 + 3 * 64, 256 + 11 * 64]);
}
