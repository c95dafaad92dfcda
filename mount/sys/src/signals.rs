//! Turns SIGINT, SIGTERM and SIGHUP into two requests: first drain, then exit at once.
//!
//! * Terminals, shells and service managers often send a signal twice, so those within [`SAME_PRESS`] count as one.
//! * SIGHUP stays ignored under nohup(1), so that the mount outlives the terminal.

use std::io;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals this close to the first are one request.
pub const SAME_PRESS: Duration = Duration::from_millis(200);

/// How the user wants the mount to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Send the pending changes, unmount and exit.
    Drain,
    /// Exit now. Pending changes stay in the journal.
    AtOnce,
}

/// Listens for the signals. Once it is created, they no longer kill the process.
#[derive(Debug)]
pub struct Signals {
    kinds: [Signal; 2],
    /// `None` if SIGHUP is ignored.
    hangup: Option<Signal>,
    first: Option<Instant>,
}

impl Signals {
    /// Starts listening. Needs a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        let hangup = if is_ignored(libc::SIGHUP) { None } else { Some(signal(SignalKind::hangup())?) };
        Ok(Self { kinds: [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?], hangup, first: None })
    }

    /// The next request. May be dropped and called again without missing one.
    pub async fn next(&mut self) -> Stop {
        loop {
            let [interrupt, terminate] = &mut self.kinds;
            let hangup = async {
                match &mut self.hangup {
                    Some(hangup) => hangup.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup => {}
            }
            match self.first {
                None => {
                    self.first = Some(Instant::now());
                    return Stop::Drain;
                }
                Some(first) if first.elapsed() < SAME_PRESS => {}
                Some(_) => return Stop::AtOnce,
            }
        }
    }
}

/// Makes a write beyond `ulimit -f` fail with `EFBIG` instead of killing the process. Caches and the journal then
/// behave as on a full disk.
pub fn survive_file_size_limit() {
    extern "C" fn do_nothing(_: libc::c_int) {}
    if !is_ignored(libc::SIGXFSZ) {
        // SAFETY: the handler does nothing. Unlike `SIG_IGN`, it is not inherited by the programs that kfs starts.
        unsafe { libc::signal(libc::SIGXFSZ, do_nothing as *const () as libc::sighandler_t) };
    }
}

/// Whether the signal is ignored, which a process inherits from its parent.
pub(super) fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: this only reads the action, and a zeroed `sigaction` is valid.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
