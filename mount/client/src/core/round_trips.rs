//! How far away the server is: what requests took until their answers.

/// Round trips of one session, in milliseconds. Both are 0 before the first answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTrips {
    /// The shortest one, which is the way's own.
    pub least_ms: u64,
    /// The latest one. What it took longer, it stood behind something.
    pub last_ms: u64,
}

impl RoundTrips {
    /// What is known after one more of so many milliseconds.
    pub(super) fn after(before: Option<RoundTrips>, took_ms: u64) -> RoundTrips {
        RoundTrips { least_ms: before.map_or(took_ms, |before| before.least_ms.min(took_ms)), last_ms: took_ms }
    }
}
