//! The times of a mount's latest changes, by which it recognises them in the feed.
//!
//! The feed names no session, and mounts can share an author. But it repeats each request's time, to the nanosecond.

use kfs_base::mutex::lock;
use proto::Time;
use std::collections::BTreeSet;
use std::sync::Mutex;

/// How many times are remembered: four times the number of requests that can wait for the server.
const MAX_TIMES: usize = 1 << 18;

#[derive(Default)]
pub struct RequestTimes(Mutex<BTreeSet<Time>>);

impl RequestTimes {
    pub fn add(&self, time: Time) {
        let mut times = lock(&self.0);
        if times.len() == MAX_TIMES {
            times.pop_first();
        }
        times.insert(time);
    }

    pub fn contains(&self, time: Time) -> bool {
        lock(&self.0).contains(&time)
    }
}
