//! The end-to-end test harness. It starts brokers, servers and mounts as real processes, and always cleans them up.
//!
//! # Invariants
//!
//! - Every process and mount belongs to a [`run`], which removes it even if the test binary is killed.
//! - Every wait has a timeout, whose error names the awaited condition.
//! - Ports, directories and topic prefixes are unique, so test binaries can run concurrently.
//! - Dropping a [`Cluster`] runs `kfs-server check` on each server's data, and fails the test on damage.
//!
//! # Read first
//!
//! 1. `cluster.rs`: clusters, users, commands and mounts.
//! 2. `broker.rs`: the choice between the embedded broker and Apache Kafka.
//! 3. `run.rs`: temporary directories, ports, polling and cleanup.

pub mod broker;
pub mod chaos;
pub mod cluster;
pub mod command;
pub mod distance;
pub mod kafka;
pub mod link;
pub mod minio;
pub mod process;
pub mod programs;
pub mod quantile;
pub mod recorded;
pub mod run;
pub mod servers;
pub mod services;
pub mod setup;
pub mod traffic;
pub mod tree;
mod watchdog;
pub mod writers;

pub use cluster::{Cluster, Mount};
pub use command::sh;
pub use process::Process;
pub use run::Scratch;
