//! Measures the time from a request to its reply.

/// The round-trip times of one session. Both are 0 before the first reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTrips {
    /// The shortest round trip, which is the link's latency.
    pub least_ms: u64,
    /// The latest round trip. Its excess over the shortest is queueing delay.
    pub last_ms: u64,
}

impl RoundTrips {
    /// Adds a sample.
    pub(super) fn after(before: Option<RoundTrips>, took_ms: u64) -> RoundTrips {
        RoundTrips { least_ms: before.map_or(took_ms, |before| before.least_ms.min(took_ms)), last_ms: took_ms }
    }
}
