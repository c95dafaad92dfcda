//! Whether the server replies, and the latency and throughput of the link to it.

use crate::context::{ClientContext, RATE_SECONDS};
use crate::core::RoundTrips;
use crate::leases::Leases;
use crate::retention::Retention;
use crate::session::Session;
use kfs_sys::rate::Rate;
use proto::clock::monotonic_ms;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long a caller that can do with cached data waits for a silent server.
const STALLED: Duration = Duration::from_secs(2);
/// The least time that must be left of the leases. An active session renews them with twice that left.
const LEASE_MARGIN_MS: u64 = 2_000;

pub struct Health {
    pub(crate) context: Arc<ClientContext>,
    pub(crate) session: Arc<Session>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) leases: Arc<Leases>,
}

/// The key `speed` of a status. Bytes are those of the records of the home and all shares, after compression.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Speed {
    /// Of the home's latest request. `None` while offline, and before a session's first reply.
    round_trip_ms: Option<u64>,
    min_round_trip_ms: Option<u64>,
    up_bytes_per_second: Rate,
    down_bytes_per_second: Rate,
    up_bytes: u64,
    down_bytes: u64,
}

impl Health {
    /// Whether the server has been silent for too long while a reply was expected.
    pub fn is_offline(&self) -> bool {
        self.session.is_offline()
    }

    /// Whether the server has stopped replying. This holds sooner than [`Health::is_offline`].
    pub fn is_stalled(&self) -> bool {
        self.silence() >= STALLED
    }

    /// How long the server has sent nothing while a request was waiting for its reply.
    pub fn silence(&self) -> Duration {
        let since_ms = self.session.inspect(|core| core.status().silent_since_ms());
        Duration::from_millis(since_ms.map_or(0, |since_ms| monotonic_ms().saturating_sub(since_ms)))
    }

    /// The time since the server's last reply or notification.
    pub fn since_last_message(&self) -> Duration {
        Duration::from_millis(
            monotonic_ms().saturating_sub(self.session.inspect(|core| core.status().last_received_ms())),
        )
    }

    /// Whether the server has refused the last login.
    pub fn is_login_refused(&self) -> bool {
        self.context.is_login_refused()
    }

    /// Whether changes that complete locally now would still do so in a moment.
    pub fn stays_local(&self) -> bool {
        !self.is_stalled()
            && self.leases.are_valid(monotonic_ms() + LEASE_MARGIN_MS)
            && !self.retention.is_journal_nearly_full()
    }

    /// The session's round-trip times.
    pub fn trips(&self) -> RoundTrips {
        self.session.inspect(|core| core.round_trips.unwrap_or_default())
    }

    pub fn speed(&self) -> Speed {
        let trips = self.session.inspect(|core| core.round_trips).filter(|_| !self.is_offline());
        let (traffic, now_ms) = (&self.context.traffic, monotonic_ms());
        Speed {
            round_trip_ms: trips.map(|trips| trips.last_ms),
            min_round_trip_ms: trips.map(|trips| trips.least_ms),
            up_bytes_per_second: Rate(traffic.up.bytes_per_second(now_ms)),
            down_bytes_per_second: Rate(traffic.down.bytes_per_second(now_ms)),
            up_bytes: traffic.up.total_bytes(),
            down_bytes: traffic.down.total_bytes(),
        }
    }
}

impl Speed {
    /// The lines of `kfs status`, without indentation.
    pub fn lines(&self, bwlimit: Rate) -> [String; 2] {
        let round_trip = match self.round_trip_ms.zip(self.min_round_trip_ms) {
            Some((latest, min)) => format!("round trip: {latest} ms for the last request, {min} ms at best"),
            None => "round trip: unknown".to_owned(),
        };
        let limit = if bwlimit == Rate::default() { "no limit".to_owned() } else { format!("limit {bwlimit}") };
        let (up, down) = (self.up_bytes_per_second, self.down_bytes_per_second);
        [round_trip, format!("rate over {RATE_SECONDS} s: {up} up, {down} down; {limit}")]
    }
}
