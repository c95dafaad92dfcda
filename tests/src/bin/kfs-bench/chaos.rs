//! Kills three brokers, two servers and three mounts at random under load. Fails if an fsync is lost, or if a program
//! gets an error from a mount that was not killed.

use crate::through::resident_mib;
use anyhow::{Context, Result, ensure};
use harness::broker::Broker;
use harness::kafka::Kafka;
use harness::tree::Random;
use harness::writers::{Ledger, Writer};
use harness::{Cluster, Mount, run};
use proto::log::Topic;
use proto::log::kafka::{KafkaSettings, audit};
use rdkafka::consumer::{BaseConsumer, Consumer};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BROKERS: usize = 3;
const SERVERS: usize = 2;
/// The user of each mount.
const USERS: [&str; 3] = ["alice", "alice", "bob"];
/// Longer than the default, so that a long pause is measured instead of ending the run.
const MOUNT_OPTIONS: &str = "timeout=120";
const RECOVERY_BOUND: Duration = Duration::from_secs(180);
const STEP_INTERVAL: Duration = Duration::from_millis(50);

#[derive(clap::Args)]
pub struct ChaosArgs {
    #[arg(long, default_value_t = 15)]
    minutes: u32,
    /// Chooses the victims and their downtime.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Member {
    Broker(usize),
    Server(usize),
    Mount(usize),
}

/// The fields are in the order of their shutdown.
struct Site {
    writers: Vec<Writer>,
    mounts: Vec<Mount>,
    cluster: Cluster,
    kafka: Kafka,
}

pub fn measure(args: &ChaosArgs) -> Result<()> {
    let mut site = Site::start()?;
    site.wait_for_recovery()?;
    let memory_at_start = site.memory_mib()?;
    let (started, mut random) = (Instant::now(), Random::new(args.seed));
    let mut kills: BTreeMap<Member, Vec<Instant>> = BTreeMap::new();
    while started.elapsed() < Duration::from_secs(60) * args.minutes {
        let victims = choose_victims(&mut random);
        let downtime = Duration::from_millis(random.below(12_000));
        eprintln!("{:>4} s: killing {victims:?} for {downtime:.1?}", started.elapsed().as_secs());
        victims.iter().for_each(|victim| kills.entry(*victim).or_default().push(Instant::now()));
        site.interrupt(&victims, downtime)?;
        site.wait_for_recovery()?;
    }
    let memory_at_end = site.memory_mib()?;
    let ledgers: Vec<Ledger> = site.writers.iter_mut().map(Writer::finish).collect::<Result<_>>()?;

    println!("| Process | Kills | MiB at the start | MiB at the end | Last killed, s ago |\n|---|---|---|---|---|");
    for (member, at_start) in memory_at_start {
        let (kills, at_end) = (kills.remove(&member).unwrap_or_default(), memory_at_end[&member]);
        let age = kills.last().map_or("never".to_owned(), |killed| killed.elapsed().as_secs().to_string());
        println!("| {member:?} | {} | {at_start:.0} | {at_end:.0} | {age} |", kills.len());
    }
    println!("longest pause of each writer: {:.1?}", Vec::from_iter(ledgers.iter().map(|ledger| ledger.longest_pause)));
    site.verify(&ledgers)?;
    println!("both servers have all {} fsynced changes", ledgers.iter().map(Ledger::fsyncs).sum::<usize>());
    Ok(())
}

/// At least one process, and at most one of each kind.
fn choose_victims(random: &mut Random) -> Vec<Member> {
    let kinds = 1 + random.below(7);
    let mut pick = |count: usize| random.below(count as u64) as usize;
    let candidates = [Member::Mount(pick(USERS.len())), Member::Server(pick(SERVERS)), Member::Broker(pick(BROKERS))];
    candidates.into_iter().zip([1, 2, 4]).filter(|(_, kind)| kinds & kind != 0).map(|(member, _)| member).collect()
}

/// The last user's mount never finds its previous journal, as if its machine had been replaced.
fn start_mount(cluster: &Cluster, user: &str, dir: PathBuf) -> Result<Mount> {
    let mut command = cluster.mount_command(user, MOUNT_OPTIONS, &dir);
    if user == USERS[2] {
        command = command.env("XDG_STATE_HOME", tempfile::tempdir_in(cluster.dir())?.keep());
    }
    Mount::start(command, dir)
}

