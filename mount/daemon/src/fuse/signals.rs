//! Decides which signals end a call's wait for the server. Lock waits are in [`super::interrupts`].
//!
//! Programs do not expect `EINTR` from a disk. A handled signal therefore ends a call only during an outage, where the
//! user could not otherwise stop the program. It never ends an fsync, whose failure a database takes for lost data.

use super::KfsFuse;
use fuser::Request;
use kfs_client::{Client, WaitLimit};
use kfs_fs::Fs;
use kfs_sys::interrupt::{Kind, Watcher};
use std::sync::Arc;
use std::time::Duration;

/// The server's silence counts as an outage after this long, which exceeds a failover after a crash.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(5);

impl KfsFuse {
    /// How long this caller waits, and which of its signals end the wait.
    pub(super) fn wait_limit(&self, fs: &Fs, req: &Request, kind: Kind) -> WaitLimit {
        bound_if_unwatched(self.io_wait_limit(fs, req, kind), fs, req)
    }

    /// The wait limit for reads and writes, where the option `hard` applies to every caller.
    pub(super) fn io_wait_limit(&self, fs: &Fs, req: &Request, kind: Kind) -> WaitLimit {
        let (watcher, client, tid) = (self.watcher.clone(), fs.client().clone(), req.pid());
        fs.client().patience().or(Arc::new(move || Box::pin(interrupted(watcher.clone(), client.clone(), tid, kind))))
    }

    pub(super) fn fsync_wait_limit(&self, fs: &Fs, req: &Request) -> WaitLimit {
        let (watcher, tid) = (self.watcher.clone(), req.pid());
        let wait_limit = fs.client().patience().or(Arc::new(move || Box::pin(killed(watcher.clone(), tid))));
        bound_if_unwatched(wait_limit, fs, req)
    }
}

/// Forces a timeout on a caller outside the mount's pid namespace, whose signals the mount cannot see, not even
/// SIGKILL.
fn bound_if_unwatched(wait_limit: WaitLimit, fs: &Fs, req: &Request) -> WaitLimit {
    if req.pid() == 0 { wait_limit.bounded(fs.client().timeout()) } else { wait_limit }
}

async fn killed(watcher: Watcher, tid: u32) {
    watcher.killed(tid, Kind::Ordinary).await;
}

async fn interrupted(watcher: Watcher, client: Client, tid: u32, kind: Kind) {
    let in_outage = async {
        loop {
            // A handled signal stays pending during the call, so after a signal this loop polls for an outage.
            watcher.interrupted(tid, kind).await;
            if client.health().silence() >= OUTAGE_THRESHOLD {
                return;
            }
        }
    };
    tokio::select! {
        _ = watcher.killed(tid, kind) => {}
        () = in_outage => {}
    }
}
