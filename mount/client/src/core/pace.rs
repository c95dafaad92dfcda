//! Follows a server that reads uploads more slowly than Kafka takes them.
//!
//! Uploads then stay only a little ahead of the server, because nobody can read a chunk before the server has. Waits
//! for such a server do not time out while it advances.

use proto::chunk::ChunkName;
use proto::durability::Report;
use proto::log::Topic;

/// A server is slow if it advances, but leaves a chunk unread for this long.
const SLOW_AFTER_MS: u64 = 5_000;
/// The server counts as slow for this long afterwards. Otherwise each pause would be followed by a burst.
const SLOW_FOR_MS: u64 = 30_000;
/// A quota explains this long a pause of the server. Beyond it, the log may have lost the chunks.
const MAX_THROTTLED_PAUSE_MS: u64 = 120_000;
/// The retained bytes at which uploads wait for a slow server. It is twice what the server writes to disk at once.
const LEAD_BYTES: u64 = 16 << 20;

#[derive(Default)]
pub(crate) struct Pace {
    /// The server's position in `chunks` at the last report.
    ingested: Option<u64>,
    /// The offset of an unread chunk, and since when it is known to be unread.
    awaited: Option<(u64, u64)>,
    /// When the server last advanced, or had nothing to read.
    moved_ms: u64,
    is_throttled: bool,
    slow_until_ms: u64,
    is_slow: bool,
    progress: u64,
}

impl Pace {
    pub fn observe(&mut self, now_ms: u64, chunks: &[ChunkName], report: &Report) {
        let has_moved = self.ingested.replace(report.ingested).is_some_and(|before| before < report.ingested);
        let offsets = chunks.iter().filter(|name| name.topic == Topic::Chunks).map(|name| name.offset);
        let last_unread = offsets.max().filter(|last| *last >= report.ingested);
        let awaited = self.awaited.filter(|(offset, _)| *offset >= report.ingested);
        if has_moved || self.awaited.is_none() {
            self.moved_ms = now_ms;
        }
        self.is_throttled = report.is_throttled && now_ms < self.moved_ms + MAX_THROTTLED_PAUSE_MS;
        self.awaited = last_unread.map(|last| awaited.unwrap_or((last, now_ms)));
        if let Some((_, since_ms)) = self.awaited.filter(|_| has_moved || self.is_throttled) {
            self.progress += 1;
            if now_ms >= since_ms + SLOW_AFTER_MS || self.is_throttled {
                self.slow_until_ms = now_ms + SLOW_FOR_MS;
            }
        }
        // A full server reads no chunks until deletions have passed.
        self.is_slow = now_ms < self.slow_until_ms && !report.is_full;
    }

    pub fn holds_uploads(&self, retained_bytes: u64) -> bool {
        self.is_slow && retained_bytes >= LEAD_BYTES
    }

    /// Whether a quota explains that the server does not advance.
    pub fn is_throttled(&self) -> bool {
        self.is_throttled
    }

    /// Rises while the server advances towards this client's chunks.
    pub fn progress(&self) -> u64 {
        self.progress
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports once a second on a chunk at `offset`, with the server at `ingested`. Both depend on the second.
    fn observed(seconds: u64, offset: fn(u64) -> u64, ingested: fn(u64) -> u64, is_throttled: bool) -> Pace {
        let mut pace = Pace::default();
        for second in 0..seconds {
            let (topic, epoch, session) = (Topic::Chunks, proto::Epoch(1), proto::SessionId::default());
            let name =
                ChunkName { topic, epoch, partition: 0, offset: offset(second), index: 0, session, hash: [0; 32] };
            let mut report = Report::new(0, ingested(second), Vec::new());
            report.is_throttled = is_throttled;
            pace.observe(second * 1000, &[name], &report);
        }
        pace
    }

    #[test]
    fn only_a_server_that_falls_far_behind_holds_uploads() {
        assert!(!observed(60, |second| 100 * second + 150, |second| 100 * second, false).holds_uploads(u64::MAX));
        let slow = observed(10, |_| 80, |second| second, false);
        assert!(slow.holds_uploads(LEAD_BYTES) && !slow.holds_uploads(LEAD_BYTES - 1));
        assert!(observed(100, |_| 80, |second| second, false).holds_uploads(LEAD_BYTES));
        assert!(!observed(120, |_| 80, |second| second, false).holds_uploads(u64::MAX), "the server has caught up");
    }

    #[test]
    fn a_server_that_stands_still_makes_no_progress_unless_it_is_throttled() {
        assert_eq!([false, true].map(|is_throttled| observed(10, |_| 80, |_| 7, is_throttled).progress()), [0, 10]);
        let lost = observed(1000, |_| 80, |_| 7, true);
        assert_eq!((lost.progress(), lost.is_throttled()), (MAX_THROTTLED_PAUSE_MS / 1000, false));
    }
}
