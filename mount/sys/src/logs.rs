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

/// Starts logging; a second call changes nothing. Each line names the directory that is mounted: others write to the same file.
pub fn start(mounted: Option<PathBuf>) {
    let filter = EnvFilter::try_from_env("KFS_LOG").unwrap_or_else(|_| EnvFilter::new("warn"));
    let format = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Tee).with_ansi(false);
    // Where stderr is a file on a full disk, a mount loses a line and not its life.
    let _ = format.with_timer(LinePrefix { mounted }).log_internal_errors(false).try_init();
}

/// What a line begins with.
struct LinePrefix {
    mounted: Option<PathBuf>,
}

impl FormatTime for LinePrefix {
    fn format_time(&self, line: &mut Writer<'_>) -> std::fmt::Result {
        SystemTime.format_time(line)?;
        self.mounted.as_ref().map_or(Ok(()), |dir| write!(line, " {}", dir.display()))
    }
}

/// Says something on stderr while a mount is being served, if that can be written at all.
pub fn say(line: std::fmt::Arguments) {
    let _ = Tee.write_all(format!("{line}\n").as_bytes());
}
