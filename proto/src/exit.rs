//! Ends a program without the exit handlers of C libraries.
//!
//! librdkafka's threads outlive `main`, because joining them can take as long as a broker's timeout. The exit handlers
//! of Kerberos and OpenSSL destroy state that those threads use, which crashes a program that has succeeded.

use std::io::Write;
use std::process::ExitCode;

/// Flushes standard output and ends the process with `code`.
pub fn now(code: ExitCode) -> ! {
    let _ = std::io::stdout().flush();
    // `ExitCode` has no accessor for its number.
    let status = (0..=u8::MAX).find(|&status| ExitCode::from(status) == code).unwrap_or(1);
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(status.into()) }
}
