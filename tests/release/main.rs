//! Tests of built artifacts: the packages, a `cargo install`, a dependent, and the last release beside today's programs.
//!
//! `.ci/release` builds the artifacts and runs these tests as root on Apache Kafka.

mod compatibility;
mod installation;
mod synced;

use harness::Cluster;
use harness::broker::Broker;
use harness::programs::Programs;
use std::path::PathBuf;

const EXECUTABLE: &str = env!("CARGO_BIN_EXE_kfs-programs");
const USER: &str = "alice";

fn artifact(path: &str) -> PathBuf {
    PathBuf::from(std::env::var_os("KFS_TEST_ARTIFACTS").expect("run these tests with .ci/release")).join(path)
}

/// A running cluster with one user, set up by `programs`.
fn cluster_of(programs: Programs) -> Cluster {
    harness::setup::use_bare();
    let mut cluster = Cluster::bare(EXECUTABLE, Broker::shared).unwrap();
    cluster.use_programs(programs);
    cluster.init_and_start().unwrap();
    cluster.user_add(USER).unwrap();
    cluster
}
