//! `kfs-server log dump`: prints the request log, decrypted with the cluster key.
//!
//! It needs no server. It always reads a partition from the start, because a session's key is in its `Open` record. If
//! that record was trimmed, the key comes from a checkpoint: the data directory's if no server is using it, otherwise a
//! running server's.

use super::{Cluster, Setting};
use crate::cli::trace::{Line, LineBody, Trace};
use crate::services::state_copy::receive::machines;
use crate::storage::data::{DataDir, DataError, Identity};
use crate::storage::disk::Disk;
use crate::storage::store::PartitionStore;
use anyhow::bail;
use clap::{Args, Subcommand};
use kfs_kafka::KafkaLog;
use kfs_machine::{Machine, user};
use proto::NamespaceId;
use proto::frame::Kind;
use proto::log::{Consumer, Log, LogError, REQUEST_PARTITIONS, Record, Start, Topic};
use proto::message::UserName;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::sync::Arc;
use std::time::Duration;

/// Cached rows of a partition while its sessions are looked up, in bytes.
const CACHE_BYTES: usize = 4 << 20;

/// Without a reply in this time, the command assumes that no server is running.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Subcommand)]
pub(super) enum LogCommand {
    /// Print the decrypted request log, one request per line, without content or keys.
    Dump(Dump),
}

#[derive(Args)]
pub(super) struct Dump {
    /// Show only records about this user or namespace number [default: all partitions].
    #[arg(long, value_name = "USER", conflicts_with = "partition")]
    namespace: Option<String>,
    /// Show only this partition.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..i64::from(REQUEST_PARTITIONS)))]
    partition: Option<u32>,
    /// The first offset to show.
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    from: u64,
    /// Stop before this offset.
    #[arg(long, value_name = "OFFSET", conflicts_with = "follow")]
    to: Option<u64>,
    /// Keep printing new records until Ctrl-C.
    #[arg(long)]
    follow: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

pub(super) fn run(command: LogCommand) -> anyhow::Result<()> {
    let LogCommand::Dump(dump) = command;
    let setting = dump.cluster.setting()?;
    let identity = Identity::read(&setting.data, setting.key_file.as_deref())?;
    let layout = identity.cluster_key.layout();
    if let Some(partition) = dump.partition.filter(|partition| *partition >= layout.request_partitions()) {
        bail!("the {layout} layout has no request partition {partition}; omit --partition");
    }
    let log: Arc<dyn Log> = Arc::new(KafkaLog::connect(setting.kafka.clone())?);
    let trace = Trace::new(identity.cluster_key.clone());
    let checkpoints = CheckpointSource { setting, identity, log: log.clone(), data: None, remote_machines: None };
    let mut reader = LogReader { trace, log, checkpoints };

    let namespace = dump.namespace.as_deref().map(|wanted| reader.namespace(wanted)).transpose()?;
    let partitions = match (namespace, dump.partition) {
        (Some(namespace), _) => vec![layout.partition_of(namespace)],
        (None, Some(partition)) => vec![partition],
        (None, None) => (0..layout.request_partitions()).collect(),
    };
    let mut out = std::io::stdout().lock();
    let shown = reader.each(&partitions, dump.to, dump.follow, |trace, record| {
        for line in trace.lines(record) {
            let wanted = record.offset >= dump.from && namespace.is_none_or(|namespace| concerns(&line, namespace));
            if wanted {
                let text = if dump.json { serde_json::to_string(&line)? } else { line.to_string() };
                writeln!(out, "{text}")?;
            }
        }
        if dump.follow {
            out.flush()?;
        }
        Ok(())
    });
    match shown {
        // The pipe's reader, such as `head`, has exited.
        Err(error) if error.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == ErrorKind::BrokenPipe) => {
            Ok(())
        }
        shown => shown,
    }
}

/// Whether a line is relevant to a namespace: its own records are, and server records other than ticks and heartbeats.
fn concerns(line: &Line, namespace: NamespaceId) -> bool {
    let Some(writer) = &line.writer else { return false };
    let is_periodic =
        matches!(&line.said, LineBody::Words(description) if matches!(description.what, "tick" | "heartbeat"));
    writer.namespace == namespace.0 || (writer.kind == Kind::Server && !is_periodic)
}

struct LogReader {
    trace: Trace,
    log: Arc<dyn Log>,
    checkpoints: CheckpointSource,
}

impl LogReader {
    /// Calls `show` for each existing record before offset `to`. With `follow` it also waits for new records.
    fn each(
        &mut self,
        partitions: &[u32],
        to: Option<u64>,
        follow: bool,
        mut show: impl FnMut(&mut Trace, &Record) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut ends = BTreeMap::new();
        let mut nexts = BTreeMap::new();
        for partition in partitions {
            let (first, next) = self.log.bounds(Topic::Requests, *partition)?;
            let end = to.map_or(next, |to| to.min(next));
            if first < end || follow {
                nexts.insert(*partition, first);
                ends.insert(*partition, end);
            }
            if first > 0 {
                self.checkpoints.load_session_keys(*partition, &mut self.trace);
            }
        }
        if nexts.is_empty() {
            return Ok(());
        }
        let mut consumer = self.consumer(&mut nexts)?;
        while follow || !ends.is_empty() {
            let record = match consumer.blocking_next() {
                Some(Ok(record)) => record,
                // The log was trimmed meanwhile, so continue with the remaining records.
                Some(Err(LogError::OutOfRange { .. })) | None => {
                    ends.retain(|partition, end| {
                        self.log.bounds(Topic::Requests, *partition).map_or(true, |(first, _)| first < *end)
                    });
                    if ends.is_empty() && !follow {
                        break;
                    }
                    consumer = self.consumer(&mut nexts)?;
                    continue;
                }
                Some(Err(error)) => {
                    tracing::warn!("{error}; waiting for Kafka");
                    continue;
                }
            };
            nexts.insert(record.partition, record.offset + 1);
            let end = ends.get(&record.partition).copied();
            if follow || end.is_some_and(|end| record.offset < end) {
                show(&mut self.trace, &record)?;
            }
            if end.is_some_and(|end| record.offset + 1 >= end) {
                ends.remove(&record.partition);
            }
        }
        Ok(())
    }

