//! The harness: starts brokers, servers and mounts for tests, and always ends them.
//!
//! * Everything a test binary starts or mounts belongs to its [`run`]: one
//!   directory and one mark in the environment. Whatever is left of either when
//!   the binary has ended, however it ended, is removed by the run's janitor.
//! * Every wait is bounded, and says what it waited for when the bound is hit.
//! * Ports are free ones, so that test binaries can run side by side.

pub mod broker;
pub mod chaos;
pub mod cluster;
pub mod command;
pub mod distance;
pub mod kafka;
pub mod minio;
pub mod process;
pub mod programs;
pub mod quantile;
pub mod recorded;
pub mod run;
pub mod servers;
pub mod services;
pub mod traffic;
pub mod tree;
mod watchdog;
pub mod writers;

pub use cluster::{Cluster, Mount};
pub use command::sh;
pub use process::Process;
pub use run::Scratch;
