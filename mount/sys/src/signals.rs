//! SIGINT, SIGTERM and SIGHUP as two requests: first drain, then end at once.
//!
//! * Terminals, shells and service managers like to send the same signal twice within a moment;
//!   what comes within [`SAME_PRESS`] of the first counts as the first.
//! * Who starts a program with nohup(1) wants it to outlive the terminal: SIGHUP stays ignored then.

use std::io;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals this close to the first are one request.
pub const SAME_PRESS: Duration = Duration::from_millis(200);

/// What the user wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Send what is held, unmount, end.
    Drain,
    /// End now; what is held stays in the journal.
    AtOnce,
}

/// Listens for the signals; from its making on they do not kill the process.
#[derive(Debug)]
pub struct Signals {
    kinds: [Signal; 2],
    /// `None` if it is ignored.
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

/// Whether whoever started this process had it ignore the signal.
pub(super) fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: only asks; all zeros are a valid action.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
