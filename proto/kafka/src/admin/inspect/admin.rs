//! Sends admin requests to librdkafka directly, where the rdkafka crate lacks them or drops part of their result.

use super::Inspector;
use crate::settings::policy::TopicConfig;
use kfs_base::print::escape_controls;
use proto::log::Topic;
use rdkafka::bindings as native;
use rdkafka::bindings::rd_kafka_admin_op_t as AdminOp;
use rdkafka::consumer::Consumer;
use rdkafka::error::RDKafkaErrorCode;
use std::ffi::{CStr, CString};

/// An error code, and the broker's explanation if it gave one.
#[derive(Debug)]
pub struct Refusal {
    pub code: RDKafkaErrorCode,
    pub explanation: Option<String>,
}

impl From<RDKafkaErrorCode> for Refusal {
    fn from(code: RDKafkaErrorCode) -> Refusal {
        Refusal { code, explanation: None }
    }
}

impl Inspector {
    pub fn create_topic(&self, topic: Topic, replicas: u32, config: &TopicConfig) -> Result<(), Refusal> {
        let name = CString::new(self.cluster.name(topic)).map_err(|_| RDKafkaErrorCode::InvalidTopic)?;
        let partitions = self.cluster.settings.layout().partitions(topic) as i32;
        let mut reason = [0; 256];
        super::client::serve_events(&self.consumer);
        // SAFETY: librdkafka copies the strings, and the request copies `new`. The event is the result of CreateTopics
        // and owns all that is read from it.
        unsafe {
            let mut new = native::rd_kafka_NewTopic_new(
                name.as_ptr(),
                partitions,
                replicas as i32,
                reason.as_mut_ptr(),
                reason.len(),
            );
            if new.is_null() {
                return Err(RDKafkaErrorCode::InvalidReplicationFactor.into());
            }
            for (key, value) in config {
                let [key, value] = [*key, value.as_str()].map(|text| CString::new(text).expect("a word or a number"));
                native::rd_kafka_NewTopic_set_config(new, key.as_ptr(), value.as_ptr());
            }
            let event = self.call(AdminOp::RD_KAFKA_ADMIN_OP_CREATETOPICS, |client, options, queue| {
                native::rd_kafka_CreateTopics(client, &mut new, 1, options, queue);
            });
            native::rd_kafka_NewTopic_destroy(new);
            let event = event?;
            let result = native::rd_kafka_event_CreateTopics_result(event.0);
            let topics = array(|count| native::rd_kafka_CreateTopics_result_topics(result, count))?;
            let topic = *topics.first().ok_or(RDKafkaErrorCode::BadMessage)?;
            let text = native::rd_kafka_topic_result_error_string(topic);
            let explanation = (!text.is_null()).then(|| escape_controls(&CStr::from_ptr(text).to_string_lossy()));
            succeeded(native::rd_kafka_topic_result_error(topic)).map_err(|code| Refusal { code, explanation })
        }
    }

    /// Sends one admin request and waits for its result.
    pub(super) fn call(
        &self,
        kind: AdminOp,
        send: impl FnOnce(*mut native::rd_kafka_t, *mut native::rd_kafka_AdminOptions_t, *mut native::rd_kafka_queue_t),
    ) -> Result<Event, RDKafkaErrorCode> {
        let client = self.consumer.client().native_ptr();
        // librdkafka accepts at most an hour.
        let timeout_ms = self.cluster.settings.timeout.as_millis().min(3_600_000) as i32;
        let mut reason = [0; 256];
        // SAFETY: the client lives as long as `self`. The request copies the options and holds its own reference to
        // the queue. `rd_kafka_error_destroy` accepts null.
        unsafe {
            let (options, queue) =
                (native::rd_kafka_AdminOptions_new(client, kind), native::rd_kafka_queue_new(client));
            native::rd_kafka_AdminOptions_set_request_timeout(options, timeout_ms, reason.as_mut_ptr(), reason.len());
            native::rd_kafka_AdminOptions_set_operation_timeout(options, timeout_ms, reason.as_mut_ptr(), reason.len());
            native::rd_kafka_error_destroy(native::rd_kafka_AdminOptions_set_include_authorized_operations(options, 1));
            send(client, options, queue);
            let event = native::rd_kafka_queue_poll(queue, timeout_ms + 2000);
            native::rd_kafka_AdminOptions_destroy(options);
            native::rd_kafka_queue_destroy(queue);
            if event.is_null() {
                return Err(RDKafkaErrorCode::OperationTimedOut);
            }
            let event = Event(event);
            succeeded(native::rd_kafka_event_error(event.0)).map(|()| event)
        }
    }
}

pub(super) struct Event(pub *mut native::rd_kafka_event_t);

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: this is the only owner of the event.
        unsafe { native::rd_kafka_event_destroy(self.0) }
    }
}

/// Copies an array of a result. Null means that the broker did not send it.
///
/// # Safety
/// `get` returns null, or a pointer to as many elements as it stores in its argument.
pub(super) unsafe fn array<T: Copy>(get: impl FnOnce(&mut usize) -> *const T) -> Result<Vec<T>, RDKafkaErrorCode> {
    let mut count = 0;
    let first = get(&mut count);
    if first.is_null() {
        return Err(RDKafkaErrorCode::UnsupportedFeature);
    }
    // SAFETY: the caller guarantees `count` elements.
    Ok((0..count).map(|index| unsafe { *first.add(index) }).collect())
}

pub(super) fn succeeded(code: native::rd_kafka_resp_err_t) -> Result<(), RDKafkaErrorCode> {
    match code.into() {
        RDKafkaErrorCode::NoError => Ok(()),
        code => Err(code),
    }
}