    /// Opens a consumer at the offsets in `nexts`, skipping records that were trimmed.
    fn consumer(&self, nexts: &mut BTreeMap<u32, u64>) -> anyhow::Result<Consumer> {
        /// Give up if trimming keeps overtaking the consumer.
        const TRIES: usize = 10;
        for _ in 0..TRIES {
            for (partition, next) in &mut *nexts {
                let (first, _) = self.log.bounds(Topic::Requests, *partition)?;
                if *next < first {
                    tracing::warn!("partition {partition} was trimmed meanwhile: {next}..{first} are not shown");
                    *next = first;
                }
            }
            let starts: Vec<_> =
                nexts.iter().map(|(partition, next)| (Topic::Requests, *partition, Start::At(*next))).collect();
            match self.log.read_from(&starts) {
                Err(LogError::OutOfRange { .. }) => {}
                consumer => return Ok(consumer?),
            }
        }
        bail!("the log is trimmed faster than it can be read; try again, with --partition");
    }

    /// Resolves a namespace number or a user name. A name is looked up in the log's `Open` records, then in the local
    /// checkpoint.
    fn namespace(&mut self, wanted: &str) -> anyhow::Result<NamespaceId> {
        if let Ok(number) = wanted.parse() {
            return Ok(NamespaceId(number));
        }
        let name = UserName::new(wanted)?;
        let mut found = None;
        let all: Vec<u32> = (0..self.checkpoints.identity.cluster_key.layout().request_partitions()).collect();
        self.each(&all, None, false, |trace, record| {
            if let Some((user, namespace)) = trace.opened(record)
                && user == name
            {
                found = Some(namespace);
            }
            Ok(())
        })?;
        match found.or_else(|| self.checkpoints.namespace(&name)) {
            Some(namespace) => Ok(namespace),
            None => {
                bail!("cannot find the namespace of {name} in the log; give its number from `kfs-server user list`")
            }
        }
    }
}

/// Reads session keys and users from checkpoints, either local ones or a running server's.
struct CheckpointSource {
    setting: Setting,
    identity: Identity,
    log: Arc<dyn Log>,
    /// Opened and locked on first use. `Some(None)` if that failed, such as when a server is using the directory.
    data: Option<Option<DataDir>>,
    /// A running server's state machines by partition, fetched on first use.
    remote_machines: Option<Vec<Machine>>,
}

impl CheckpointSource {
    fn data(&mut self) -> Option<&DataDir> {
        let Setting { data, key_file, .. } = &self.setting;
        let open = || match DataDir::open(data, key_file.as_deref()) {
            Ok(data) => Some(data),
            // The checkpoints then come from the running server.
            Err(DataError::InUse { .. }) => None,
            Err(error) => {
                tracing::warn!("{error}");
                None
            }
        };
        self.data.get_or_insert_with(open).as_ref()
    }

    fn remote_machine(&mut self, partition: u32) -> Option<&Machine> {
        let fetch = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            anyhow::Ok(runtime.block_on(machines(&self.identity, self.log.clone(), SERVER_TIMEOUT))?)
        };
        let without = |error| {
            tracing::warn!(
                "decrypting sessions whose first record was trimmed needs a running server or its data directory: \
                 {error}"
            );
            Vec::new()
        };
        self.remote_machines.get_or_insert_with(|| fetch().unwrap_or_else(without)).get(partition as usize)
    }

    fn store(&mut self, partition: u32) -> Option<(PartitionStore, Option<Machine>)> {
        let data = self.data()?;
        let secrets = Arc::new(data.identity.cluster_key.clone());
        let cluster = secrets.id().0;
        let opened = PartitionStore::open(&data.state(), partition, cluster, CACHE_BYTES, &Disk::default());
        let (store, checkpoint) = opened.inspect_err(|error| tracing::warn!("{error}")).ok()?;
        let machine = checkpoint.and_then(|checkpoint| {
            let restored = Machine::restore(partition, secrets, &checkpoint.machine);
            restored.inspect_err(|error| tracing::warn!("{error}")).ok()
        });
        Some((store, machine))
    }

    fn load_session_keys(&mut self, partition: u32, trace: &mut Trace) {
        let own = self.store(partition).and_then(|(_, machine)| machine);
        if let Some(machine) = own.as_ref().or_else(|| self.remote_machine(partition)) {
            for (session, key) in machine.session_keys() {
                trace.know(partition, session, key);
            }
        }
    }

    fn namespace(&mut self, name: &UserName) -> Option<NamespaceId> {
        let (mut store, _) = self.store(0)?;
        Some(user(&mut store, name)?.namespace)
    }
}
