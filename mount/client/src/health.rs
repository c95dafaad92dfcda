//! The latency and throughput of a client's link, for `kfs status`.

use crate::Client;
use crate::context::RATE_SECONDS;
use kfs_sys::rate::Rate;
use proto::clock::monotonic_ms;
use serde::{Deserialize, Serialize};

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

impl Speed {
    pub fn of(client: &Client) -> Speed {
        let trips = client.inner.session.inspect(|core| core.round_trips).filter(|_| !client.is_offline());
        let (traffic, now_ms) = (&client.inner.context.traffic, monotonic_ms());
        Speed {
            round_trip_ms: trips.map(|trips| trips.last_ms),
            min_round_trip_ms: trips.map(|trips| trips.least_ms),
            up_bytes_per_second: Rate(traffic.up.bytes_per_second(now_ms)),
            down_bytes_per_second: Rate(traffic.down.bytes_per_second(now_ms)),
            up_bytes: traffic.up.total_bytes(),
            down_bytes: traffic.down.total_bytes(),
        }
    }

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
