//! A real server and its clients in a test's own process.
//!
//! [`TestCluster`] suits most tests. [`simulated`] starts from a copy of a populated cluster and repeats exactly, for
//! tests with seeds. This is no part of `kfs-support`, or every crate's tests would wait for the server to compile.
#![cfg(feature = "simulation")]

mod cluster;
mod filesystems;
pub mod logs;
mod lying_server;
pub mod simulated;

pub use cluster::{PASSWORD, TestCluster, ticking_clock, user};
pub use filesystems::{CALLER, OWNERS, all_names, wait_limit};
pub use lying_server::LyingServer;
