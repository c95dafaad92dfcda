//! Asks Kafka which operations this principal may perform (KIP-430), without performing any.
//!
//! The rdkafka crate does not wrap these two admin calls, so they go to librdkafka directly.

use super::super::acl::Operation;
use super::Inspector;
use crate::log::Topic;
use rdkafka::bindings as native;
use rdkafka::bindings::{rd_kafka_AclOperation_t as NativeOperation, rd_kafka_admin_op_t as AdminOp};
use rdkafka::consumer::Consumer;
use rdkafka::error::RDKafkaErrorCode;
use std::ffi::CString;

impl Inspector {
    /// The operations allowed on a topic that exists.
    pub fn topic_rights(&self, topic: Topic) -> Result<Vec<Operation>, RDKafkaErrorCode> {
        let name = CString::new(self.cluster.name(topic)).map_err(|_| RDKafkaErrorCode::InvalidTopic)?;
        let event = self.call(AdminOp::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS, |client, options, queue| {
            // SAFETY: `call` passes live handles, and both functions copy the name.
            unsafe {
                let topics = native::rd_kafka_TopicCollection_of_topic_names(&mut name.as_ptr(), 1);
                native::rd_kafka_DescribeTopics(client, topics, options, queue);
                native::rd_kafka_TopicCollection_destroy(topics);
            }
        })?;
        // SAFETY: the event is the result of DescribeTopics. It owns all that is read here and outlives the block.
        unsafe {
            let result = native::rd_kafka_event_DescribeTopics_result(event.0);
            let topics = array(|count| native::rd_kafka_DescribeTopics_result_topics(result, count))?;
            let topic = *topics.first().ok_or(RDKafkaErrorCode::BadMessage)?;
            succeeded(native::rd_kafka_error_code(native::rd_kafka_TopicDescription_error(topic)))?;
            let allowed = array(|count| native::rd_kafka_TopicDescription_authorized_operations(topic, count))?;
            Ok(allowed.into_iter().filter_map(operation).collect())
        }
    }

    pub fn may_describe_group(&self) -> Result<bool, RDKafkaErrorCode> {
        let name = CString::new(self.cluster.settings.group()).map_err(|_| RDKafkaErrorCode::InvalidGroupId)?;
        let event = self.call(AdminOp::RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS, |client, options, queue| {
            // SAFETY: `call` passes live handles, and the function copies the name.
            unsafe { native::rd_kafka_DescribeConsumerGroups(client, &mut name.as_ptr(), 1, options, queue) }
        })?;
        // SAFETY: the event is the result of DescribeConsumerGroups. It owns all that is read here.
        let code = unsafe {
            let result = native::rd_kafka_event_DescribeConsumerGroups_result(event.0);
            let groups = array(|count| native::rd_kafka_DescribeConsumerGroups_result_groups(result, count))?;
            let group = *groups.first().ok_or(RDKafkaErrorCode::BadMessage)?;
            native::rd_kafka_error_code(native::rd_kafka_ConsumerGroupDescription_error(group))
        };
        use RDKafkaErrorCode::*;
        match code.into() {
            GroupAuthorizationFailed => Ok(false),
            // Kafka authorizes the request before it looks for the group.
            NoError | GroupIdNotFound | NotCoordinator | CoordinatorNotAvailable | CoordinatorLoadInProgress => {
                Ok(true)
            }
            code => Err(code),
        }
    }

    /// Sends one admin request and waits for its result.
    fn call(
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

struct Event(*mut native::rd_kafka_event_t);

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
unsafe fn array<T: Copy>(get: impl FnOnce(&mut usize) -> *const T) -> Result<Vec<T>, RDKafkaErrorCode> {
    let mut count = 0;
    let first = get(&mut count);
    if first.is_null() {
        return Err(RDKafkaErrorCode::UnsupportedFeature);
    }
    // SAFETY: the caller guarantees `count` elements.
    Ok((0..count).map(|index| unsafe { *first.add(index) }).collect())
}

fn succeeded(code: native::rd_kafka_resp_err_t) -> Result<(), RDKafkaErrorCode> {
    match code.into() {
        RDKafkaErrorCode::NoError => Ok(()),
        code => Err(code),
    }
}

fn operation(native: NativeOperation) -> Option<Operation> {
    match native {
        NativeOperation::RD_KAFKA_ACL_OPERATION_READ => Some(Operation::Read),
        NativeOperation::RD_KAFKA_ACL_OPERATION_WRITE => Some(Operation::Write),
        NativeOperation::RD_KAFKA_ACL_OPERATION_DELETE => Some(Operation::Delete),
        NativeOperation::RD_KAFKA_ACL_OPERATION_DESCRIBE_CONFIGS => Some(Operation::DescribeConfigs),
        _ => None,
    }
}
