//! A consumer without a group.
//!
//! `assign` needs a group id, and librdkafka then keeps a second connection, to the group's coordinator. Its simple
//! consumer API needs neither, but the `rdkafka` crate does not wrap that.

use crate::sockets::Sockets;
use crate::sockets::client::Callbacks;
use crate::view::View;
use kfs_base::mutex::lock;
use proto::log::LogError;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::{ClientConfig, bindings};
use std::ffi::CString;
use std::ops::Deref;
use std::sync::{Arc, Mutex};

pub(super) struct Fetcher {
    /// Declared first, because librdkafka needs every partition stopped before the client is destroyed.
    started: Mutex<Vec<Started>>,
    consumer: Arc<BaseConsumer<Callbacks>>,
}

impl Fetcher {
    pub fn open(
        view: &Arc<View>,
        config: &ClientConfig,
        callbacks: Callbacks,
        topic: Option<&str>,
    ) -> Result<Fetcher, LogError> {
        let consumer = view.open(config, callbacks, topic)?;
        Ok(Fetcher { started: Mutex::default(), consumer })
    }

    pub fn sockets(&self) -> &Sockets {
        &self.consumer.context().sockets
    }

    /// Starts a stopped partition. Its records and errors come from `poll`.
    pub fn start(&self, topic: &str, partition: u32, offset: u64) -> Result<(), KafkaError> {
        self.consumer.context().add_topic(topic);
        let (client, name, partition) = (self.consumer.client().native_ptr(), CString::new(topic)?, partition as i32);
        // SAFETY: the client lives. Each handle is released once: the queue here, and the topic here or by `Started`.
        let topic = unsafe {
            let last_error = || KafkaError::MessageConsumption(bindings::rd_kafka_last_error().into());
            let topic = bindings::rd_kafka_topic_new(client, name.as_ptr(), std::ptr::null_mut());
            if topic.is_null() {
                return Err(last_error());
            }
            let queue = bindings::rd_kafka_queue_get_main(client);
            let result = bindings::rd_kafka_consume_start_queue(topic, partition, offset as i64, queue);
            bindings::rd_kafka_queue_destroy(queue);
            if result != 0 {
                bindings::rd_kafka_topic_destroy(topic);
                return Err(last_error());
            }
            topic
        };
        lock(&self.started).push(Started { topic, partition });
        Ok(())
    }

    /// The number of records and other events that wait for `poll`.
    pub fn queued_events(&self) -> usize {
        // SAFETY: the client lives, and the queue's handle is released.
        unsafe {
            let queue = bindings::rd_kafka_queue_get_main(self.consumer.client().native_ptr());
            let length = bindings::rd_kafka_queue_length(queue);
            bindings::rd_kafka_queue_destroy(queue);
            length
        }
    }

    /// The partition's end offset in the latest fetch, or 0. Sends no request.
    pub fn known_end(&self, topic: &str, partition: u32) -> u64 {
        let (client, name) = (self.consumer.client().native_ptr(), CString::new(topic).unwrap_or_default());
        let (mut first, mut end) = (0, 0);
        // SAFETY: the client lives, and the call writes only the two offsets.
        unsafe {
            bindings::rd_kafka_get_watermark_offsets(client, name.as_ptr(), partition as i32, &mut first, &mut end)
        };
        u64::try_from(end).unwrap_or(0)
    }

    /// Stops all partitions, and discards their records that were not polled.
    pub fn stop(&self) {
        lock(&self.started).clear();
    }
}

impl Deref for Fetcher {
    type Target = BaseConsumer<Callbacks>;

    fn deref(&self) -> &BaseConsumer<Callbacks> {
        &self.consumer
    }
}

struct Started {
    topic: *mut bindings::rd_kafka_topic_t,
    partition: i32,
}

// SAFETY: librdkafka's topic handles are thread-safe.
unsafe impl Send for Started {}

impl Drop for Started {
    fn drop(&mut self) {
        // SAFETY: this owns the handle, and `Fetcher` drops it before the client.
        unsafe {
            bindings::rd_kafka_consume_stop(self.topic, self.partition);
            bindings::rd_kafka_topic_destroy(self.topic);
        }
    }
}
