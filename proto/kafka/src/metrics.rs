//! The metrics of this process's connections to Kafka.

use crate::sockets::incidents;
use crate::view::faults;
use kfs_base::metrics::Scrape;

/// Reports the known faults of Kafka's partitions, and throttling.
pub fn collect(scrape: &Scrape) {
    let delay_ms = incidents::last_throttle().map_or(0, |(throttle, _)| throttle.delay_ms);
    let help = "A recent long delay that a Kafka quota imposed, for five minutes.";
    scrape.gauge("kfs_kafka_throttle_seconds", help, delay_ms as f64 / 1000.0);

    let mut rows = Vec::new();
    for fault in faults::current() {
        for broker in &fault.brokers {
            let labels = [
                fault.topic.suffix().into(),
                fault.partition.to_string(),
                broker.to_string(),
                fault.cause.label().into(),
            ];
            rows.push((labels, 1.0));
        }
    }
    let help = "A partition that is impaired because of this broker.";
    scrape.table("kfs_kafka_partition_fault", ["topic", "partition", "broker", "cause"], help, rows);
}
