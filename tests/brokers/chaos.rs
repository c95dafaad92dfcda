//! The crash test, for `.ci/run full`.

use harness::chaos::{self, ChaosArgs};

#[test]
#[ignore = "needs Apache Kafka"]
fn no_call_fails_during_kafka_maintenance() {
    let minutes = std::env::var("KFS_CHAOS_MINUTES").map_or(5, |minutes| minutes.parse().expect("a number of minutes"));
    chaos::run(env!("CARGO_BIN_EXE_kfs-programs"), &ChaosArgs { minutes, seed: 1 }).unwrap();
}
