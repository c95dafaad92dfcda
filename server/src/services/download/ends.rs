//! Detects requested chunks that lie beyond the end of the log.
//!
//! If Kafka loses uploads before any server has stored them, no server notices, and the requests that reference them
//! stay applied.

use proto::chunk::ChunkName;
use proto::log::{Log, REQUEST_PARTITIONS, Topic};
use proto::task::offload;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// When a partition's end offset was queried, and the result.
type EndQuery = (Instant, Option<u64>);

/// The last known end offsets of `chunks`. One query runs at a time, and all waiting downloads share its result.
#[derive(Default)]
pub struct EndOffsets(Arc<Mutex<[Option<EndQuery>; REQUEST_PARTITIONS as usize]>>);

impl EndOffsets {
    /// Whether the log ends before this chunk of the current epoch. Kafka acknowledged the upload before
    /// `requested_at`, so any later query is conclusive. Returns `false` if the query fails.
    pub async fn ends_before(&self, log: &Arc<dyn Log>, name: &ChunkName, requested_at: Instant) -> bool {
        let (log, ChunkName { partition, offset, .. }) = (log.clone(), *name);
        // The querying thread owns the guard, so the lock stays held even if this future is cancelled.
        let mut queries = self.0.clone().lock_owned().await;
        let ends_before = move || {
            let query = queries.get_mut(partition as usize)?;
            let is_first = query.is_none_or(|(at, _)| at < requested_at);
            if is_first {
                *query = Some((Instant::now(), log.bounds(Topic::Chunks, partition).ok().map(|(_, end)| end)));
            }
            let end = (*query)?.1.filter(|end| *end <= offset)?;
            if is_first {
                tracing::warn!(
                    "a client requested content at {}/{partition}@{offset}, but the partition ends at {end}; if \
                     Kafka has lost records, the affected files give EIO until they are rewritten",
                    Topic::Chunks.suffix()
                );
            }
            Some(())
        };
        matches!(offload(ends_before).await, Ok(Some(())))
    }
}
