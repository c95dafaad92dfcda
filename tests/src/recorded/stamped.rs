//! Adds append times to the embedded broker, so that a server can continue a log that was recorded on Apache Kafka.

use super::Recording;
use anyhow::{Result, ensure};
use bytes::Bytes;
use proto::clock::Clock;
use proto::log::{Appended, Consumer, Log, LogError, Start, Topic};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Milliseconds since 1970, by topic, partition and offset. A new record gets the time of its first read.
type AppendTimes = BTreeMap<(Topic, u32, u64), i64>;

pub(super) struct Stamped {
    log: Arc<dyn Log>,
    times: Arc<Mutex<AppendTimes>>,
    runtime: tokio::runtime::Handle,
}

impl Stamped {
    /// Appends the recorded log to an empty one.
    pub async fn fill(log: Arc<dyn Log>, recording: &Recording) -> Result<Stamped> {
        let (mut times, mut appends) = (AppendTimes::new(), Vec::new());
        for (topic, partition, records) in &recording.log {
            for (offset, record) in (0..).zip(records) {
                times.insert((*topic, *partition, offset), record.append_time_ms);
                appends.push((offset, log.append(*topic, *partition, record.value.clone().into())));
            }
        }
        for (offset, append) in appends {
            ensure!(append.await? == offset, "the broker has moved record {offset}");
        }
        Ok(Stamped { log, times: Arc::new(Mutex::new(times)), runtime: tokio::runtime::Handle::current() })
    }
}

impl Log for Stamped {
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        self.log.append(topic, partition, value)
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        let (mut consumer, times) = (self.log.read_from(starts)?, self.times.clone());
        let (sender, stamped) = tokio::sync::mpsc::channel(Consumer::QUEUE_BULK_RECORDS);
        self.runtime.spawn(async move {
            while let Some(mut item) = tokio::select! { item = consumer.next() => item, () = sender.closed() => None } {
                if let Ok(record) = &mut item {
                    let mut times = times.lock().expect("nothing panics with this lock");
                    let time = times.entry((record.topic, record.partition, record.offset));
                    record.append_time_ms = *time.or_insert_with(|| Clock::default().now_ms());
                }
                let _ = sender.send(item).await;
            }
        });
        Ok(Consumer::queue(stamped))
    }

    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError> {
        self.log.bounds(topic, partition)
    }

    fn trim(&self, _: Topic, _: u32, _: u64) -> Result<(), LogError> {
        Ok(())
    }
}
