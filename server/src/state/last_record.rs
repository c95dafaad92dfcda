//! Detects a changed log by rereading the last record that this server consumed.

use crate::error::ServerError;
use proto::log::{Log, Record, Start, Topic};
use std::collections::BTreeMap;

/// Identifies a record. The append time is included because, after tail loss, a resent request can get its old offset
/// with different records before it.
pub(crate) fn fingerprint(append_time_ms: i64, bytes: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&append_time_ms.to_le_bytes()).update(bytes);
    *hasher.finalize().as_bytes()
}

/// Rereads the record at each partition's offset in `lasts`. Returns an error for each partition whose fingerprint
/// differs.
pub(crate) fn compare(
    log: &dyn Log,
    topic: Topic,
    mut lasts: BTreeMap<u32, (u64, [u8; 32])>,
    fingerprint: impl Fn(&Record) -> [u8; 32],
) -> Result<BTreeMap<u32, ServerError>, ServerError> {
    let mut changed = BTreeMap::new();
    if lasts.is_empty() {
        return Ok(changed);
    }
    let starts: Vec<_> = lasts.iter().map(|(partition, (offset, _))| (topic, *partition, Start::At(*offset))).collect();
    let topic = topic.suffix();
    let mut consumer = log.read_from(&starts)?;
    while !lasts.is_empty() {
        let record = match consumer.blocking_next() {
            Some(Ok(record)) => record,
            Some(Err(error)) => {
                tracing::warn!("{error}; waiting for Kafka");
                continue;
            }
            None => {
                return Err(ServerError::System {
                    tried: "read the log again",
                    reason: format!("the consumer of {topic} has stopped"),
                });
            }
        };
        // Skip further records of partitions that were already compared.
        let Some((offset, expected)) = lasts.remove(&record.partition) else { continue };
        if record.offset != offset || fingerprint(&record) != expected {
            let reason = format!("the record at offset {offset} has changed since it was read");
            let partition = record.partition;
            changed.insert(partition, ServerError::LogChanged { topic, partition, reason });
        }
    }
    Ok(changed)
}
