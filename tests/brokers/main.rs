//! The brokers that the other tests stand on: real Apache Kafka, started by the
//! harness, and the log on it. The log's own crate tests it on the embedded broker.

mod chaos;
mod kafka;
mod log;
