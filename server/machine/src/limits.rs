//! Retention times and size limits of the state machine and of the server's maintenance.
//!
//! The simulator sets smaller values, equal on all its servers, so that a month's events happen within a minute.

use std::time::Duration;

/// The size at which buffered chunks are written as a pack file.
pub const PACK_BYTES: usize = 32 << 20;

/// A smaller flush is stored in the index database, until there is enough for a pack file.
pub const TAIL_BYTES: usize = 4 << 20;

/// The limits on history, pack files, unreferenced chunks and the work per record.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// History is kept this long, in milliseconds of log time.
    pub history_ms: u64,
    /// History that is younger than this, by the brokers' clock, does not give way to other users' uploads.
    pub recent_history_ms: u64,
    /// How long after a session's end its uploads may still be referenced, in milliseconds of log time. Its locks and
    /// unlinked files are kept for a successor just as long.
    pub quote_ms: u64,
    /// Bytes that a new namespace may hold. Before machine version 3, history may take a fifth of that.
    pub bytes_total: u64,
    /// How long a chunk outlives its last reference. A reader with an older extent map may still request it.
    pub grace: Duration,
    /// See [`PACK_BYTES`].
    pub pack_bytes: usize,
    /// See [`TAIL_BYTES`].
    pub tail_bytes: usize,
    /// The interval between scans for unreferenced uploads.
    pub sweep_every: Duration,
    /// The interval between checkpoints of a changing partition, if the log is durable.
    pub checkpoint_every: Duration,
    /// The most requests that a session may have in flight.
    pub window_requests: u32,
    /// The most extents and unlinked files that one record or tick frees.
    pub cut_at_once: usize,
    /// The most open files that are tracked individually per session.
    pub opened: usize,
    /// About how many queued changes one transaction resumes. The next transaction continues with the rest.
    pub waited_at_once: usize,
    /// About how many bytes of unacknowledged replies and results a partition may retain.
    pub kept_bytes: u64,
}

/// The production limits.
const LIMITS: Limits = Limits {
    history_ms: 30 * 24 * 3_600_000,
    recent_history_ms: 7 * 24 * 3_600_000,
    quote_ms: 24 * 3_600_000,
    bytes_total: 1 << 50,
    grace: Duration::from_secs(600),
    pack_bytes: PACK_BYTES,
    tail_bytes: TAIL_BYTES,
    sweep_every: Duration::from_secs(600),
    checkpoint_every: Duration::from_secs(5),
    window_requests: 256,
    cut_at_once: 1024,
    opened: 1 << 20,
    waited_at_once: 1024,
    kept_bytes: 256 << 20,
};

#[cfg(not(any(test, feature = "simulation")))]
/// The limits in force.
pub fn limits() -> Limits {
    LIMITS
}

#[cfg(any(test, feature = "simulation"))]
mod chosen {
    use crate::limits::{LIMITS, Limits};
    use std::cell::Cell;

    thread_local! {
        static CHOSEN: Cell<Limits> = const { Cell::new(LIMITS) };
    }

    /// The limits in force on this thread.
    pub fn limits() -> Limits {
        CHOSEN.get()
    }

    /// Replaces the limits for all servers on this thread.
    pub fn set_limits(limits: Limits) {
        CHOSEN.set(limits);
    }
}

#[cfg(any(test, feature = "simulation"))]
pub use chosen::{limits, set_limits};
