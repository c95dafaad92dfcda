//! Tests of the harness's Apache Kafka and of the log on it. `kfs-proto` tests the log on the embedded broker.

mod chaos;
mod kafka;
mod log;
