//! Ends a test binary in which a test hangs, and reports that test and where each thread waits.
//!
//! A system call on a mount has no timeout of its own. `KFS_TEST_TIMEOUT` gives the limit for one test, in seconds.

use crate::run;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

const TIMEOUT: &str = "KFS_TEST_TIMEOUT";

thread_local! {
    /// Dropped when the test's thread ends.
    static RUNNING: Option<Sender<()>> = start();
}

/// Starts the calling test's timer, unless it is running.
pub(crate) fn watch() {
    let _ = RUNNING.try_with(|_| ());
}

fn start() -> Option<Sender<()>> {
    let limit = Duration::from_secs(std::env::var(TIMEOUT).ok()?.parse().expect("KFS_TEST_TIMEOUT is a number"));
    // A test's thread has the test's path as its name.
    let test = std::thread::current().name().filter(|name| name.contains("::"))?.to_owned();
    let (running, ended) = channel();
    std::thread::spawn(move || {
        if ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            // The test runner would capture `eprintln!`.
            let _ = writeln!(std::io::stderr(), "test {test} exceeded {TIMEOUT} ({limit:?})\n{}", blocked_threads());
            run::abort();
        }
    });
    Some(running)
}

/// Lists this process's threads and children, each with the kernel function that it waits in.
fn blocked_threads() -> String {
    let read = |task: &Path, file: &str| std::fs::read_to_string(task.join(file)).unwrap_or_default();
    let mut report = String::new();
    for thread in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten().map(|entry| entry.path()) {
        report += &format!("  thread {}: {}\n", read(&thread, "comm").trim(), read(&thread, "wchan"));
        for child in read(&thread, "children").split_whitespace().map(|pid| PathBuf::from("/proc").join(pid)) {
            report += &format!("    child {}: {}\n", read(&child, "comm").trim(), read(&child, "wchan"));
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Scratch, command};
    use std::process::Command;

    #[test]
    fn a_hung_test_fails_with_its_name() {
        const HANGS: &str = "KFS_TEST_HANGS";
        let _scratch = Scratch::new("watchdog");
        if std::env::var_os(HANGS).is_some() {
            return std::thread::sleep(command::SCRIPT_BOUND);
        }
        let name = "watchdog::tests::a_hung_test_fails_with_its_name";
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", name, "--test-threads", "2"]).env(HANGS, "1").env(TIMEOUT, "1");
        let finished = command::run(&mut child, Duration::from_secs(60)).unwrap();
        assert_eq!(finished.code(), 101);
        assert!(finished.stderr.contains(&format!("test {name} exceeded")), "{finished:?}");
    }
}
