//! End-to-end tests with real mounts and processes, on the embedded broker or on Apache Kafka
//! (`KFS_TEST_BROKER=kafka`).
//!
//! Tests that stop no server or broker share one cluster per process, each with its own users.

mod accounts;
mod administration;
mod atime;
mod backup;
mod bad_links;
mod bwlimit;
mod check;
mod cli;
mod coherence;
mod commands;
mod counts;
mod crash;
mod dev;
mod differential;
mod disk_full;
mod displaced;
mod distant;
mod doctor;
mod epoch;
mod events;
mod exerciser;
mod file_commands;
mod files;
mod first_share;
mod guarantees;
mod guides;
mod health;
mod history_dir;
mod holes;
mod interrupts;
mod jobs;
mod joining;
mod large;
mod layout;
mod library;
mod listings;
mod locks;
mod log;
mod login;
mod maps;
mod members;
mod memory;
mod messages;
mod metrics;
mod minio;
mod mount8;
mod options;
mod owners;
mod packet_link;
mod pipeline;
mod plain_user;
mod programs;
mod quota;
mod readme;
mod recipes;
mod recover;
mod reference;
mod refusals;
mod rekey;
mod restarts;
mod restore_points;
mod rights;
mod round_trips;
mod scenario;
mod secured;
mod servers;
mod share_dirs;
mod share_history;
mod shares;
mod shell;
mod suites;
mod sync;
mod takeover;
mod tenant;
mod tier;
mod transfers;
mod unmount;
mod unnamed;
mod versions;
mod warm;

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
