//! Online backup: a temporary replica that never replies to clients.
//!
//! It copies a server's state, replays the log to a consistent point, checks the result and writes the manifest last. A
//! finished backup has no `server.toml`, so no server can start in it and change it.

pub(crate) mod base;
pub(crate) mod manifest;
pub(crate) mod nesting;
pub(crate) mod progress;
pub(crate) mod replay;
pub(crate) mod restore;
pub(crate) mod series;

use crate::admin;
use crate::config::ServerConfig;
use crate::services::state_copy::notice;
use crate::services::state_copy::receive::{CopyStats, StateCopyError, receive_avoiding};
use crate::state::check::{Report, check_except};
use crate::state::own_records::OwnRecords;
use crate::storage::data;
use crate::storage::data::{DataDir, Identity};
use crate::storage::disk::Disk;
use crate::storage::packs::Packs;
use anyhow::{Context, Result, bail, ensure};
use base::Base;
use manifest::Manifest;
use progress::Progress;
use proto::log::Log;
use proto::message::ServerRecord;
use proto::task::offload;
use proto::{RunId, ServerId};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use tokio::runtime::Handle;

/// Marks an unfinished backup. The process that works on it locks this file.
const INCOMPLETE: &str = "backup.incomplete";

/// The UTC time in the names of backups and restore points.
pub(crate) const TIME_IN_NAMES: &str = "%Y%m%dT%H%M%SZ";

/// How often the state copy is tried. A restart or failover of the source interrupts it, and the next attempt resumes.
const COPY_ATTEMPTS: usize = 3;

pub(crate) struct Backup {
    dir: PathBuf,
    identity: Identity,
    log: Arc<dyn Log>,
    _lock: File,
}

impl Backup {
    /// Starts a backup in `dir`, or resumes one. `keys` is a data directory of the cluster, or a copy of its keys.
    pub fn open(dir: &Path, keys: &Path, key_file: Option<&Path>, log: Arc<dyn Log>) -> Result<Backup> {
        let source = Identity::read(keys, key_file)?;
        let marker = dir.join(INCOMPLETE);
        if dir.join(manifest::FILE).exists() {
            if marker.exists() {
                remove_working_files(dir)?;
            }
            bail!("{dir:?} holds a finished backup; choose a new directory");
        }
        if !marker.exists() {
            ensure!(!dir.join("server.toml").exists(), "{dir:?} is a data directory; choose a new directory");
            data::join(dir, keys, key_file)?;
        }
        let lock = File::create(&marker).with_context(|| format!("cannot write {marker:?}"))?;
        lock.try_lock().with_context(|| format!("another backup is writing to {dir:?}"))?;
        let own = Identity::read(dir, None)?.cluster_key;
        ensure!(
            own.id() == source.cluster_key.id(),
            "{dir:?} holds an unfinished backup of another cluster; choose a new directory"
        );
        if own.generation() < source.cluster_key.generation() {
            data::key::adopt(dir, None, &source)?;
        }
        Ok(Backup { dir: dir.to_owned(), identity: Identity::read(dir, None)?, log, _lock: lock })
    }

    /// Writes and verifies the backup, reusing the content of `base`. Blocks at times, like [`receive_avoiding`]. Call
    /// [`Backup::deregister`] if it fails or is cancelled.
    pub async fn run(&self, base: Option<Base>, progress: &Arc<Progress>) -> Result<Manifest> {
        let (dir, seeding) = (self.dir.clone(), progress.clone());
        let run = base.as_ref().map_or(0, Base::next_run);
        let inherited = offload(move || base::seed(&dir, base.as_ref(), &seeding)).await??;
        let verified: BTreeSet<u64> = inherited.keys().copied().collect();
        self.copy(&verified, progress).await?;
        progress.start("catching up with the log", None);
        let replayed = {
            let (data, packs) = self.open_packs()?;
            packs.delete_unindexed_file().await?;
            replay::replay(&data, &packs, self.log.as_ref(), progress).await?
        };
        self.deregister().await?;

        progress.start("verifying", None);
        let mut report = self.check(&verified).await?;
        let mut lost: BTreeSet<_> = report.packs.missing.iter().chain(&report.packs.damaged).copied().collect();
        if let Some(peers) = replayed.peers.filter(|_| !lost.is_empty()) {
            let (data, packs) = self.open_packs()?;
            let all_replied =
                peers.repair(&self.log, &Arc::new(self.identity.cluster_key.clone()), &packs, &mut lost).await;
            packs.flush()?;
            ensure!(
                all_replied || lost.is_empty(),
                "a server that may have {} missing chunks did not reply",
                lost.len()
            );
            drop((data, packs));
            report = self.check(&verified).await?;
        }

        let (dir, progress) = (self.dir.clone(), progress.clone());
        let manifest =
            offload(move || Manifest::create(&dir, replayed.time, damage(&report), &inherited, run, &progress))
                .await??;
        remove_working_files(&self.dir)?;
        let unix_s = replayed.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if manifest.damage.is_none()
            && let Err(error) =
                notice::send(self.log.as_ref(), &self.identity.cluster_key, replayed.epoch, unix_s).await
        {
            tracing::warn!("cannot report the backup to the servers: {error}; their metrics will not show it");
        }
        Ok(manifest)
    }

