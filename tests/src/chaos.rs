//! The crash test: three brokers, two servers and three mounts go through crashes and Kafka maintenance under load.
//!
//! At most one broker is impaired at a time. The test fails if an fsync is lost, or if a program gets an error from a
//! mount that was not killed. Mounts have the default timeout, and all programs are given only the first broker.

use crate::broker::Broker;
use crate::kafka::maintenance::MaintainedKafka;
use crate::tree::Random;
use crate::writers::{Ledger, Writer};
use crate::{Cluster, Mount, run};
use anyhow::{Context, Result, ensure};
use kfs_kafka::KafkaSettings;
use kfs_kafka::admin::audit;
use proto::log::Topic;
use rdkafka::consumer::{BaseConsumer, Consumer};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BROKERS: usize = 3;
const SERVERS: usize = 2;
/// The user of each mount.
const USERS: [&str; 3] = ["alice", "alice", "bob"];
/// Longer than the timeout of a call, so that a mount cannot simply wait for the broker.
const FREEZE_TIME: Duration = Duration::from_secs(40);
const RECOVERY_BOUND: Duration = Duration::from_secs(180);
const STEP_INTERVAL: Duration = Duration::from_millis(50);

#[derive(clap::Args)]
pub struct ChaosArgs {
    /// The minimum duration. Every kind of event occurs at least once.
    #[arg(long, default_value_t = 15)]
    pub minutes: u32,
    /// Chooses the victims and their downtime.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Member {
    Broker(usize),
    Server(usize),
    Mount(usize),
}

#[derive(Debug)]
enum Event {
    RotatePassword,
    Freeze(usize),
    MoveLeaders,
    RollingRestart,
    Kill(Vec<Member>, Duration),
}

/// The fields are in the order of their shutdown.
struct Site {
    writers: Vec<Writer>,
    mounts: Vec<Mount>,
    cluster: Cluster,
    brokers: MaintainedKafka,
}

