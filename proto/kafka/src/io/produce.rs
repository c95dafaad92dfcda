//! Queues a record in librdkafka without copying it. The crate's own `send` always copies.

use bytes::Bytes;
use rdkafka::IntoOpaque;
use rdkafka::bindings::rd_kafka_producev;
use rdkafka::bindings::rd_kafka_vtype_t::{
    RD_KAFKA_VTYPE_END, RD_KAFKA_VTYPE_OPAQUE, RD_KAFKA_VTYPE_PARTITION, RD_KAFKA_VTYPE_TOPIC, RD_KAFKA_VTYPE_VALUE,
};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{BaseProducer, Producer, ProducerContext};
use std::ffi::CString;

/// Owns a record's memory until its delivery report. The report's payload is invalid once this is dropped.
pub(crate) struct Queued<T> {
    pub receipt: T,
    pub value: Bytes,
}

/// Returns the receipt if no delivery report will come.
pub(crate) fn produce<T, C>(
    producer: &BaseProducer<C>,
    topic: &str,
    partition: i32,
    value: Bytes,
    receipt: T,
) -> Result<(), (KafkaError, T)>
where
    T: Send + Sync,
    C: ProducerContext<DeliveryOpaque = Box<Queued<T>>>,
{
    let topic = match CString::new(topic) {
        Ok(topic) => topic,
        Err(error) => return Err((error.into(), receipt)),
    };
    let queued = Box::new(Queued { receipt, value });
    let (payload, payload_bytes) = (queued.value.as_ptr(), queued.value.len());
    let opaque = queued.into_ptr();
    // SAFETY: each tag is followed by the types that rdkafka.h gives for it. Without message flags, librdkafka only reads
    // the payload, and only until the delivery report. That report receives `opaque`, which owns the payload.
    let result = unsafe {
        rd_kafka_producev(
            producer.client().native_ptr(),
            RD_KAFKA_VTYPE_TOPIC,
            topic.as_ptr(),
            RD_KAFKA_VTYPE_PARTITION,
            partition,
            RD_KAFKA_VTYPE_VALUE,
            payload,
            payload_bytes,
            RD_KAFKA_VTYPE_OPAQUE,
            opaque,
            RD_KAFKA_VTYPE_END,
        )
    };
    match RDKafkaErrorCode::from(result) {
        RDKafkaErrorCode::NoError => Ok(()),
        code => {
            // SAFETY: `opaque` came from `into_ptr`, and librdkafka keeps nothing of a record that it refuses.
            let queued = unsafe { <Box<Queued<T>> as IntoOpaque>::from_ptr(opaque) };
            Err((KafkaError::MessageProduction(code), queued.receipt))
        }
    }
}
