//! Records the programs while they run `recorded/record.sh`, and continues such a recording with today's programs.

use super::stamped::Stamped;
use super::{History, PASSWORD, Recording, TIMEOUT, connect, start, tree};
use crate::broker::Broker;
use crate::command::{self, SCRIPT_BOUND};
use crate::programs::Programs;
use crate::{Cluster, Mount, Scratch, run};
use anyhow::{Context, Result, ensure};
use kfs_kafka::{KafkaLog, KafkaSettings, create_topics};
use proto::log::memory::MemoryLog;
use proto::log::{Consumer, Log, Start, Topic};
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, Producer};
use server::Server;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use tokio::task::JoinHandle;

const PREFIX: &str = "kfs";
/// Those whose history is recorded. Each needs a snapshot.
const NAMESPACES: [&str; 1] = ["anna"];
/// The topic that the scripts publish to.
const ARRIVALS: &str = "arrivals";
/// Recorded as part of the data directory.
const HISTORIES_FILE: &str = "histories";

/// An unpacked recording and an empty broker.
pub struct Team {
    pub cluster: Cluster,
    /// The history that the release showed, by namespace.
    pub histories: BTreeMap<String, History>,
    recording: Recording,
}

impl Team {
    pub fn unpack(recording: Recording, executable: &str) -> Result<Team> {
        let cluster = Cluster::with_prefix(Programs::install(executable)?, Broker::embedded(PREFIX)?, PREFIX.into())?;
        recording.unpack(&cluster.data())?;
        let histories = rmp_serde::from_slice(&std::fs::read(cluster.data().join(HISTORIES_FILE))?)?;
        let team = Team { cluster, histories, recording };
        team.run("unpack")?;
        create_arrivals(&team.cluster)?;
        Ok(team)
    }

    /// Runs a function of `recorded/resume.sh`. Further words are its arguments.
    pub fn run(&self, step: &str) -> Result<()> {
        run_step(&self.cluster, "resume.sh", step)
    }

    /// Runs a step, and returns how many bytes of requests and chunks the log has received meanwhile.
    pub async fn uploaded_by(&self, step: &str) -> Result<usize> {
        let (log, mut ends) = (log_of(&self.cluster)?, Vec::new());
        for (topic, partition) in durable_partitions() {
            ends.push(log.bounds(topic, partition)?.1);
        }
        self.run(step)?;
        let mut bytes = 0;
        for ((topic, partition), start) in durable_partitions().zip(ends) {
            let (_, end) = log.bounds(topic, partition)?;
            if start < end {
                let mut consumer = log.read_from(&[(topic, partition, Start::At(start))])?;
                for _ in start..end {
                    bytes += consumer.next().await.context("the consumer has stopped")??.value.len();
                }
            }
        }
        Ok(bytes)
    }

    /// Restarts the server on the recorded log.
    pub async fn resume(&self) -> Result<Server> {
        let log = Stamped::fill(log_of(&self.cluster)?, &self.recording).await?;
        start(&self.cluster.data(), &Arc::new(log))
    }

    /// Compares every namespace's history with the recorded one.
    pub async fn verify_histories(&self) -> Result<()> {
        let log = log_of(&self.cluster)?;
        for (namespace, recorded) in &self.histories {
            let found = History::read(log.clone(), namespace).await;
            found.and_then(|found| recorded.ensure_kept_in(&found)).with_context(|| format!("in {namespace}"))?;
        }
        Ok(())
    }
}

impl Recording {
    /// `programs` must be built from the same product code as this harness, which computes the expected results.
    pub async fn make_team(scratch: &Scratch, programs: Programs) -> Result<Recording> {
        let mut recording = record(programs).await?;
        let data = scratch.join("data");
        recording.unpack(&data)?;
        let log = recording.restore_log().await?;
        let server = start(&data, &log)?;
        let mut histories = BTreeMap::new();
        for namespace in NAMESPACES {
            histories.insert(namespace, History::read(log.clone(), namespace).await?);
        }
        recording.files.push((HISTORIES_FILE.into(), rmp_serde::to_vec(&histories)?.into()));
        recording.tree = tree(&connect(log).await?.1).await?;
        server.stop()?;
        Ok(recording)
    }
}

