//! `kfs-server`, `kfs` and `kfs-mount` in one, for the tests: see `programs.rs` of the harness.
//!
//! It also runs the library's examples by their names, and the shared brokers of `tests/run`.

#[path = "../../../mount/examples/drop_folder.rs"]
mod drop_folder;
#[path = "../../../mount/examples/hello.rs"]
mod hello;

use std::process::{ExitCode, Termination};

fn main() -> ExitCode {
    match std::env::args_os().next().unwrap_or_default().to_str() {
        Some("drop_folder") => return drop_folder::main().report(),
        Some("hello") => return hello::main().report(),
        _ => {}
    }
    kfs_base::exit::now(harness::programs::dispatch().unwrap_or_else(|| {
        if std::env::args_os().nth(1).is_some_and(|mode| mode == "with-kafka") {
            return harness::services::with_kafka(std::env::args_os().skip(2)).report();
        }
        eprintln!("kfs-programs: call it by the name of one of {:?}", harness::programs::NAMES);
        ExitCode::from(2)
    }))
}
