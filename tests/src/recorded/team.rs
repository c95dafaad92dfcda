//! Records the programs while they run `recorded/record.sh`, and continues such a recording with today's programs.

use super::stamped::Stamped;
use super::{History, PASSWORD, Recording, TIMEOUT, connect, start, tree};
use crate::broker::Broker;
use crate::command::{self, SCRIPT_BOUND};
use crate::minio::Minio;
use crate::programs::Programs;
use crate::{Cluster, Mount, Scratch, run};
use anyhow::{Context, Result, ensure};
use proto::log::kafka::{KafkaLog, KafkaSettings, create_topics};
use proto::log::memory::MemoryLog;
use proto::log::{Consumer, Log, Start, Topic};
use server::Server;
use server::machine::MACHINE_VERSION;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

const PREFIX: &str = "kfs";
const NAMESPACES: [&str; 7] = ["anna", "anna/project", "bob", "carl", "dora", "dora/gift", "erik"];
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
        Ok(team)
    }

    /// Runs a function of `recorded/resume.sh`.
    pub fn run(&self, step: &str) -> Result<()> {
        run_step(&self.cluster, "resume.sh", step)
    }

    /// Restarts the killed server on the recorded log.
    pub async fn resume(&self) -> Result<Server> {
        let log = Stamped::fill(log_of(&self.cluster)?, &self.recording).await?;
        start(&self.cluster.data(), &Arc::new(log))
    }

    /// Waits for today's machine version, then compares every namespace's history with the recorded one.
    pub async fn verify_histories(&self) -> Result<()> {
        let is_raised = || (self.cluster.status().ok()?["version"] == MACHINE_VERSION).then_some(());
        run::wait_for("the cluster to raise its version", TIMEOUT, is_raised)?;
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
    let minio = Minio::start()?;
    let mut cluster = Cluster::with_prefix(programs, Broker::own_kafka(PREFIX)?, PREFIX.into())?;
    create_topics(&KafkaSettings::new(cluster.broker.bootstrap(), PREFIX))?;
    let (log, copy) = (log_of(&cluster)?, MemoryLog::new());
    let durable = Topic::ALL.into_iter().filter(|topic| topic.is_durable());
    let starts =
        Vec::from_iter(durable.flat_map(|topic| (0..topic.partitions()).map(move |n| (topic, n, Start::At(0)))));
    // The server trims the topics, so they are copied while it runs.
    let copying = tokio::spawn(copy_records(log.read_from(&starts)?, copy.clone()));

    cluster.init_and_start()?;
    cluster.s3 = Some(minio.endpoint());
    run_step(&cluster, "record.sh", "online")?;
    let mount = Mount::at(&cluster.dir().join("mnt/bob")).context("the script has left no mount to kill")?;
    cluster.kill_server();
    for (topic, partition, _) in starts {
        let (_, end) = log.bounds(topic, partition)?;
        run::wait_for("the copy of the log", TIMEOUT, || (copy.bounds(topic, partition).ok()?.1 >= end).then_some(()))?;
    }
    copying.abort();
    cluster.broker.down()?;
    run_step(&cluster, "record.sh", "offline")?;
    mount.kill()?;
    run_step(&cluster, "record.sh", "archive")?;
    Recording::capture(&cluster.data(), &copy, BTreeMap::new())
}

async fn copy_records(mut consumer: Consumer, copy: MemoryLog) -> Result<()> {
    while let Some(record) = consumer.next().await.transpose()? {
        copy.set_time(record.append_time_ms);
        ensure!(copy.append(record.topic, record.partition, record.value).await? == record.offset, "the log has a gap");
    }
    Ok(())
}

fn log_of(cluster: &Cluster) -> Result<Arc<dyn Log>> {
    Ok(Arc::new(KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), PREFIX))?))
}

fn run_step(cluster: &Cluster, script: &str, step: &str) -> Result<()> {
    let mut bash = Command::new("bash");
    cluster.set_env(bash.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded").join(script)).arg(step));
    bash.current_dir(cluster.dir()).env("BROKERS", cluster.broker.bootstrap()).env("PASSWORD", PASSWORD);
    command::run(&mut bash, 2 * SCRIPT_BOUND)?.done().map(drop).with_context(|| format!("{script} {step} failed"))
}
