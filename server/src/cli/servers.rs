//! The commands that manage servers: `init --join`, `bootstrap`, `status`, `deregister` and `epoch`.

use super::{Cluster, Setting, connected, connected_by, start, topic_guard};
use crate::admin::servers::{ServerWarning, Status};
use crate::services::state_copy::receive::{CopyStats, take};
use crate::storage::data;
use crate::storage::data::{DataDir, Identity};
use crate::storage::disk::shared::{TargetDisk, WouldRunLow, stored_files};
use crate::storage::s3::Location;
use crate::{NewLog, ServerConfig};
use anyhow::bail;
use indicatif::HumanBytes;
use kfs_base::outln;
use kfs_kafka::KafkaLog;
use kfs_kafka::admin::audit::Issue;
use kfs_machine::MACHINE_VERSION;
use proto::ServerId;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub fn join(data: &Path, from: &Path, key_file: Option<&Path>, objects: Option<&Location>) -> anyhow::Result<()> {
    let identity = data::join_with_objects(data, from, key_file, objects)?;
    Ok(outln!("initialised {} as the server {}", data.display(), identity.server)?)
}

/// Without a reply in this time, no server counts as active.
const ACTIVE_SERVER_TIMEOUT: Duration = Duration::from_secs(5);

pub fn is_any_active(setting: &mut Setting) -> bool {
    let timeout = std::mem::replace(&mut setting.kafka.timeout, ACTIVE_SERVER_TIMEOUT);
    let is_active = connected(setting, async |mut admin| Ok(admin.user_list().await?)).is_ok();
    setting.kafka.timeout = timeout;
    is_active
}

pub fn epoch(from: PathBuf, anyway: bool, cluster: Cluster) -> anyhow::Result<()> {
    let mut setting = Cluster { data: Some(from), ..cluster }.setting()?;
    if is_any_active(&mut setting) {
        bail!(
            "a server of this cluster is active, and a new epoch would discard all changes that {} lacks. To start \
             one anyway, stop all servers first (`kfs-server status` lists them)",
            setting.data.display()
        );
    }
    let server = start(&setting, if anyway { NewLog::NewEpochAnyway } else { NewLog::NewEpochOnly }, MACHINE_VERSION)?;
    server.ready()?;
    server.stop()?;
    Ok(outln!("began epoch {} from the state in {}", data::epoch(&setting.data)?.0, setting.data.display())?)
}

#[derive(serde::Serialize)]
struct StatusJson {
    #[serde(flatten)]
    status: Status,
    warnings: Vec<Issue>,
    server_warnings: Vec<ServerWarning>,
}

pub fn status(json: bool, cluster: &Cluster) -> anyhow::Result<()> {
    let setting = cluster.setting()?;
    let log = Arc::new(KafkaLog::connect(setting.kafka.clone())?);
    let (status, server_warnings) =
        connected_by(&setting, log.clone(), async |mut admin| Ok(admin.status_with_warnings(log.as_ref()).await?))?;
    let warnings = if log.is_embedded() { Vec::new() } else { topic_guard::issues(&setting.kafka) };
    if json {
        outln!("{}", serde_json::to_string_pretty(&StatusJson { status, warnings, server_warnings })?)?;
    } else {
        outln!("{status}")?;
        server_warnings.iter().try_for_each(|warning| outln!("warning: {}; {}", warning.message, warning.fix))?;
        warnings.iter().try_for_each(|issue| outln!("warning: {issue}"))?;
    }
    Ok(())
}

pub fn deregister(server: ServerId, cluster: &Cluster) -> anyhow::Result<()> {
    if connected(&cluster.setting()?, async |mut admin| Ok(admin.deregister(server).await?))? {
        outln!("deregistered {server}")?;
        return Ok(());
    }
    bail!("no server {server} is registered; see `kfs-server status`");
}

pub fn server_id(text: &str) -> Result<ServerId, String> {
    crate::text::unhex(text).map(ServerId).ok_or_else(|| "a server's id has 32 hex digits".to_owned())
}

pub fn bootstrap(cluster: &Cluster) -> anyhow::Result<()> {
    let setting = cluster.setting()?;
    // Read the data directory before connecting, so that local errors are reported at once.
    Identity::read(&setting.data, setting.key_file.as_deref())?;
    let log = Arc::new(KafkaLog::connect(setting.kafka.clone())?);
    let config = ServerConfig { key_file: setting.key_file.clone(), ..ServerConfig::new(&setting.data) };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let shown = std::io::stderr().is_terminal();
    let on_progress = |stats: &CopyStats| {
        if shown {
            eprint!("\r{} rows, {} chunks, {} MB", stats.rows, stats.chunks, stats.bytes / 1_000_000);
        }
    };
    let was_empty = stored_files(&setting.data).is_empty();
    let [rows, content] = ["state", "packs"].map(|name| TargetDisk::of(&setting.data.join(name), None));
    let copy = async { Ok(take(&config, log, runtime.handle().clone(), on_progress).await?) };
    let stats = runtime.block_on(rows.guard(content.guard(copy)));
    // Earlier files stay, because the source may have lost some of them. The lock shows that nobody else uses the rest.
    if was_empty
        && stats.as_ref().is_err_and(|error| error.is::<WouldRunLow>())
        && let Ok(_lock) = DataDir::open_unfinished(&setting.data, setting.key_file.as_deref())
    {
        stored_files(&setting.data).iter().try_for_each(std::fs::remove_file)?;
    }
    if shown {
        // Erases the progress line.
        eprint!("\r\x1b[K");
    }
    let CopyStats { of, left_out, bytes, .. } = stats?;
    if left_out > 0 {
        bail!(
            "{left_out} chunks are missing because the server {of} could not read them; see its log. Keep its data, \
             fix the cause and run `kfs-server bootstrap` again, or run this server without them"
        );
    }
    Ok(outln!("copied {} from the server {of}", HumanBytes(bytes))?)
}