async fn record(programs: Programs) -> Result<Recording> {
    let mut cluster = Cluster::with_prefix(programs, Broker::own_kafka(PREFIX)?, PREFIX.into())?;
    create_topics(&KafkaSettings::new(cluster.broker.bootstrap(), PREFIX))?;
    let (log, copy) = (log_of(&cluster)?, MemoryLog::new());
    // The server trims the topics, so they are copied while it runs.
    let copying = start_copying(&*log, &copy)?;

    create_arrivals(&cluster)?;
    cluster.init_and_start()?;
    run_step(&cluster, "record.sh", "before_restore")?;
    cluster.stop_server()?;
    run_step(&cluster, "record.sh", "restore")?;
    cluster.start_server()?;
    run_step(&cluster, "record.sh", "work")?;

    run_step(&cluster, "record.sh", "hold_allowance")?;
    let mount = Mount::at(&cluster.dir().join("mnt/bob")).context("the script has left no mount to kill")?;
    cluster.broker.down()?;
    run_step(&cluster, "record.sh", "write_offline")?;
    mount.kill()?;
    // A consumer may not survive the outage.
    copying.abort();
    cluster.broker.up()?;
    let log = log_of(&cluster)?;
    let copying = start_copying(&*log, &copy)?;
    cluster.status()?;
    cluster.stop_server()?;
    for (topic, partition) in durable_partitions() {
        let (_, end) = log.bounds(topic, partition)?;
        let is_over = || copying.is_finished() || copy.bounds(topic, partition).is_ok_and(|(_, copied)| copied >= end);
        run::wait_for("the copy of the log", TIMEOUT, || is_over().then_some(()))?;
    }
    ensure!(!copying.is_finished(), "the copy of the log has ended with {:?}", copying.await);
    copying.abort();
    run_step(&cluster, "record.sh", "archive")?;
    Recording::capture(&cluster.data(), &copy, BTreeMap::new())
}

fn durable_partitions() -> impl Iterator<Item = (Topic, u32)> {
    let topics = Topic::ALL.into_iter().filter(|topic| topic.is_durable());
    topics.flat_map(|topic| (0..topic.partitions()).map(move |partition| (topic, partition)))
}

/// Copies the records that `copy` lacks, in the background.
fn start_copying(log: &dyn Log, copy: &MemoryLog) -> Result<JoinHandle<Result<()>>> {
    let mut starts = Vec::new();
    for (topic, partition) in durable_partitions() {
        starts.push((topic, partition, Start::At(copy.bounds(topic, partition)?.1)));
    }
    Ok(tokio::spawn(copy_records(log.read_from(&starts)?, copy.clone())))
}

async fn copy_records(mut consumer: Consumer, copy: MemoryLog) -> Result<()> {
    while let Some(record) = consumer.next().await.transpose()? {
        copy.set_time(record.append_time_ms);
        ensure!(copy.append(record.topic, record.partition, record.value).await? == record.offset, "the log has a gap");
    }
    Ok(())
}

/// The test brokers create a topic when a producer asks for it.
fn create_arrivals(cluster: &Cluster) -> Result<()> {
    let producer: BaseProducer = ClientConfig::new().set("bootstrap.servers", cluster.broker.bootstrap()).create()?;
    run::wait_for("the publisher's topic", TIMEOUT, || {
        let metadata = producer.client().fetch_metadata(Some(ARRIVALS), TIMEOUT).ok()?;
        metadata.topics().first()?.partitions().first().map(drop)
    })
}

fn log_of(cluster: &Cluster) -> Result<Arc<dyn Log>> {
    Ok(Arc::new(KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), PREFIX))?))
}

fn run_step(cluster: &Cluster, script: &str, step: &str) -> Result<()> {
    let mut bash = Command::new("bash");
    cluster.set_env(bash.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded").join(script)));
    bash.args(step.split(' '));
    bash.current_dir(cluster.dir()).env("BROKERS", cluster.broker.bootstrap()).env("PASSWORD", PASSWORD);
    command::run(&mut bash, 2 * SCRIPT_BOUND)?.done().map(drop).with_context(|| format!("{script} {step} failed"))
}