impl Site {
    fn start() -> Result<Site> {
        let kafka = Kafka::start(BROKERS)?;
        let mut cluster = Cluster::start_with(&crate::executable()?, |_| Ok(Broker::at(kafka.bootstrap())))?;
        // This includes min.insync.replicas=2.
        let issues = audit::check(&KafkaSettings::new(kafka.bootstrap(), cluster.prefix()))?;
        ensure!(issues.is_empty(), "the topics are unsafe: {issues:?}");
        cluster.add_server()?;
        USERS[1..].iter().try_for_each(|user| cluster.user_add(user))?;
        let mounts: Vec<Mount> =
            USERS.iter().map(|user| start_mount(&cluster, user, cluster.mountpoint()?)).collect::<Result<_>>()?;
        let start = |(index, mount): (usize, &Mount)| Writer::start(mount.join(index.to_string()), STEP_INTERVAL);
        Ok(Site { writers: mounts.iter().enumerate().map(start).collect::<Result<_>>()?, mounts, cluster, kafka })
    }

    /// Kills the victims together, and starts them again in reverse order.
    fn interrupt(&mut self, victims: &[Member], downtime: Duration) -> Result<()> {
        match *victims {
            [] => std::thread::sleep(downtime),
            [Member::Broker(index), ref others @ ..] => {
                self.kafka.kill(index);
                self.interrupt(others, downtime)?;
                self.kafka.restart(index)?;
            }
            [Member::Server(index), ref others @ ..] => {
                self.cluster.kill_server_at(index);
                self.interrupt(others, downtime)?;
                self.cluster.start_server_at(index)?;
            }
            [Member::Mount(index), ref others @ ..] => {
                let (writer, mount) = (self.writers.remove(index), self.mounts.remove(index));
                let dir = mount.path().to_owned();
                let mount = writer.replacing_mount(|| {
                    mount.kill()?;
                    drop(mount);
                    self.interrupt(others, downtime)?;
                    start_mount(&self.cluster, USERS[index], dir)
                })?;
                self.mounts.insert(index, mount);
                self.writers.insert(index, writer);
            }
        }
        Ok(())
    }

    /// Waits until all replicas are in sync and all writers make progress.
    fn wait_for_recovery(&mut self) -> Result<()> {
        let settings = KafkaSettings::new(self.kafka.bootstrap(), self.cluster.prefix());
        let client: BaseConsumer = rdkafka::ClientConfig::new().set("bootstrap.servers", &settings.brokers).create()?;
        for topic in [Topic::Requests, Topic::Chunks].map(|topic| settings.topic_name(topic)) {
            run::wait_for(&format!("three in-sync replicas of {topic}"), RECOVERY_BOUND, || {
                let metadata = client.fetch_metadata(Some(&topic), Duration::from_secs(5)).ok()?;
                let in_sync = metadata.topics().first()?.partitions().iter().map(|partition| partition.isr().len());
                (in_sync.min() == Some(BROKERS)).then_some(())
            })?;
        }
        self.writers.iter_mut().try_for_each(|writer| writer.wait_for_steps(20, RECOVERY_BOUND))?;
        for index in 0..SERVERS {
            let server = self.cluster.server_at(index);
            ensure!(server.ended().is_none(), "server {index} has stopped by itself:\n{}", server.output());
        }
        Ok(())
    }

    fn memory_mib(&mut self) -> Result<BTreeMap<Member, f64>> {
        let brokers = (0..BROKERS).filter_map(|index| Some((Member::Broker(index), self.kafka.pid(index)?)));
        let servers = (0..SERVERS).map(|index| (Member::Server(index), self.cluster.server_at(index).pid()));
        let mounts = self.mounts.iter().enumerate().map(|(index, mount)| (Member::Mount(index), mount.pid()));
        brokers.chain(servers).chain(mounts).map(|(member, pid)| Ok((member, resident_mib(pid)?))).collect()
    }

    /// Reads everything through new mounts from the active server, kills that, and does the same with the standby.
    fn verify(&mut self, ledgers: &[Ledger]) -> Result<()> {
        self.mounts.drain(..).try_for_each(|mount| mount.unmount())?;
        for _ in 0..SERVERS {
            for (index, ledger) in ledgers.iter().enumerate() {
                let mount = self.cluster.mount_with(USERS[index], MOUNT_OPTIONS)?;
                ledger.verify(&mount.join(index.to_string()))?;
                mount.unmount()?;
            }
            let active = self.cluster.answering()?.context("no server is active")?;
            self.cluster.kill_server_at(active);
        }
        self.cluster.check()
    }
}
