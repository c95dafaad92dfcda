//! `kfs-server run`: starts a server, and waits until it fails or is told to stop.

use super::{Cluster, backup, rekey, restore_points, start, topics};
use crate::services::metrics::ServerMetrics;
use crate::storage::data;
use crate::storage::disk::ServerFiles;
use crate::{NewLog, Server, ServerError, Waiter};
use kfs_kafka::KafkaSettings;
use kfs_machine::{MACHINE_VERSION, MIN_SERVED_VERSION};
use sd_notify::NotifyState;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

#[derive(clap::Args)]
pub(super) struct Args {
    /// Do not raise the cluster above this state machine version. A raise cannot be undone; 7, the lowest, keeps a
    /// downgrade to kfs 0.1.5 possible, but newer clients cannot log in.
    #[arg(long, value_name = "N", default_value_t = MACHINE_VERSION)]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(MIN_SERVED_VERSION)..=i64::from(MACHINE_VERSION)))]
    machine_version: u32,
    /// Serve /metrics and /health over HTTP on PORT (loopback) or IP:PORT.
    #[arg(long, value_name = "ADDRESS", value_parser = kfs_base::metrics::parse_address)]
    metrics: Option<SocketAddr>,
    /// Verify all stored content within this period, such as 7d. The default is 30d on a disk; a bucket has no default.
    #[arg(long, value_name = "DURATION", env = "KFS_SCRUB_PERIOD", value_parser = restore_points::interval)]
    scrub_period: Option<std::time::Duration>,
    /// Start although the metadata is damaged, to copy files out. Some may be wrong. Use it only without a standby
    /// or backup, and copy the data directory first.
    #[arg(long)]
    salvage: bool,
    #[command(flatten)]
    policy: topics::Policy,
    #[command(flatten)]
    points: restore_points::ScheduleArgs,
    #[command(flatten)]
    cluster: Cluster,
}

pub(super) fn run(args: Args) -> anyhow::Result<()> {
    let Args { machine_version, metrics, scrub_period, salvage, policy, points, cluster } = args;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Log rotation and a closed terminal send SIGHUP. Its handler stays installed, and does nothing.
    drop(runtime.block_on(async { signal(SignalKind::hangup()) })?);
    let mut setting = cluster.setting()?;
    setting.disk.databases = Arc::new(ServerFiles::new(salvage));
    if salvage {
        tracing::warn!("--salvage does not verify the metadata; copy the files to a new cluster, and check them");
        data::salvage::mark(&data::DataDir::open(&setting.data, setting.key_file.as_deref())?)?;
    } else {
        data::salvage::ensure_unmarked(&setting.data)?;
    }
    policy.apply(&mut setting.kafka);
    backup::begin_epoch_if_restored(&setting, machine_version)?;
    rekey::finish_if_interrupted(&setting)?;
    let scheduler = points.scheduler(&setting)?.filter(|_| !salvage);
    let address = metrics.or(setting.metrics_address);
    setting.metrics = address.map(|address| ServerMetrics::serve(address, &setting.data)).transpose()?;
    let server = start(&setting, NewLog::Refuse, machine_version)?;
    if let Some((period, packs)) = scrub_period.zip(server.state_access().packs.upgrade()) {
        packs.set_scrub_period(period);
    }
    if let Some(scheduler) = scheduler {
        scheduler.start(server.state_access())?;
    }
    wait_for_end(&runtime, server, &setting.kafka)
}

fn wait_for_end(runtime: &Runtime, server: Server, kafka: &KafkaSettings) -> anyhow::Result<()> {
    let waiter = server.waiter();
    let brokers = kafka.brokers.clone();
    let (failed, failure) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("kfs-watch".into()).spawn(move || {
        let error = watch(&waiter, &brokers);
        // The receiver is gone if a signal has stopped the server.
        let _ = failed.send(error);
    })?;
    let failure = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        tokio::select! {
            _ = terminate.recv() => Ok::<_, std::io::Error>(None),
            _ = interrupt.recv() => Ok(None),
            failure = failure => Ok(failure.ok()),
        }
    })?;
    match failure {
        Some(error) => {
            // Stopping would only report the same failure again.
            let _ = server.stop();
            Err(error.into())
        }
        None => {
            notify_systemd(NotifyState::Stopping);
            tracing::info!("stopping: writing a final checkpoint");
            server.stop()?;
            tracing::info!("stopped");
            Ok(())
        }
    }
}

/// Does nothing unless systemd started the server.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("cannot notify systemd: {error}; check NOTIFY_SOCKET");
    }
}

/// Reports when the server is ready, then waits for the error that ends it.
fn watch(waiter: &Waiter, brokers: &str) -> ServerError {
    match waiter.ready() {
        Ok(()) => {
            tracing::info!("ready: serving over {brokers}");
            notify_systemd(NotifyState::Ready);
            waiter.failed()
        }
        Err(error) => error,
    }
}
