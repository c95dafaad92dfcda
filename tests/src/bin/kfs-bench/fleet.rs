//! Many real mounts on one cluster, a tenth of them busy.
//!
//! Idle and busy mounts reach Kafka through separate proxies, which count every byte and request. Two further mounts
//! connect directly and measure `stat` on a file that the other has just changed, which no cache can answer.

pub mod bystanders;
mod load;
pub mod servers;
mod stall;

use crate::device::Device;
use crate::table::{Table, number};
use crate::{at_least, executable, through};
use anyhow::{Context, Result, ensure};
use harness::broker::Broker;
use harness::distance::Distance;
use harness::kafka::Kafka;
use harness::quantile::{median, quantile};
use harness::{Cluster, Mount};
use load::{Files, Pace};
use proto::log::Layout;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::{self, File};
use std::io::Write;
use std::time::{Duration, Instant};

const MIB: f64 = (1 << 20) as f64;
/// Lets mounts stop consuming downloads, and servers divide their work.
const SETTLE: Duration = Duration::from_secs(15);
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const STAT_INTERVAL: Duration = Duration::from_millis(200);
/// Threads that add users and start mounts.
const STARTERS: usize = 4;

#[derive(clap::Args)]
pub struct FleetArgs {
    /// Numbers of mounts; each gets a new cluster. Every 2 s, a busy mount reads 1 MiB and saves 4 KiB.
    #[arg(long, value_delimiter = ',', default_value = "20,200", value_parser = at_least(2))]
    clients: Vec<usize>,
    /// Users, among whom the mounts are divided evenly.
    #[arg(long, default_value_t = 20, value_parser = at_least(1))]
    users: usize,
    /// How long each fleet is measured, such as 10 or 0.5.
    #[arg(long = "minutes", value_name = "MINUTES", default_value = "10", value_parser = minutes)]
    duration: Duration,
    /// The cluster's layout: standard or small.
    #[arg(long, default_value_t)]
    layout: Layout,
    /// Grow the reply topics to this many partitions before the mounts start.
    #[arg(long, value_name = "N")]
    reply_partitions: Option<u32>,
    /// Finally freeze the broker for this long, and measure how soon all mounts can save a file.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    stall: Option<u64>,
}

fn minutes(text: &str) -> Result<Duration, &'static str> {
    let minutes = text.parse::<f64>().ok().filter(|minutes| (0.1..=1440.0).contains(minutes));
    Ok(Duration::from_secs_f64(60.0 * minutes.ok_or("expected a number from 0.1 to 1440")?))
}

pub fn measure(args: &FleetArgs) -> Result<()> {
    // The proxies need four descriptors per connection.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let kafka = Kafka::start_with_links(&[Distance::NONE; 2])?;
    args.clients.iter().try_for_each(|&clients| measure_fleet(args, &kafka, clients))
}

