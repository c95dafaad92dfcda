//! Says which path `kfs flush` or `--once` is waiting for.

use kfs_engines::error::Error;
use kfs_sync::status::{Monitor, Report};
use std::io::{IsTerminal, stderr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

/// The last notice.
#[derive(Default)]
pub(super) struct Waits(Option<String>);

impl Waits {
    /// A transfer is named only on a terminal, so that an ordinary run from cron sends no mail.
    pub fn tell(&mut self, report: &Report) {
        if let Some(text) = report.awaited()
            && (report.awaits_program() || stderr().is_terminal())
            && !self.0.as_ref().is_some_and(|last| last.starts_with(&text))
        {
            kfs_base::errln!("kfs: {text}");
            self.0 = Some(text);
        }
    }
}

/// For a sync in this process, whose progress bar shows the transfers. Runs until the runtime ends.
pub(super) async fn tell_regularly(dir: PathBuf, monitor: Arc<Monitor>) {
    let mut waits = Waits::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let report = report(&dir, &monitor);
        if report.awaits_program() {
            waits.tell(&report);
        }
    }
}

/// Adds the path to the error of a timeout.
pub(super) fn explain(error: Error, dir: &Path, monitor: &Monitor) -> Error {
    match report(dir, monitor).awaited() {
        Some(text) => error.context(text),
        None => error,
    }
}

fn report(dir: &Path, monitor: &Monitor) -> Report {
    let mut report = monitor.report();
    report.name_writers(dir);
    report
}
