//! Consumes short-lived requests, such as logins and downloads, from a topic's end and through outages. Clients retry
//! the requests that it misses.

use crate::state::health::Health;
use proto::frame::Frame;
use proto::log::{Consumer, Layout, Log, LogError, Record, Start, Topic};
use proto::task::offload;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The pause before each attempt to reopen the consumer.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// A consumer of all partitions of one topic, which reopens itself after a failure.
pub(crate) struct LiveConsumer {
    log: Arc<dyn Log>,
    starts: Vec<(Topic, u32, Start)>,
    consumer: Consumer,
    topic: Topic,
    health: Arc<Health>,
}

impl LiveConsumer {
    /// Opens a consumer at the topic's end. Blocks like [`Log::read_from`].
    pub fn open(
        log: Arc<dyn Log>,
        layout: Layout,
        topic: Topic,
        health: Arc<Health>,
    ) -> Result<LiveConsumer, LogError> {
        let starts: Vec<_> = (0..layout.partitions(topic)).map(|partition| (topic, partition, Start::End)).collect();
        let consumer = log.read_from(&starts)?;
        Ok(LiveConsumer { log, starts, consumer, topic, health })
    }

    /// The next record.
    pub async fn next(&mut self) -> Record {
        loop {
            match self.consumer.next().await {
                Some(Ok(record)) => {
                    self.health.consumed(&record);
                    return record;
                }
                Some(Err(error)) => tracing::warn!("{error}; waiting for Kafka"),
                // The consumer's position is gone, because the topic was truncated or recreated.
                None => self.reopen().await,
            }
        }
    }

    async fn reopen(&mut self) {
        tokio::time::sleep(REOPEN_DELAY).await;
        let (log, starts) = (self.log.clone(), self.starts.clone());
        match offload(move || log.read_from(&starts)).await {
            Ok(Ok(consumer)) => {
                self.consumer = consumer;
                self.health.skipped_to_end(self.topic);
            }
            Ok(Err(error)) => tracing::warn!("{error}; trying again"),
            Err(error) => tracing::error!("{error}; trying again"),
        }
    }
}

/// The next valid frame, or `None` if none arrives by `until`.
pub(crate) async fn next_frame(consumer: &mut Consumer, until: Instant) -> Option<Frame> {
    loop {
        match timeout_at(until, consumer.next()).await {
            Err(_) | Ok(None) => return None,
            Ok(Some(Ok(record))) => {
                if let Ok(frame) = Frame::parse(record.value) {
                    return Some(frame);
                }
            }
            // Either the consumer recovers or the deadline ends the wait.
            Ok(Some(Err(error))) => tracing::warn!("{error}; waiting for Kafka"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proto::log::memory::MemoryLog;

    #[tokio::test]
    async fn a_trimmed_topic_is_reopened_at_its_end() {
        let log = MemoryLog::new();
        let mut live =
            LiveConsumer::open(Arc::new(log.clone()), Layout::Standard, Topic::Auth, Arc::default()).expect("opens");
        for n in 0..3 {
            log.append(Topic::Auth, 0, Bytes::from(vec![n])).await.expect("appends");
        }
        log.trim(Topic::Auth, 0, 2).expect("trims");
        let next = live.next();
        let later = async {
            tokio::time::sleep(REOPEN_DELAY * 2).await;
            log.append(Topic::Auth, 0, Bytes::from(vec![9])).await.expect("appends");
        };
        let (record, ()) = tokio::join!(next, later);
        assert_eq!(record.value[..], [9]);
    }
}