fn measure_fleet(args: &FleetArgs, kafka: &Kafka, clients: usize) -> Result<()> {
    let (mut cluster, started) = (start_cluster(kafka, args.layout)?, Instant::now());
    if let Some(count) = args.reply_partitions {
        cluster.stop_server()?;
        cluster.server_command(&["topics", "--reply-partitions", &count.to_string()]).finish()?;
        cluster.start_server()?;
    }
    let (server_pid, files) = (cluster.server().pid(), Files::create()?);
    let (users, busy) = (args.users.min(clients), clients.div_ceil(10));
    let (idle_link, busy_link) = (kafka.link(0), kafka.link(1));
    let devices = in_parallel(users, STARTERS, |user| files.add_user(&cluster, user))?;
    // Busy mounts are spread over the order of logins, which decides who shares a partition, and over the users.
    let mounts = in_parallel(clients, STARTERS, |index| {
        let (link, rank) = if index.is_multiple_of(10) {
            (busy_link, index / 10)
        } else {
            (idle_link, busy + index - index.div_ceil(10))
        };
        files.mount(&cluster, &devices[rank % users], &link.address()).inspect(|mount| limit_cpu_share(mount, clients))
    })?;
    let prober = Device::of_new_user(&cluster, "prober")?;
    let probes = in_parallel(2, 1, |_| prober.mount(&cluster, &kafka.bootstrap(), &[]))?;
    eprintln!("started {clients} mounts in {:.0?}", started.elapsed());
    std::thread::sleep(SETTLE);

    idle_link.take_usage();
    busy_link.take_usage();
    let started = Instant::now();
    let until = started + args.duration;
    let (read, samples) = std::thread::scope(|scope| {
        let samples = scope.spawn(|| sample(&probes[0], &probes[1], server_pid, until));
        let read = in_parallel(busy, busy, |index| {
            let first = started + BUSY_INTERVAL.mul_f64(index as f64 / busy as f64);
            work(&files, &mounts[10 * index], index, Pace::new(first, BUSY_INTERVAL, until))
        });
        (read, samples.join().expect("sampling does not panic"))
    });
    let (idle_usage, busy_usage, seconds) =
        (idle_link.take_usage(), busy_link.take_usage(), started.elapsed().as_secs_f64());
    let (useful, Samples { stat_ms, server_mib }) = (read?.iter().sum::<u64>(), samples?);
    ensure!(busy_usage.received_bytes >= useful, "a cache served some reads, so the figures would flatter kfs");

    let (mut table, idle_seconds) = (Table::default(), (clients - busy) as f64 * seconds);
    let received = idle_usage.received_bytes + busy_usage.received_bytes;
    table.record("file content read, MiB/s", useful as f64 / MIB / seconds);
    table.record("bytes received per byte read", received as f64 / useful as f64);
    table.record("an idle mount's broker requests, 1/s", idle_usage.requests as f64 / idle_seconds);
    table.record("an idle mount receives, bytes/s", idle_usage.received_bytes as f64 / idle_seconds);
    for (what, share) in [("stat after a change, median, ms", 0.5), ("stat after a change, 99th percentile, ms", 0.99)]
    {
        table.record(what, quantile(stat_ms.iter().copied(), share).context("no stat finished")?);
    }
    let mounts_mib = mounts.iter().map(|mount| through::resident_mib(mount.pid())).collect::<Result<Vec<_>>>()?;
    table.record("a mount's memory, MiB", median(mounts_mib));
    let partitions = args.reply_partitions.unwrap_or(args.layout.reply_partitions());
    println!(
        "{clients} mounts of {users} users, {busy} busy, {partitions} reply partitions, {seconds:.0} s\n\n{table}"
    );
    let tenths = server_mib.chunks(server_mib.len().div_ceil(10)).map(|tenth| number(median(tenth.iter().copied())));
    println!(
        "the server's MiB in each tenth (goal: no growth in the second half): {}\n",
        Vec::from_iter(tenths).join(" ")
    );
    args.stall.map_or(Ok(()), |seconds| stall::measure(kafka, &mounts, Duration::from_secs(seconds)))
}

/// Each daemon calls `setsid`, so with autogroups it would get as much CPU as the broker and the server together.
fn limit_cpu_share(mount: &Mount, clients: usize) {
    // Each step of niceness divides the weight by 1.25.
    let nice = ((clients as f64).log(1.25) as u32).min(19);
    match fs::write(format!("/proc/{}/autogroup", mount.pid()), nice.to_string()) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            eprintln!("cannot lower a mount's CPU share ({error}), so the broker may starve; run as root");
        }
        _ => {}
    }
}

/// Returns the bytes read.
fn work(files: &Files, mount: &Mount, index: usize, pace: Pace) -> Result<u64> {
    let dir = mount.join(format!("notes{index}"));
    fs::create_dir(&dir)?;
    let step = |step: usize| {
        let mut note = File::create(dir.join((step % 10).to_string()))?;
        note.write_all(&through::noise(step as u64, 4096))?;
        note.sync_all()?;
        files.read(mount, step)
    };
    pace.map(step).sum()
}

#[derive(Default)]
struct Samples {
    stat_ms: Vec<f64>,
    server_mib: Vec<f64>,
}

fn sample(writer: &Mount, reader: &Mount, server_pid: u32, until: Instant) -> Result<Samples> {
    let (file, mut samples) = (File::create(writer.join("probe"))?, Samples::default());
    for step in Pace::new(Instant::now(), STAT_INTERVAL, until) {
        file.set_len(step as u64)?;
        file.sync_all()?;
        let started = Instant::now();
        ensure!(fs::metadata(reader.join("probe"))?.len() == step as u64, "stat returned a stale size");
        samples.stat_ms.push(started.elapsed().as_secs_f64() * 1e3);
        samples.server_mib.push(through::resident_mib(server_pid)?);
    }
    Ok(samples)
}

fn start_cluster(kafka: &Kafka, layout: Layout) -> Result<Cluster> {
    let mut cluster = Cluster::bare(&executable()?, |_| Ok(Broker::at(kafka.bootstrap())))?;
    let init = cluster.server_command(&["init", "--layout", &layout.to_string()]);
    init.arg("--recovery").arg(cluster.dir().join("recovery.key")).finish()?;
    cluster.start_server()?;
    Ok(cluster)
}

/// Returns the results for `0..count` in order.
pub fn in_parallel<T: Send>(count: usize, threads: usize, work: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    let (work, mut results) = (&work, Vec::new());
    for first in (0..count).step_by(threads) {
        results.extend(std::thread::scope(|scope| {
            let running = Vec::from_iter((first..count).take(threads).map(|index| scope.spawn(move || work(index))));
            running.into_iter().map(|thread| thread.join().expect("no worker panics")).collect::<Result<Vec<T>>>()
        })?);
    }
    Ok(results)
}
