//! Keeps a server that gave up the active role from taking it back while another server can have it.

/// How long the server tells the others not to count on it.
const DURATION_MS: u64 = 60_000;

/// How long a resigned server waits before it claims a vacant role. An impaired active server is better than none.
const HEAD_START_MS: u64 = 5_000;

/// The timers of a server that has resigned, in milliseconds of `Replica::observed`.
#[derive(Default)]
pub(super) struct Resignation {
    until: u64,
    vacant_since: Option<u64>,
}

impl Resignation {
    pub fn at(now: u64) -> Resignation {
        Resignation { until: now + DURATION_MS, vacant_since: None }
    }

    pub fn is_in_force(&self, now: u64) -> bool {
        now < self.until
    }

    /// Whether to claim the role now. `is_vacant` says that a server which has not resigned would claim it.
    pub fn allows_claim(&mut self, now: u64, is_vacant: bool) -> bool {
        self.vacant_since = is_vacant.then(|| self.vacant_since.unwrap_or(now));
        self.vacant_since.is_some_and(|since| !self.is_in_force(now) || now >= since + HEAD_START_MS)
    }
}
