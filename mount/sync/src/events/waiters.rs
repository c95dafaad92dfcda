//! The `kfs flush` commands that wait for sync.

use kfs_sys::socket::Channel;

/// The error says why some changes are not on the server.
pub type Verdict = Result<(), String>;

/// The connections of the commands that wait for a verdict.
#[derive(Default)]
pub struct Waiters(pub Vec<Channel>);

impl Waiters {
    /// Adds waiters, and drops the commands that have hung up, which would pile up during an outage.
    pub fn add(&mut self, others: Waiters) {
        self.0.retain(|channel| !channel.has_input());
        self.0.extend(others.0);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn answer(&mut self, verdict: &Verdict) {
        self.0.drain(..).for_each(|channel| drop(channel.send(verdict)));
    }
}
