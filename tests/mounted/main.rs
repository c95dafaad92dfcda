//! End-to-end tests with real mounts and processes, on the embedded broker or on Apache Kafka
//! (`KFS_TEST_BROKER=kafka`).
//!
//! The modules follow the manual's pages in `spec/`; `manual` and `scenario` span all of them.
//!
//! Tests that stop no server or broker share one cluster per process, each with its own users.

mod accounts;
mod administration;
mod commands;
mod events;
mod filesystem;
mod guarantees;
mod history;
mod kafka;
mod library;
mod manual;
mod mounts;
mod scenario;
mod sharing;
mod storage;
mod sync;
mod transfers;

use harness::{Cluster, Mount};
use std::sync::OnceLock;

/// The path of the multi-call binary under test. A parent test may override it.
fn executable() -> String {
    std::env::var("KFS_TEST_EXECUTABLE").unwrap_or_else(|_| env!("CARGO_BIN_EXE_kfs-programs").to_owned())
}

/// The cluster for tests that stop no server or broker. It is per process, and under nextest each test is a process.
fn shared() -> &'static Cluster {
    static CLUSTER: OnceLock<&Cluster> = OnceLock::new();
    CLUSTER.get_or_init(|| Cluster::start(&executable()).expect("the shared cluster starts").keep_until_exit())
}

/// A new user of the shared cluster, mounted.
fn mounted(user: &str) -> Mount {
    shared().user_add(user).expect("the user can be added");
    shared().mount(user).expect("the user can mount")
}

/// [`mounted`] for a test that erases history.
fn mounted_unprotected(user: &str) -> Mount {
    shared().user_add_unprotected(user).expect("the user can be added");
    shared().mount(user).expect("the user can mount")
}

/// Parses a numeric environment variable. Returns `None` if it is not set.
fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name}={value} is no number")))
}

/// Runs the calling test in a new process, for tests that keep files open on a stopped mount or stop the broker.
///
/// Other tests' child processes would inherit those descriptors and hang when they close them, or keep the broker's port.
fn in_own_process(test: fn()) {
    // Nextest passes this option too.
    if std::env::args().any(|arg| arg == "--exact") {
        return test();
    }
    let thread = std::thread::current();
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", thread.name().expect("a test's thread has its name")]);
    let output = harness::command::run(&mut child, 2 * harness::command::SCRIPT_BOUND).unwrap().done().unwrap().text();
    assert!(output.contains("ok. 1 passed"), "{output}");
}
