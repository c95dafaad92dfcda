//! Asks Kafka which operations this principal may perform (KIP-430), without performing any.
//!
//! The rdkafka crate does not wrap this admin call, so it goes to librdkafka directly.

use super::Inspector;
use super::admin::{array, succeeded};
use crate::settings::acl::Operation;
use proto::log::Topic;
use rdkafka::bindings as native;
use rdkafka::bindings::{rd_kafka_AclOperation_t as NativeOperation, rd_kafka_admin_op_t as AdminOp};
use rdkafka::error::RDKafkaErrorCode;
use std::ffi::CString;

impl Inspector {
    /// The operations allowed on a topic that exists.
    pub fn topic_rights(&self, topic: Topic) -> Result<Vec<Operation>, RDKafkaErrorCode> {
        self.rights_on(self.cluster.name(topic))
    }

    pub fn rights_on(&self, topic: &str) -> Result<Vec<Operation>, RDKafkaErrorCode> {
        let name = CString::new(topic).map_err(|_| RDKafkaErrorCode::InvalidTopic)?;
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
