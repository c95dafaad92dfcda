//! Ends a program without the exit handlers of C libraries.
//!
//! librdkafka's threads outlive `main`, because joining them can take as long as a broker's timeout. The exit handlers
//! of Kerberos and OpenSSL destroy state that those threads use, which crashes a program that has succeeded.

use std::process::ExitCode;
use std::sync::atomic::{AtomicU8, Ordering};

static STATUS: AtomicU8 = AtomicU8::new(1);

/// Ends the process with `code`.
pub fn now(code: ExitCode) -> ! {
    // `ExitCode` has no accessor for its number.
    let status = (0..=u8::MAX).find(|&status| ExitCode::from(status) == code).unwrap_or(1);
    STATUS.store(status, Ordering::SeqCst);
    // SAFETY: the handler is a plain function. The last one registered runs first.
    unsafe { libc::atexit(skip_other_handlers) };
    // Unlike a flush of our own, this does not wait for a thread that is stuck writing to standard output.
    std::process::exit(status.into())
}

extern "C" fn skip_other_handlers() {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(STATUS.load(Ordering::SeqCst).into()) }
}
