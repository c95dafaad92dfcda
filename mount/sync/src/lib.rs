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
//! # Read first
//!
//! 1. `syncer.rs`: runs the rounds.
//! 2. `plan.rs`: decides a round's actions, without I/O.
//! 3. `apply.rs`: executes them.

mod apply;
mod checksum;
mod choices;
mod conflict;
mod counterpart;
mod deletions;
mod dependencies;
mod differences;
mod disk;
mod events;
mod exposed;
mod folder;
mod freshness;
mod guard;
mod host;
mod journal;
mod ledger;
mod merge;
mod modes;
mod moves;
mod namespaces;
mod node;
mod overlap;
mod path;
mod pauses;
mod plan;
mod policy;
mod retry;
mod rules;
mod scan;
#[cfg(test)]
mod simulation;
mod sketch;
mod start;
mod state;
pub mod status;
mod survey;
mod syncer;
mod transfers;
mod trash;
mod watcher;

pub use choices::{Direction, Selection};
pub use counterpart::Counterpart;
pub use deletions::Decision;
pub use events::Request;
pub use folder::{Folder, Pairing, is_in_mount};
pub use path::STATE_DIR;
pub use start::prepare;

use anyhow::{Result, ensure};
use kfs_client::ConnectError;
use kfs_client::connect::Login;
use kfs_engines::remote::{Remote, RemoteError};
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
    pub requests: Vec<Request>,
    /// Lists kfs's own files. Sync calls it again when one of them or of `config_files` changes.
    pub own_files: Box<dyn Fn() -> OwnFiles>,
    pub config_files: Vec<PathBuf>,
}

/// An error that retrying cannot fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Fatal(String);

/// Ends a syncer. The next one continues in the share, or at the new path.
#[derive(Debug, thiserror::Error)]
#[error("the remote directory has become a share or has moved; start sync again")]
pub struct RootShared;

impl Options {
    pub fn keeps_running(&self) -> bool {
        !self.once && !self.dry_run
    }
}

pub async fn connect(login: Login, monitor: &Monitor, retries: bool) -> Result<Remote> {
    loop {
        let login = login.clone();
        let attempt =
            async { anyhow::Ok(Remote::connect(tokio::task::spawn_blocking(|| login.connect()).await??).await?) };
        let error = match attempt.await {
            Ok(remote) => return Ok(remote),
            Err(error) => error,
        };
        let is_outage = match error.downcast_ref() {
            Some(RemoteError::Connect(error)) => matches!(error, ConnectError::NoServer { .. } | ConnectError::Log(_)),
            _ => true,
        };
        ensure!(retries && is_outage, error);
        monitor.set_problem(Some(format!("{error:#}")));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}
