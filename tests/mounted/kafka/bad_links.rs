//! Mounts on real Kafka behind proxies that delay, throttle, stall, drop and limit connections.

use harness::Cluster;
use harness::broker::Broker;
use harness::cluster::Mount;
use harness::distance::{DelayProxy, Distance, Faults};
use harness::kafka::Kafka;
use harness::tree::Random;
use harness::writers::Writer;
use std::time::{Duration, Instant};
use std::{fs, thread};

const NEAR: Distance = Distance { round_trip: Duration::from_millis(2), rate: None };
const HALF_MBIT: Option<f64> = Some(62_500.0);
const BOUND: Duration = Duration::from_secs(240);
const USER: &str = "remote";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Delay,
    Throttle,
    Stall,
    SilentDrop,
    ConnectionLimit,
}

#[test]
#[ignore = "needs Apache Kafka"]
fn no_synced_write_is_lost_and_all_mounts_recover() {
    const LINKS: usize = 2;
    let mut random = Random::new(crate::number("KFS_TEST_SEED").unwrap_or(1));
    let (kafka, cluster, direct) = start(LINKS);
    let content = random.bytes(6 << 20);
    store(&direct, &content);
    let mounts = Vec::from_iter((0..2 * LINKS).map(|index| mount(&cluster, kafka.link(index % LINKS))));
    let write = |index: usize| Writer::start(mounts[index].join(index.to_string()), Duration::from_millis(500));
    let mut writers = Vec::from_iter((0..mounts.len()).map(|index| write(index).unwrap()));
    writers.iter_mut().for_each(|writer| writer.wait_for_steps(2, BOUND).unwrap());

    let readers = Vec::from_iter(mounts.iter().map(|mount| {
        let (path, delay) = (mount.join("large"), Duration::from_secs(random.below(100)));
        thread::spawn(move || {
            thread::sleep(delay);
            fs::read(path)
        })
    }));
    thread::scope(|scope| {
        for index in 0..LINKS {
            let (link, random) = (kafka.link(index), Random::new(random.number()));
            scope.spawn(move || inject_faults(link, random));
        }
    });

    let healed = Instant::now();
    writers.iter_mut().for_each(|writer| writer.wait_for_steps(2, BOUND).unwrap());
    for reader in readers {
        harness::run::wait_for("a download to end", BOUND, || reader.is_finished().then_some(())).unwrap();
        assert!(reader.join().unwrap().unwrap() == content);
    }
    eprintln!("all mounts recovered after {:.0?}", healed.elapsed());
    for (index, writer) in writers.iter_mut().enumerate() {
        writer.finish().unwrap().verify(&direct.join(index.to_string())).unwrap();
    }
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_backlog_larger_than_a_fetch_arrives_at_half_a_megabit() {
    use kfs_kafka::{KafkaLog, KafkaSettings, create_topics};
    use proto::log::{Layout, Log, Start, Topic};
    let kafka = Kafka::start_far(Distance { rate: HALF_MBIT, ..NEAR }).unwrap();
    let settings = |brokers: String| KafkaSettings::new(brokers, "slow").with_layout(Layout::Small);
    create_topics(&settings(kafka.bootstrap())).unwrap();
    let [near, far] = [kafka.bootstrap(), kafka.far_bootstrap()].map(|at| KafkaLog::connect(settings(at)).unwrap());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for _ in 0..20 {
            near.append(Topic::Chunks, 0, vec![7; 512 << 10].into()).await.unwrap();
        }
        let mut consumer = far.read_from(&[(Topic::Chunks, 0, Start::At(0))]).unwrap();
        for offset in 0..3 {
            assert_eq!(tokio::time::timeout(BOUND, consumer.next()).await.unwrap().unwrap().unwrap().offset, offset);
        }
    });
    assert!(far.link_status().slow_download_bytes > 0);
}

/// Gives each fault one phase, in random order. A phase may add any other fault except a stall.
fn inject_faults(link: &DelayProxy, mut random: Random) {
    let mut left = vec![Fault::Delay, Fault::Throttle, Fault::Stall, Fault::SilentDrop, Fault::ConnectionLimit];
    while !left.is_empty() {
        let main = left.swap_remove(random.below(left.len() as u64) as usize);
        let seconds = if main == Fault::Stall { 20 + random.below(50) } else { 15 + random.below(15) };
        let mut has = |fault: Fault| fault == main || random.below(3) == 0;
        let faults = Faults {
            is_stalled: main == Fault::Stall,
            accept_interval: Duration::from_millis(if has(Fault::ConnectionLimit) { 1000 } else { 0 }),
            rate: HALF_MBIT.filter(|_| has(Fault::Throttle)),
            delay: Duration::from_millis(if has(Fault::Delay) { 600 } else { 0 }),
        };
        let drops = has(Fault::SilentDrop);
        eprintln!("{} for {seconds} s: {faults:?}, silent drop: {drops}", link.address());
        link.set_faults(faults);
        if drops {
            link.drop_connections();
        }
        thread::sleep(Duration::from_secs(seconds));
    }
    link.set_faults(Faults::default());
}

/// The server and the returned mount reach Kafka directly.
fn start(links: usize) -> (Kafka, Cluster, Mount) {
    let kafka = Kafka::start_with_links(&vec![NEAR; links]).unwrap();
    let cluster = Cluster::start_with(&crate::executable(), |_| Ok(Broker::at(kafka.bootstrap()))).unwrap();
    cluster.user_add(USER).unwrap();
    let direct = cluster.mount(USER).unwrap();
    (kafka, cluster, direct)
}

fn store(mount: &Mount, content: &[u8]) {
    fs::write(mount.join("large"), content).unwrap();
    fs::File::open(mount.join("large")).unwrap().sync_all().unwrap();
}

/// Each mount has its own journal and cache, as on a machine of its own.
fn mount(cluster: &Cluster, link: &DelayProxy) -> Mount {
    let (dir, mut command) = (cluster.mountpoint().unwrap(), cluster.command("kfs-mount"));
    command.env("XDG_STATE_HOME", dir.with_extension("state")).env("XDG_CACHE_HOME", dir.with_extension("cache"));
    command.arg("-o").arg(format!("hard,password_file={}", cluster.password_file(USER).display()));
    command.arg(format!("{USER}@{}", link.address())).arg(&dir);
    Mount::start(command.into(), dir).unwrap()
}
