//! `kfs-server rekey`, the start of a server whose rekey was interrupted, and commands that still have the old key.

use super::backup::begin_epoch_if_restored;
use super::{Cluster, Setting, servers, start};
use crate::admin::{self, AdminError};
use crate::run::rekey::{Intent, replace_key};
use crate::storage::data;
use crate::storage::data::{DataDir, DataError, Identity};
use crate::{NewLog, ServerConfig};
use anyhow::{Context, Result, anyhow, ensure};
use kfs_base::escape::quoted;
use kfs_base::{errln, outln};
use kfs_kafka::KafkaLog;
use kfs_machine::MACHINE_VERSION;
use proto::log::Log;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(clap::Args)]
pub(super) struct Args {
    /// On a standby: take the new key from the rekeyed server's data directory, or from a copy of its cluster.key,
    /// recovery.pub and server.toml.
    #[arg(long, value_name = "DIR")]
    join: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

pub(super) fn run(args: &Args) -> Result<()> {
    let mut setting = args.cluster.setting()?;
    if let Some(from) = &args.join {
        return join(&setting, from);
    }
    data::salvage::ensure_unmarked(&setting.data)?;
    begin_epoch_if_restored(&setting, MACHINE_VERSION)?;
    drop(DataDir::open(&setting.data, setting.key_file.as_deref())?);
    ensure!(
        !servers::is_any_active(&mut setting),
        "a server of this cluster is active; stop all servers first (`kfs-server status` lists them)"
    );
    replace(&setting, Intent::Replace)?;
    errln!(
        "kfs-server: warning: all file locks are lost. Earlier backups still hold the users' logins, so have everyone \
         set a long random password and log each device in again"
    );
    Ok(outln!("replaced the cluster key of {}", quoted(&setting.data))?)
}

pub(super) fn finish_if_interrupted(setting: &Setting) -> Result<()> {
    if !data::key::is_marked(&setting.data) {
        return Ok(());
    }
    match replace(setting, Intent::Resume).context("cannot finish the interrupted `kfs-server rekey`")? {
        true => tracing::warn!("finished an interrupted rekey; the other servers need `kfs-server rekey --join`"),
        false => tracing::warn!("an interrupted rekey has not replaced the cluster key; run `kfs-server rekey` again"),
    }
    Ok(())
}

/// Replaces the error of a command that has found no server, if the cause is an outdated key. Any writer of the topics
/// can fake that, so it is checked only after a failure.
pub(super) async fn explain_silence(
    error: anyhow::Error,
    setting: &Setting,
    identity: &Identity,
    log: &dyn Log,
) -> anyhow::Error {
    let is_silence = matches!(error.downcast_ref(), Some(AdminError::NoServer { .. }))
        || matches!(error.downcast_ref(), Some(DataError::NoEpoch { .. }));
    let check = tokio::time::timeout(setting.kafka.timeout, admin::has_later_key(&identity.cluster_key, log));
    if !is_silence || !matches!(check.await, Ok(Ok(true))) {
        return error;
    }
    anyhow!(
        "no kfs-server replies with this cluster key, and the topics are in use under another. If `kfs-server rekey` has \
         replaced it, copy cluster.key, recovery.pub and server.toml from a running server to {} again; on a server, \
         run `kfs-server rekey --join` instead. Otherwise check --brokers and --prefix",
        quoted(&setting.data)
    )
}

fn replace(setting: &Setting, intent: Intent) -> Result<bool> {
    let log = KafkaLog::connect(setting.kafka.clone())?;
    let (key_file, volatile) = (setting.key_file.clone(), log.is_embedded());
    let config = ServerConfig { key_file, volatile, ..ServerConfig::new(&setting.data) };
    let is_replaced = replace_key(&config, &(Arc::new(log) as Arc<dyn Log>), intent)?;
    if is_replaced {
        let server = start(setting, NewLog::NewEpochOnly, MACHINE_VERSION)?;
        server.ready()?;
        server.stop()?;
    }
    Ok(is_replaced)
}

fn join(setting: &Setting, from: &Path) -> Result<()> {
    let adopted = data::key::adopt(&setting.data, setting.key_file.as_deref(), &Identity::read(from, None)?);
    let dir = quoted(&setting.data);
    let verb = if adopted.with_context(|| format!("cannot take the key in {from:?}"))? { "now" } else { "already" };
    Ok(outln!("{dir} {verb} has the new cluster key")?)
}
