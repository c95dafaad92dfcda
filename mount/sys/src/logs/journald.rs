//! Copies a background mount's log to the systemd journal, if systemd started the mount.
//!
//! It uses syslog(3), because a mount that restarts after a crash no longer has the stream from systemd.

use std::ffi::CString;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Enables the copy if stderr leads to the journal. Call it before stderr is redirected.
pub fn detect() {
    IS_ENABLED.store(stderr_is_journal(), Ordering::Relaxed);
}

/// Writes to stderr and to the journal. Each write must be a whole message.
pub(super) struct Tee;

impl Write for Tee {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        if IS_ENABLED.load(Ordering::Relaxed)
            && !stderr_is_journal()
            && let Ok(text) = CString::new(message)
        {
            // SAFETY: the format takes one C string, which outlives the call.
            unsafe { libc::syslog(libc::LOG_DAEMON | libc::LOG_INFO, c"%s".as_ptr(), text.as_ptr()) };
        }
        io::stderr().write_all(message).map(|()| message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// The variable alone proves nothing: processes with another stderr inherit it.
fn stderr_is_journal() -> bool {
    let (Ok(stream), Ok(stat)) = (std::env::var("JOURNAL_STREAM"), rustix::fs::fstat(io::stderr())) else {
        return false;
    };
    stream == format!("{}:{}", stat.st_dev, stat.st_ino)
}
