//! The parts of the machine that the simulation replaces: file ids and times, inotify, threads, the date and the
//! environment.
//!
//! For a seed to repeat, sync takes ids and times of local files only from [`Node::local`], and measures time only
//! with `tokio::time::Instant`.

use super::Node;
use jiff::{Timestamp, ZonedDateTime};
use proto::Time;
use std::fs::Metadata;
use std::path::Path;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// A former fault that a test can put back, to show that the simulation finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node that has moved out of the selection counts as deleted.
    UnselectedMoveDeletes,
    /// A move counts only if the round's scope has both names.
    HalfSeenMoveCopies,
    /// A node that has moved into a read-only share counts as deleted.
    ReadOnlyMoveDeletes,
}

pub trait SimulatedHost {
    /// The node with simulated id and times. A user may change the folder before this returns.
    fn stat(&self, meta: &Metadata, real: Node) -> Node;

    /// Reports the changes in a directory to the sync of the folder `root`.
    fn watch(&self, root: &Path, dir: &Path);

    fn local_time(&self) -> ZonedDateTime;

    fn fault(&self) -> Option<Fault>;
}

#[cfg(test)]
pub use crate::simulation::{current_host as simulated, variable};

#[cfg(not(test))]
pub fn simulated() -> Option<std::rc::Rc<dyn SimulatedHost>> {
    None
}

/// An environment variable that is set and not empty.
#[cfg(not(test))]
pub fn variable(name: &str, _folder: &Path) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Always false outside the simulation.
pub fn has_fault(fault: Fault) -> bool {
    simulated().is_some_and(|host| host.fault() == Some(fault))
}

pub fn local_time() -> ZonedDateTime {
    simulated().map_or_else(ZonedDateTime::now, |host| host.local_time())
}

/// The time of day, for comparison with the times of local files.
pub fn now_nanos() -> i64 {
    let now = simulated().map_or_else(Timestamp::now, |host| host.local_time().timestamp());
    now.as_nanosecond().try_into().unwrap_or_default()
}

pub fn boot_time() -> Option<Time> {
    let uptime =
        if simulated().is_some() { "3600".to_owned() } else { std::fs::read_to_string("/proc/uptime").ok()? };
    let seconds: i64 = uptime.split('.').next()?.parse().ok()?;
    Some(Time::from_millis(now_nanos() / 1_000_000 - seconds * 1000))
}

/// Runs a future that blocks on the disk on a thread of its own.
pub fn spawn_blocking<F>(work: impl FnOnce() -> F + Send + 'static) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + 'static,
{
    match simulated() {
        Some(_) => tokio::task::spawn_local(work()),
        None => tokio::task::spawn_blocking(move || Handle::current().block_on(work())),
    }
}
