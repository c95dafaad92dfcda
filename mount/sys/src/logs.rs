//! Logging for the mount's programs: to stderr, warnings unless `KFS_LOG` (in the
//! syntax of `tracing-subscriber`'s filters) says otherwise. Secrets are never
//! logged: the types that hold them do not show them.

pub mod journald;

use journald::Tee;
use std::io::Write;
use std::path::PathBuf;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// Starts logging; a second call changes nothing. Each line names the mountpoint, because mounts share a log file.
pub fn start(mounted: Option<PathBuf>) {
    start_with_filter(mounted, "warn");
}

/// Logs only Kafka's warnings, for a program that reports its other problems itself.
pub fn start_for_kafka() {
    start_with_filter(None, "kfs_kafka=warn");
}

fn start_with_filter(mounted: Option<PathBuf>, default: &str) {
    let filter = EnvFilter::try_from_env("KFS_LOG").unwrap_or_else(|_| EnvFilter::new(default));
    let format = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Tee).with_ansi(false);
    // If stderr is a file on a full disk, the line is dropped instead of crashing the mount.
    let _ = format.with_timer(LinePrefix { mounted }).log_internal_errors(false).try_init();
}

/// The time and the mountpoint, which start each line.
struct LinePrefix {
    mounted: Option<PathBuf>,
}

impl FormatTime for LinePrefix {
    fn format_time(&self, line: &mut Writer<'_>) -> std::fmt::Result {
        SystemTime.format_time(line)?;
        self.mounted.as_ref().map_or(Ok(()), |dir| write!(line, " {}", dir.display()))
    }
}

/// Prints a line on stderr. Ignores write errors, which must not crash a running mount.
pub fn say(line: std::fmt::Arguments) {
    let _ = Tee.write_all(format!("{line}\n").as_bytes());
}
