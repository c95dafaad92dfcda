//! Tries the Kafka operations that a server needs. A managed service can lack one although the ACLs allow it.

use anyhow::Context;
use kfs_base::print::report::Report;
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, LogError, Start, Topic};
use std::time::Duration;

const FIX_RECORDS: &str = "ask the Kafka team why this principal cannot produce and consume there";
const FIX_TRIM: &str = "ask the Kafka team to allow DeleteRecords; until then Kafka keeps all writes for retention.ms";

pub(super) fn examine(kafka: &KafkaSettings, report: &mut Report) {
    let Some(log) = report.require("records", KafkaLog::connect(kafka.clone()), FIX_RECORDS) else { return };
    // A record in a durable topic would make a new cluster's log look used.
    let (durable, transient): (Vec<Topic>, Vec<Topic>) = Topic::ALL.into_iter().partition(|topic| topic.is_durable());
    if report.require("records", round_trip(&log, &transient, kafka.timeout), FIX_RECORDS).is_some() {
        report.ok("records", "wrote and read a record in each transient topic");
    }
    if log.is_embedded() {
        return report.skip("trim", "the embedded broker drops old records itself");
    }
    for topic in durable {
        let name = kafka.topic_name(topic);
        // No record precedes offset 0, so this deletes nothing.
        match log.trim(topic, 0, 0) {
            Ok(()) | Err(LogError::OutOfRange { .. }) => report.ok("trim", format!("Kafka can trim {name}")),
            Err(error) => report.problem("trim", format!("cannot trim {name}: {error}"), FIX_TRIM),
        }
    }
}

/// Servers and clients skip the empty records that this writes.
fn round_trip(log: &dyn Log, topics: &[Topic], timeout: Duration) -> anyhow::Result<()> {
    let mut tail = log.read_from(&Vec::from_iter(topics.iter().map(|&topic| (topic, 0, Start::End))))?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        for &topic in topics {
            log.append(topic, 0, bytes::Bytes::new()).await?;
            let read = async {
                while tail.next().await.context("the consumer has stopped")??.topic != topic {}
                anyhow::Ok(())
            };
            let read = tokio::time::timeout(timeout, read).await;
            read.with_context(|| format!("a record written to {} did not come back", topic.suffix()))??;
        }
        Ok(())
    })
}
