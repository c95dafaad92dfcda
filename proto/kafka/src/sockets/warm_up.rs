//! Makes a librdkafka client connect before it is needed. On demand, each client takes five round trips or more.
//!
//! Failures are ignored here. The first real use of the client meets and reports them.

use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// librdkafka wakes a wait for the cluster id only if the metadata include a topic.
const CLUSTER_ID_POLL: Duration = Duration::from_millis(20);

/// Adds the topic to a new client's first metadata request. Does not block.
pub(crate) fn expect_topic<C: ClientContext>(client: &Client<C>, topic: &str) {
    let _ = client.fetch_watermarks(topic, 0, Duration::ZERO);
}

/// Waits for the client's first metadata. A query would wait longer, because librdkafka repeats it on a new connection.
pub(crate) fn cluster_id<C: ClientContext>(client: &Client<C>, within: Duration) -> Result<Option<String>, KafkaError> {
    let started = Instant::now();
    while started.elapsed() < within {
        let asked = Instant::now();
        let id = client.fetch_cluster_id(CLUSTER_ID_POLL);
        // An early return means that the metadata have no id.
        if id.is_some() || asked.elapsed() < CLUSTER_ID_POLL / 2 {
            return Ok(id);
        }
    }
    Err(KafkaError::MetadataFetch(RDKafkaErrorCode::OperationTimedOut))
}

pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<JoinHandle<T>> {
    std::thread::Builder::new().name("kfs-warm-up".to_owned()).spawn(work).ok()
}
