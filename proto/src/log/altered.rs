//! A log wrapper that injects faults for tests: delayed or dropped appends, and failing reads.

use super::{Appended, Consumer, LinkStatus, Log, LogError, Start, Topic};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::watch;

type Append = dyn Fn(&Arc<dyn Log>, Topic, u32, Bytes) -> Appended + Send + Sync;
type Read = dyn Fn(&Arc<dyn Log>, &[(Topic, u32, Start)]) -> Result<Consumer, LogError> + Send + Sync;
type Bounds = dyn Fn(&Arc<dyn Log>, Topic, u32) -> Result<(u64, u64), LogError> + Send + Sync;

/// Delegates to the inner log, except for the operations that a test overrides.
pub struct Altered {
    log: Arc<dyn Log>,
    append: Box<Append>,
    read: Box<Read>,
    bounds: Box<Bounds>,
    may_trim: bool,
}

impl Altered {
    pub fn new(log: Arc<dyn Log>) -> Altered {
        Altered {
            log,
            append: Box::new(|log, topic, partition, value| log.append(topic, partition, value)),
            read: Box::new(|log, starts| log.read_from(starts)),
            bounds: Box::new(|log, topic, partition| log.bounds(topic, partition)),
            may_trim: true,
        }
    }

    /// A log that delays appends to the selected partitions while `is_held` is true.
    pub fn held(
        log: Arc<dyn Log>,
        is_selected: impl Fn(Topic, u32) -> bool + Send + Sync + 'static,
        is_held: watch::Receiver<bool>,
    ) -> Altered {
        Altered::new(log).appends(move |log, topic, partition, value| {
            if !is_selected(topic, partition) || !*is_held.borrow() {
                return log.append(topic, partition, value);
            }
            let (log, mut is_held) = (Arc::clone(log), is_held.clone());
            Box::pin(async move {
                // A dropped sender also releases the record.
                let _ = is_held.wait_for(|held| !held).await;
                log.append(topic, partition, value).await
            })
        })
    }

    /// A log that refuses trims, as Kafka does without the Delete ACL.
    pub fn untrimmed(log: Arc<dyn Log>) -> Altered {
        Altered { may_trim: false, ..Altered::new(log) }
    }

    pub fn appends(
        self,
        append: impl Fn(&Arc<dyn Log>, Topic, u32, Bytes) -> Appended + Send + Sync + 'static,
    ) -> Altered {
        Altered { append: Box::new(append), ..self }
    }

    pub fn reads(
        self,
        read: impl Fn(&Arc<dyn Log>, &[(Topic, u32, Start)]) -> Result<Consumer, LogError> + Send + Sync + 'static,
    ) -> Altered {
        Altered { read: Box::new(read), ..self }
    }

    /// Overrides [`Log::bounds`].
    pub fn tells(
        self,
        bounds: impl Fn(&Arc<dyn Log>, Topic, u32) -> Result<(u64, u64), LogError> + Send + Sync + 'static,
    ) -> Altered {
        Altered { bounds: Box::new(bounds), ..self }
    }
}

impl Log for Altered {
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        (self.append)(&self.log, topic, partition, value)
    }

    fn hurry(&self, topic: Topic) {
        self.log.hurry(topic);
    }

    fn abort_appends(&self, topic: Topic) {
        self.log.abort_appends(topic);
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        (self.read)(&self.log, starts)
    }

    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError> {
        (self.bounds)(&self.log, topic, partition)
    }

    fn partition_count(&self, topic: Topic) -> Result<Option<u32>, LogError> {
        self.log.partition_count(topic)
    }

    fn link_status(&self) -> LinkStatus {
        self.log.link_status()
    }

    fn trim(&self, topic: Topic, partition: u32, before: u64) -> Result<(), LogError> {
        if !self.may_trim {
            return Err(LogError::Refused { tried: "delete records".into(), reason: "not authorised".into() });
        }
        self.log.trim(topic, partition, before)
    }
}