    /// Deletes the unfinished backup to free its space.
    pub fn discard(&self) {
        // The run may have been cancelled in its last step, and a manifest would mark the rest as finished.
        let _ = fs::remove_file(self.dir.join(manifest::FILE));
        for path in ["state", "packs", "cluster.key", "recovery.pub"].map(|name| self.dir.join(name)) {
            if let Err(error) = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
                tracing::warn!("cannot delete {path:?}: {error}; delete it before the next backup");
            }
        }
        if let Err(error) = remove_working_files(&self.dir) {
            tracing::warn!("{error:#}; empty {:?} before the next backup", self.dir);
        }
    }

    /// The id under which `kfs-server status` lists this backup.
    pub fn server(&self) -> ServerId {
        self.identity.server
    }

    /// Deregisters the backup, so that the servers can trim the log again. No server needs to be running.
    pub async fn deregister(&self) -> Result<()> {
        let cluster = Arc::new(self.identity.cluster_key.clone());
        let Some(epoch) = admin::epoch_of(&cluster, self.log.as_ref()).await? else { return Ok(()) };
        let own = OwnRecords::new(self.log.clone(), cluster, RunId::random());
        // A new server run also voids heartbeats of the backup that are still in flight.
        own.open(0, epoch, ServerRecord::Incarnation { server: self.server(), supports: 0 }).appended.await?;
        own.append(0, ServerRecord::Deregister { server: self.server() }).appended.await?;
        Ok(())
    }

    async fn copy(&self, verified: &BTreeSet<u64>, progress: &Progress) -> Result<()> {
        use StateCopyError::{LetGo, NoCluster, NoServer, Refused, Silent, Trimmed};
        let (config, mut failed, mut attempts) = (ServerConfig::new(&self.dir), Vec::new(), 0);
        loop {
            attempts += 1;
            progress.start("copying", None);
            let report = |stats: &CopyStats| progress.set(stats.bytes);
            let result =
                receive_avoiding(&config, self.log.clone(), Handle::current(), &failed, verified, report).await;
            match result {
                Err(Silent { of } | Refused { of, .. }) if attempts < COPY_ATTEMPTS => failed.push(of),
                Err(LetGo { .. } | Trimmed { .. }) if attempts < COPY_ATTEMPTS => {}
                Err(NoCluster | NoServer) => bail!("no server of this cluster is running; start one"),
                result => return Ok(result.map(drop)?),
            }
        }
    }

    fn open_packs(&self) -> Result<(DataDir, Arc<Packs>)> {
        let data = DataDir::open(&self.dir, None)?;
        let packs = Packs::open(&data.packs(), self.identity.cluster_key.id().0, &Disk::default(), Handle::current())?;
        Ok((data, Arc::new(packs)))
    }

    async fn check(&self, verified: &BTreeSet<u64>) -> Result<Report> {
        let (dir, verified) = (self.dir.clone(), verified.clone());
        Ok(offload(move || check_except(&dir, None, &Disk::default(), &|pack| verified.contains(&pack))).await??)
    }
}

fn remove_working_files(dir: &Path) -> Result<()> {
    for path in ["server.toml", "epoch", "snapshot", "lock", INCOMPLETE].map(|name| dir.join(name)) {
        if path.exists() {
            fs::remove_file(&path).with_context(|| format!("cannot remove {path:?}"))?;
        }
    }
    Ok(File::open(dir)?.sync_all()?)
}

/// Summarises the damage that a check found. Chunks that are not ingested count too, because a backup cannot get them
/// from Kafka later.
pub(crate) fn damage(report: &Report) -> Option<String> {
    let violations = report.violations();
    let count = violations.count + report.packs.awaited;
    let first = violations.told.first().map_or("a referenced chunk is not in Kafka", String::as_str);
    (count > 0).then(|| format!("{count} problems, starting with: {first}"))
}
