//! Whether a chunk that is waited for can still come. A log that has lost uploads before any server had them on disk looks
//! whole to all of them, and requests that quote those stay applied.

use proto::chunk::ChunkName;
use proto::log::{Log, REQUEST_PARTITIONS, Topic};
use proto::task::offload;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// When the broker was asked where a partition ends, and what it said.
type EndQuery = (Instant, Option<u64>);

/// Where the partitions of `chunks` were last seen to end. The broker is asked by one at a time, for all who wait.
#[derive(Default)]
pub struct EndOffsets(Arc<Mutex<[Option<EndQuery>; REQUEST_PARTITIONS as usize]>>);

impl EndOffsets {
    /// Whether the log ends before a chunk of its epoch that somebody asked for at `asked`: its upload was acknowledged before
    /// that. `false` where Kafka does not tell.
    pub async fn ends_before(&self, log: &Arc<dyn Log>, name: &ChunkName, requested_at: Instant) -> bool {
        let (log, ChunkName { partition, offset, .. }) = (log.clone(), *name);
        // Held by the thread that asks, also when nobody waits for it any more.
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
