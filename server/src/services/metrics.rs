//! The server's Prometheus metrics and its health page.

mod backlog;
mod storage;
mod trimming;

use crate::state::counters::{EARLY_EXPIRY, TRAFFIC, expiry_label};
use crate::state::query::{Probe, Progress};
use crate::storage::unreadable::UnreadableFile;
use backlog::Backlog;
use kfs_base::metrics::{Counter, Endpoint, Scrape, Source};
use kfs_base::mutex::lock;
use kfs_kafka::KafkaSettings;
use kfs_kafka::sockets::incidents;
use kfs_kafka::view::faults;
use kfs_kafka::view::faults::Fault;
use kfs_machine::Problem;
use proto::log::Log;
use proto::message::{DiskSpace, ExpiryReason};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

static MESSAGES: Counter = Counter::new("kfs_server_log_messages_total", "level", "Logged warnings and errors.");

const STALLED: &str = "stalled: the server does not apply requests; check its disk and its log";

pub struct ServerMetrics {
    data: PathBuf,
    /// Unset while the server opens its data directory.
    server: OnceLock<(Probe, Backlog)>,
    /// The pages have no login, so only this machine may see file names.
    is_loopback: bool,
    /// From the last examination, so that a health page asks the server only once.
    damaged_files: Mutex<Vec<UnreadableFile>>,
}

impl ServerMetrics {
    pub fn serve(address: SocketAddr, data: &Path) -> io::Result<Arc<ServerMetrics>> {
        let metrics = Arc::new(ServerMetrics {
            data: data.to_owned(),
            server: OnceLock::new(),
            is_loopback: address.ip().is_loopback(),
            damaged_files: Mutex::default(),
        });
        Endpoint::bind(address)?.serve(metrics.clone())?;
        TRAFFIC.add("up", 0);
        TRAFFIC.add("down", 0);
        MESSAGES.add("error", 0);
        MESSAGES.add("warning", 0);
        EARLY_EXPIRY.add(expiry_label(ExpiryReason::Limit), 0);
        EARLY_EXPIRY.add(expiry_label(ExpiryReason::LowDisk), 0);
        Ok(metrics)
    }

    pub fn attach(&self, probe: Probe, log: &Arc<dyn Log>, kafka: KafkaSettings) -> io::Result<()> {
        faults::watch(&kafka);
        let backlog = Backlog::start(probe.clone(), Arc::downgrade(log), kafka)?;
        self.server.get_or_init(|| (probe, backlog));
        Ok(())
    }

    /// The server's progress if it responds, and its role or its problem.
    fn examine(&self) -> (Option<Progress>, Result<&'static str, &'static str>) {
        let Some((probe, backlog)) = self.server.get() else { return (None, Err("starting")) };
        let progress = probe.progress();
        if let Some(progress) = &progress {
            lock(&self.damaged_files).clone_from(&progress.damaged_files);
        }
        let health = match &progress {
            None => Err(STALLED),
            Some(progress) if progress.condition.has(Problem::DiskHangs) => {
                Err("stalled: the disk does not respond; check it and the kernel's log")
            }
            Some(_) if faults::current().iter().any(Fault::stops_service) => {
                Err("Kafka is degraded; send the lines below to the Kafka team")
            }
            Some(_) if backlog.is_kafka_down() => Err("Kafka is unreachable; run `kfs-server doctor`"),
            Some(Progress { is_storage_stuck: true, .. }) => {
                Err("stalled: the content storage does not respond or refuses writes")
            }
            Some(_) if backlog.is_stalled() => Err(STALLED),
            Some(Progress { is_ready: false, .. }) => Err("starting"),
            Some(Progress { disk: DiskSpace::Full, .. }) => {
                Err("the disk is full or has no free inodes; enlarge it or delete files")
            }
            Some(progress) => Ok(role_and_warning(progress)),
        };
        (progress, health)
    }
}

impl Source for ServerMetrics {
    fn collect(&self, scrape: &Scrape) {
        let (progress, health) = self.examine();
        scrape.flag("kfs_server_healthy", "Whether /health succeeds.", health.is_ok());
        let is_active = progress.as_ref().is_some_and(|progress| progress.is_active);
        scrape.flag("kfs_server_active", "Whether this server replies to clients.", is_active);
        if let Some(progress) = progress {
            let help = "Age of the oldest change that waits for a checkpoint.";
            scrape.gauge("kfs_server_checkpoint_age_seconds", help, progress.unsaved_for.as_secs_f64());
            scrape.gauge("kfs_server_sessions", "Open client sessions.", progress.sessions as f64);
            if let Some(ratio) = progress.metadata_free_ratio {
                let help = "Part of the metadata disk that is free and not held back for deletions.";
                scrape.gauge("kfs_server_metadata_free_ratio", help, ratio);
            }
            if let Some(stored) = self.server.get().and_then(|(probe, _)| probe.storage()) {
                storage::collect(&stored, scrape);
            }
        }
        if let Some((_, backlog)) = self.server.get() {
            backlog.collect(scrape);
        }
        kfs_kafka::metrics::collect(scrape);
        scrape.disks(&storage::disks(&self.data));
        crate::storage::backup_age::collect(&self.data, scrape);
    }

    fn health(&self) -> Option<Result<&'static str, &'static str>> {
        Some(self.examine().1)
    }

    fn health_warnings(&self) -> Vec<String> {
        let mut warnings = faults::summarize(faults::current().iter().filter(|fault| fault.is_blocking()));
        let throttled = "a Kafka quota throttles this server; ask for a higher one";
        warnings.extend(incidents::last_throttle().map(|_| throttled.to_owned()));
        let damaged = lock(&self.damaged_files);
        warnings.extend(damaged.iter().filter(|_| self.is_loopback).map(ToString::to_string));
        warnings
    }
}

/// The health page of a server that works. A warning has its own line, so that checks of the role still match.
fn role_and_warning(progress: &Progress) -> &'static str {
    macro_rules! page {
        ($rest:literal) => {
            if progress.is_active { concat!("active", $rest) } else { concat!("standby", $rest) }
        };
    }
    match progress.condition.problems().next() {
        Some(Problem::DiskHangs) => page!("\nwarning: the disk does not respond"),
        Some(Problem::Damaged) => page!("\nwarning: no running server can repair some files; see `kfs-server status`"),
        Some(Problem::OtherKey) => page!("\nwarning: a second cluster or a command uses these topics with another key"),
        Some(Problem::Full | Problem::LowDisk) => page!("\nwarning: this server is low on space; enlarge its storage"),
        Some(Problem::Lagging) => page!("\nwarning: this server is over 30 s behind the log; check its load and link"),
        Some(Problem::RestorePoints) => page!("\nwarning: cannot write or delete restore points; see the log"),
        // Throttling has a line of its own, so that another warning does not hide it.
        Some(Problem::Throttled) | None if progress.has_troubled_peer => {
            page!("\nwarning: another server has a problem; see `kfs-server status`")
        }
        Some(Problem::Throttled) | None => page!(""),
    }
}

/// Counts logged problems, such as damaged chunks and storage failures.
pub struct CountMessages;

impl<S: Subscriber> Layer<S> for CountMessages {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        match *event.metadata().level() {
            Level::ERROR => MESSAGES.add("error", 1),
            Level::WARN => MESSAGES.add("warning", 1),
            _ => {}
        }
    }
}
