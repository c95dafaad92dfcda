//! Makes a librdkafka client connect before it is needed. On demand, each client takes five round trips or more.
//!
//! Failures are ignored here. The first real use of the client meets and reports them.

use super::view::View;
use crate::log::Topic;
use crate::log::connection::SETUP_TIMEOUT;
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// librdkafka wakes a wait for the cluster id only if the metadata include a topic.
const CLUSTER_ID_POLL: Duration = Duration::from_millis(20);

/// Adds the topic to a new client's first metadata request. Does not block.
pub(super) fn expect_topic<C: ClientContext>(client: &Client<C>, topic: &str) {
    let _ = client.fetch_watermarks(topic, 0, Duration::ZERO);
}

/// Waits for the client's first metadata. A query would wait longer, because librdkafka repeats it on a new connection.
pub(super) fn cluster_id<C: ClientContext>(client: &Client<C>, within: Duration) -> Result<Option<String>, KafkaError> {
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

/// Blocks until the client has reached the partition's leader, or else any broker. The view learns the brokers from it.
pub(super) fn connect<C: ClientContext>(view: &View, client: &Client<C>, topic: Topic, partition: Option<u32>) {
    // A shorter timeout would close a connection that waits in the broker's queue.
    let metadata = || view.metadata(client, topic, SETUP_TIMEOUT).map(drop);
    let reached = match partition {
        Some(partition) => {
            client.fetch_watermarks(&view.settings.topic_name(topic), partition as i32, SETUP_TIMEOUT).map(drop)
        }
        // The bootstrap connection may serve the first query, and is then closed.
        None => metadata(),
    };
    // A leader that is down must not keep the view from learning the other brokers.
    if reached.is_ok() || partition.is_some() {
        let _ = metadata();
    }
}

pub(super) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<JoinHandle<T>> {
    std::thread::Builder::new().name("kfs-warm-up".to_owned()).spawn(work).ok()
}