pub fn run(executable: &str, args: &ChaosArgs) -> Result<()> {
    let mut site = Site::start(executable)?;
    site.wait_for_recovery()?;
    let memory_at_start = site.memory_mib()?;
    let (started, mut random) = (Instant::now(), Random::new(args.seed));
    let mut kills: BTreeMap<Member, Vec<Instant>> = BTreeMap::new();
    for round in 0.. {
        let is_over = || round > 0 && started.elapsed() >= Duration::from_secs(60) * args.minutes;
        for event in plan_round(round, &mut random).into_iter().take_while(|_| !is_over()) {
            eprintln!("{:>4} s: {event:?}", started.elapsed().as_secs());
            if let Event::Kill(victims, _) = &event {
                victims.iter().for_each(|victim| kills.entry(*victim).or_default().push(Instant::now()));
            }
            site.undergo(&event).with_context(|| format!("{event:?}\n{}", site.log_ends()))?;
        }
        if is_over() {
            break;
        }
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

/// The rotation comes first, so that the other events force logins with the new password.
fn plan_round(round: usize, random: &mut Random) -> Vec<Event> {
    let mut events =
        vec![Event::RotatePassword, Event::Freeze(round % BROKERS), Event::RollingRestart, Event::MoveLeaders];
    events.extend((0..3).map(|_| Event::Kill(choose_victims(random), Duration::from_millis(random.below(12_000)))));
    events
}

/// Writes the configuration in two steps, so that programs can read half of it.
fn configure(cluster: &Cluster, brokers: &MaintainedKafka) -> Result<()> {
    let mut config = crate::cluster::config_start(&cluster.broker.bootstrap(), cluster.prefix());
    config.extend(brokers.kafka.client_properties().iter().map(|(key, value)| format!("{key:?} = {value:?}\n")));
    let file = cluster.dir().join("config.toml");
    std::fs::write(&file, &config.as_bytes()[..config.len() / 2])?;
    std::thread::sleep(Duration::from_secs(3));
    Ok(std::fs::write(file, config)?)
}

fn resident_mib(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.split_whitespace().skip_while(|word| *word != "VmRSS:").nth(1).context("the process has ended")?;
    Ok(kib.parse::<f64>()? / 1024.0)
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
    let mut command = cluster.mount_command(user, "", &dir);
    if user == USERS[2] {
        command = command.env("XDG_STATE_HOME", tempfile::tempdir_in(cluster.dir())?.keep());
    }
    Mount::start(command, dir)
}

impl Site {
    fn start(executable: &str) -> Result<Site> {
        let brokers = MaintainedKafka::start(BROKERS)?;
        let first = brokers.kafka.bootstrap().split(',').take(1).collect();
        let mut cluster = Cluster::bare(executable, |_| Ok(Broker::at(first)))?;
        cluster.s3 = crate::minio::Endpoint::from_env()?;
        configure(&cluster, &brokers)?;
        // A broker with all 177 partitions of the standard layout can take minutes to restart on two shared cores.
        cluster.init_command().arg("--layout=small").finish()?;
        cluster.start_server()?;
        // This includes min.insync.replicas=2.
        let issues = audit::check(&KafkaSettings::new(brokers.admin_bootstrap(), cluster.prefix()))?;
        ensure!(issues.is_empty(), "the topics are unsafe: {issues:?}");
        cluster.add_server()?;
        USERS[1..].iter().try_for_each(|user| cluster.user_add(user))?;
        let mounts: Vec<Mount> =
            USERS.iter().map(|user| start_mount(&cluster, user, cluster.mountpoint()?)).collect::<Result<_>>()?;
        let start = |(index, mount): (usize, &Mount)| Writer::start(mount.join(index.to_string()), STEP_INTERVAL);
        Ok(Site { writers: mounts.iter().enumerate().map(start).collect::<Result<_>>()?, mounts, cluster, brokers })
    }

    fn undergo(&mut self, event: &Event) -> Result<()> {
        match event {
            Event::RotatePassword => {
                self.brokers.rotate_password()?;
                configure(&self.cluster, &self.brokers)?;
            }
            Event::Freeze(index) => self.brokers.kafka.sleep(*index, FREEZE_TIME),
            Event::MoveLeaders => self.brokers.move_leaders()?,
            Event::RollingRestart => {
                for index in 0..BROKERS {
                    self.brokers.kafka.restart(index)?;
                    self.wait_for_recovery()?;
                }
            }
            Event::Kill(victims, downtime) => self.interrupt(victims, *downtime)?,
        }
        self.wait_for_recovery()
    }

    /// The last lines of the servers' and mounts' logs.
    fn log_ends(&self) -> String {
        let files = self.cluster.dir().read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        let end = |file: PathBuf| {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            let lines = Vec::from_iter(text.lines());
            format!("{}:\n{}\n", file.display(), lines[lines.len().saturating_sub(40)..].join("\n"))
        };
        files.filter(|file| file.extension().is_some_and(|extension| extension == "log")).map(end).collect()
    }

    /// Kills the victims together, and starts them again in reverse order.
    fn interrupt(&mut self, victims: &[Member], downtime: Duration) -> Result<()> {
        match *victims {
            [] => std::thread::sleep(downtime),
            [Member::Broker(index), ref others @ ..] => {
                self.brokers.kafka.kill(index);
                self.interrupt(others, downtime)?;
                self.brokers.kafka.restart(index)?;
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
        let settings = KafkaSettings::new(self.brokers.admin_bootstrap(), self.cluster.prefix());
        let client: BaseConsumer = rdkafka::ClientConfig::new().set("bootstrap.servers", &settings.brokers).create()?;
        for topic in Topic::ALL.map(|topic| settings.topic_name(topic)) {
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
        let brokers = (0..BROKERS).filter_map(|index| Some((Member::Broker(index), self.brokers.kafka.pid(index)?)));
        let servers = (0..SERVERS).map(|index| (Member::Server(index), self.cluster.server_at(index).pid()));
        let mounts = self.mounts.iter().enumerate().map(|(index, mount)| (Member::Mount(index), mount.pid()));
        brokers.chain(servers).chain(mounts).map(|(member, pid)| Ok((member, resident_mib(pid)?))).collect()
    }

    /// Reads everything through new mounts from the active server, kills that, and does the same with the standby.
    fn verify(&mut self, ledgers: &[Ledger]) -> Result<()> {
        self.mounts.drain(..).try_for_each(|mount| mount.unmount())?;
        for _ in 0..SERVERS {
            for (index, ledger) in ledgers.iter().enumerate() {
                let mount = self.cluster.mount_with(USERS[index], "")?;
                ledger.verify(&mount.join(index.to_string()))?;
                mount.unmount()?;
            }
            let active = self.cluster.active_server()?.context("no server is active")?;
            self.cluster.kill_server_at(active);
        }
        self.cluster.check()
    }
}
