//! The `kfs flush` commands that wait for sync.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;

/// The error says why some changes are not on the server.
pub type Verdict = Result<(), String>;

/// The connections of the commands that wait for a verdict.
#[derive(Default)]
pub struct Waiters(pub Vec<UnixStream>);

impl Waiters {
    /// Adds waiters, and drops the commands that have hung up, which would pile up during an outage.
    pub fn add(&mut self, others: Waiters) {
        self.0.retain_mut(is_waiting);
        self.0.extend(others.0);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn answer(&mut self, verdict: &Verdict) {
        let reply = serde_json::to_vec(verdict).unwrap_or_default();
        self.0.drain(..).for_each(|mut stream| drop(stream.write_all(&reply)));
    }
}

/// Whether the command at the other end of a nonblocking connection is still there.
pub fn is_waiting(stream: &mut UnixStream) -> bool {
    stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}
