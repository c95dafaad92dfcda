//! Keeps a local folder equal to a remote directory.
//!
//! The base records the last state in which both sides agreed. Each round scans the paths that events have named, plans
//! from the base and both sides, acts, flushes, and only then updates the base. After a crash the base is therefore
//! behind at worst, and the next round compares contents.
//!
//! # Invariants
//!
//! * Only content that equals its base is deleted or replaced.
//! * Each action checks that its target is still as it was scanned.
//! * Nodes are tracked by identity: a scan grows until it has both paths of every move, and a local node counts as
//!   deleted only when it is nowhere in the folder.
//!
//! # Layers
//!
//! Each module uses only those before it: `model`, `events`, `local`, `state`, `remote`, `plan`, `privacy`, `scan`,
//! `safety`, `apply`, `status`, `syncer`. `tests/tidy` checks that.
//!
//! # Read first
//!
//! 1. `syncer.rs`: runs the rounds.
//! 2. `plan.rs`: decides a round's actions, without I/O.
//! 3. `apply.rs`: executes them.

mod apply;
mod events;
mod local;
mod model;
mod plan;
mod privacy;
mod remote;
mod safety;
mod scan;
#[cfg(test)]
mod simulation;
mod state;
pub mod status;
mod syncer;

pub use events::Request;
pub use local::disk::is_in_mount;
pub use model::{Decision, Direction, STATE_DIR, Selection};
pub use state::Pairing;
pub use status::counterpart::Counterpart;
pub use syncer::folder::Folder;
pub use syncer::start::prepare;

use kfs_client::ConnectError;
use kfs_client::connect::Login;
use kfs_client::lending::borrow_or_connect;
use kfs_engines::error::{self, Result, ensure};
use kfs_engines::remote::Remote;
use kfs_engines::transfer::own_files::OwnFiles;
use status::Monitor;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// The flags of `kfs sync`.
pub struct Options {
    pub init: Option<OsString>,
    pub once: bool,
    pub dry_run: bool,
    /// `--no-gitignore`: deletes git's markers in the folder.
    pub ends_gitignore: bool,
    pub requests: Vec<Request>,
    /// Lists kfs's own files. Sync calls it again when one of them or of `config_files` changes.
    pub own_files: Box<dyn Fn() -> OwnFiles>,
    pub config_files: Vec<PathBuf>,
}

impl Options {
    pub fn keeps_running(&self) -> bool {
        !self.once && !self.dry_run
    }
}

pub async fn connect(login: Login, monitor: &Monitor, retries: bool) -> Result<Remote> {
    let mut has_waited = false;
    loop {
        let login = login.clone();
        // A sync that keeps running is a host itself.
        let start = move || if login.hard { Ok(login.connect()?.into()) } else { borrow_or_connect(login) };
        let (error, is_outage) = match tokio::task::spawn_blocking(start).await? {
            Err(error) => (error::Error::from(error), true),
            Ok(start) => match Remote::connect(start).await {
                Ok(remote) => return Ok(remote),
                // After an outage, the first server may reply before the others have been upgraded.
                Err(error @ ConnectError::OldServers { .. }) => (error.into(), has_waited),
                Err(error @ (ConnectError::NoServer { .. } | ConnectError::Log(_))) => (error.into(), true),
                Err(error) => (error.into(), false),
            },
        };
        ensure!(retries && is_outage, error);
        has_waited = true;
        monitor.set_problem(Some(format!("{error:#}")));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}
