//! How fast kfs is, as ratios to what raw Kafka does on the same broker in the same run.
//!
//! Starts real Apache Kafka, a `kfs-server` and mounts of its own, measures raw
//! and kfs in turn, several rounds, and prints medians and their ratios beside
//! the goals. It judges nothing by its exit code: ratios move with the machine's load.
//! `kfs-bench peers` does the same beside other remote directories (`peers.rs`), `growth` a large tree beside an empty
//! one, `sessions` many sessions beside one, `all` each of these in turn.

mod backup;

mod chart;
mod device;
mod edits;
mod far;
mod fleet;
mod former_names;
mod growth;
mod jobs;
mod large;
mod nightly;
mod peers;
mod raw;
mod scripts;
mod sessions;
mod shares;
mod sshd;
mod sync;
mod table;
mod through;
mod transfer;
mod trees;
mod versions;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use harness::broker::Broker;
use harness::quantile::median;
use harness::{Cluster, Mount};
use kfs_client::Client;
use proto::Ino;
use proto::message::View;
use std::os::unix::fs::MetadataExt;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How fast kfs is beside what it stands on, and beside other remote directories.
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    beside: Option<Beside>,
    #[command(flatten)]
    raw: RawArgs,
}

#[derive(Subcommand)]
enum Beside {
    /// Everyday tasks at a distance, beside sshfs and scp; about five minutes.
    Distant(peers::distant::DistantArgs),
    /// Small commands at a distance, with their logins, beside ssh and rsync.
    Jobs(jobs::JobsArgs),
    /// Mirrors and other jobs of a large tree at a distance, beside rsync and ssh.
    Nightly(nightly::NightlyArgs),
    /// Time and traffic of small edits to large files on a slow link, beside rsync and Syncthing.
    Edits(edits::EditsArgs),
    /// Time and peak memory of the commands that walk a large tree, at a distance.
    Trees(trees::TreesArgs),
    /// Beside sshfs, on loopback: what people do with small files, trees, git and large files.
    Peers(peers::PeersArgs),
    /// Beside sshfs, Syncthing and raw Kafka: a second client, random reads and large files; about eight minutes.
    Overhead(peers::overhead::OverheadArgs),
    /// Many mounts, a tenth of them busy: traffic, broker requests, latency and the server's memory.
    Fleet(fleet::FleetArgs),
    /// The bytes that idle mounts receive during another user's large read and during a backup.
    Bystanders(fleet::bystanders::BystandersArgs),
    /// Downloads from one server and from two, each behind a slow link.
    Servers(fleet::servers::ServersArgs),
    /// Print an SVG chart of the ratios in Markdown tables, such as those that `peers` and `overhead` print.
    Chart(chart::ChartArgs),
    /// Kill brokers, servers and mounts at random under load; fail if an fsync is lost.
    Chaos(harness::chaos::ChaosArgs),
    /// Another user's requests during a listing of the past.
    FormerNames(former_names::FormerNamesArgs),
    /// A large tree beside an empty one.
    Growth(growth::GrowthArgs),
    /// Many sessions beside one.
    Sessions(sessions::SessionsArgs),
    /// Snapshots, restores, past mounts and the cost of history.
    Versions(versions::VersionsArgs),
    /// Folder sync beside Syncthing; about four minutes.
    Sync(sync::SyncArgs),
    /// Sync of large files: resuming, small edits meanwhile, and memory.
    Large(large::LargeArgs),
    /// `kfs put -r` and `kfs get -r` beside `cp -r` on a mount.
    Transfer(transfer::TransferArgs),
    /// How soon a share appears, its speed, and the cost of unused shares.
    Shares(shares::SharesArgs),
    /// Time, traffic and peak memory of full and incremental backups at several sizes.
    Backup(backup::BackupArgs),
    /// All that there are goals for, one table after the other; more than an hour.
    All(AllArgs),
}

#[derive(clap::Args)]
struct AllArgs {
    /// Files of the large tree.
    #[arg(long, default_value_t = 10_000_000, value_parser = at_least(1000))]
    grown: usize,
    /// Options of `peers`, for the table on loopback.
    #[arg(last = true)]
    peers: Vec<String>,
}

/// Beside raw Kafka on the same broker.
#[derive(clap::Args)]
struct RawArgs {
    /// Rounds, each raw and kfs; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
    /// Getattrs that are asked for one by one, in each round.
    #[arg(long, default_value_t = 2000, value_parser = at_least(64))]
    getattrs: usize,
    /// Size of the file written and read, in MiB.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 256, value_parser = at_least(1))]
    bulk_mib: usize,
    /// What passes while the server's memory is watched, in MiB; 0 is not measured, and the goal is 10240.
    #[arg(long = "through", value_name = "MIB", default_value_t = 0)]
    through_mib: usize,
}

/// An argument parser for numbers of at least `least`.
fn at_least(least: usize) -> impl Fn(&str) -> Result<usize, String> + Clone {
    move |word| {
        let number = word.parse().map_err(|error| format!("{error}"))?;
        if number >= least { Ok(number) } else { Err(format!("at least {least}")) }
    }
}

/// Converts Mbit/s to bytes a second. 0 means no limit.
fn link_rate(mbit: u32) -> Option<f64> {
    (mbit > 0).then(|| f64::from(mbit) * 1e6 / 8.0)
}

fn main() -> ExitCode {
    // This binary acts as `kfs`, `kfs-mount` or `kfs-server` when invoked under that name.
    if let Some(code) = harness::programs::dispatch() {
        kfs_base::exit::now(code);
    }
    harness::setup::use_bare();
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kfs-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<()> {
    match &args.beside {
        Some(Beside::Distant(distant)) => peers::distant::measure(distant),
        Some(Beside::Edits(edits)) => edits::measure(edits),
        Some(Beside::Jobs(jobs)) => jobs::measure(jobs),
        Some(Beside::Nightly(nightly)) => nightly::measure(nightly),
        Some(Beside::Trees(trees)) => trees::measure(trees),
        Some(Beside::Peers(peers)) => peers::measure(peers),
        Some(Beside::Overhead(overhead)) => peers::overhead::measure(overhead),
        Some(Beside::Fleet(fleet)) => fleet::measure(fleet),
        Some(Beside::Bystanders(bystanders)) => fleet::bystanders::measure(bystanders),
        Some(Beside::Servers(servers)) => fleet::servers::measure(servers),
        Some(Beside::Chart(chart)) => chart::print(chart),
        Some(Beside::Chaos(chaos)) => harness::chaos::run(&executable()?, chaos),
        Some(Beside::FormerNames(names)) => former_names::measure(names),
        Some(Beside::Growth(growth)) => growth::measure(growth),
        Some(Beside::Sessions(sessions)) => sessions::measure(sessions),
        Some(Beside::Versions(versions)) => versions::measure(versions),
        Some(Beside::Sync(sync)) => sync::measure(sync),
        Some(Beside::Large(large)) => large::measure(large),
        Some(Beside::Transfer(transfer)) => transfer::measure(transfer),
        Some(Beside::Shares(shares)) => shares::measure(shares),
        Some(Beside::Backup(backup)) => backup::measure(backup),
        Some(Beside::All(all)) => measure_all(all),
        None => measure(&args.raw),
    }
}

fn measure_all(all: &AllArgs) -> Result<()> {
    // sshfs would take hours for more.
    const FAR: &str = "peers --distance 20 --bulk 64 --files 100 --tree 150";
    let words = |line: &str| Vec::from_iter(line.split_whitespace().map(str::to_owned));
    let tables = [
        words("--through 10240"),
        [words("peers"), all.peers.clone()].concat(),
        words("distant"),
        words("distant --socket-buffers -1"),
        words("distant --distance 20 --rate 100"),
        words("distant --rate 8 --photos 16 --photo-size 700 --bulk 8"),
        words("jobs"),
        words("nightly"),
        words("edits"),
        words("trees"),
        words("overhead"),
        words("peers --beside memory --bulk 64"),
        words("sessions"),
        words("fleet"),
        words("bystanders"),
        words("servers"),
        words(&format!("growth --tree {}", all.grown)),
        words(FAR),
        words(&format!("{FAR} --rate 100")),
    ]
    .map(|table| [words("kfs-bench"), table].concat());
    // Parse all options first, so that a mistake is reported before any measurement.
    tables.iter().map(Args::parse_from).for_each(drop);
    // Each table gets a process, because a shared service such as MinIO is reachable in only one network namespace.
    for table in &tables {
        println!("\n{}", table.join(" "));
        let status = std::process::Command::new(executable()?).args(&table[1..]).status()?;
        ensure!(status.success(), "`{}` failed ({status})", table.join(" "));
    }
    Ok(())
}

/// The path of this binary, which also serves as the programs under test.
fn executable() -> Result<String> {
    let path = std::env::current_exe()?;
    Ok(path.to_str().context("this program's path is not UTF-8")?.to_owned())
}

/// The warm-up time before measuring.
const WARM_UP: Duration = Duration::from_secs(20);

/// Requests in flight when pipelined rates are measured.
const WINDOW: usize = 64;

fn measure(args: &RawArgs) -> Result<()> {
    let cluster = Cluster::start_with(&executable()?, Broker::own_kafka)?;
    cluster.user_add("bench")?;
    let raw = raw::Raw::start(&cluster.broker.bootstrap())?;

    let mut one = Pair::new("one uncached getattr, ms", "<= 1.5 x");
    let mut parallel = Pair::new("64 parallel uncached getattrs, 1/s", ">= 0.5 x");
    let mut write = Pair::new("sequential write and fsync, MB/s", ">= 0.8 x");
    let mut read = Pair::new("cold sequential read, MB/s", ">= 0.8 x");
    // The broker's JIT compiler would otherwise take CPU time from the measurements.
    eprintln!("warming up");
    let warm = Instant::now();
    while warm.elapsed() < WARM_UP {
        raw.pipelined(20 * args.getattrs, WINDOW)?;
        raw.bulk(args.bulk_mib.min(64))?;
        time_getattrs(&cluster, args.getattrs)?;
    }
    for round in 1..=args.rounds {
        eprintln!("round {round} of {}", args.rounds);
        let raw_trip = raw.round_trip(args.getattrs.min(2000))?;
        let raw_rate = raw.pipelined(20 * args.getattrs, WINDOW)?;
        let (trip, rate) = time_getattrs(&cluster, args.getattrs)?;
        one.push(raw_trip, trip);
        parallel.push(raw_rate, rate);
        let raw_bulk = raw.bulk(args.bulk_mib)?;
        let (kfs_write, kfs_read) = bulk(&cluster, args.bulk_mib, round)?;
        write.push(raw_bulk, kfs_write);
        read.push(raw_bulk, kfs_read);
    }
    // Stop the echo thread before its broker.
    drop(raw);
    println!("{:<40} {:>10} {:>10} {:>8}   goal", "medians", "raw Kafka", "kfs", "ratio");
    for pair in [one, parallel, write, read] {
        pair.print();
    }
    if args.through_mib > 0 {
        let mut cluster = cluster;
        through::watch(&mut cluster, args.through_mib)?;
    }
    Ok(())
}

/// One metric for raw Kafka and for kfs, over all rounds.
struct Pair {
    what: &'static str,
    goal: &'static str,
    rounds: Vec<(f64, f64)>,
}

impl Pair {
    fn new(what: &'static str, goal: &'static str) -> Pair {
        Pair { what, goal, rounds: Vec::new() }
    }

    fn push(&mut self, raw: f64, kfs: f64) {
        eprintln!("  {}: raw {raw:.2}, kfs {kfs:.2}", self.what);
        self.rounds.push((raw, kfs));
    }

    fn print(&self) {
        let raw = median(self.rounds.iter().map(|(raw, _)| *raw));
        let kfs = median(self.rounds.iter().map(|(_, kfs)| *kfs));
        // Use per-round ratios, because both halves of a round ran under the same load.
        let ratio = median(self.rounds.iter().map(|(raw, kfs)| kfs / raw));
        println!("{:<40} {raw:>10.2} {kfs:>10.2} {ratio:>7.2}x   {}", self.what, self.goal);
    }
}

/// Getattr requests without a kernel in between: median milliseconds one by one,
/// and requests a second with 64 in flight.
fn time_getattrs(cluster: &Cluster, getattrs: usize) -> Result<(f64, f64)> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let client = cluster.client("bench").await?;
        let ino = client.root();
        let getattr =
            async |client: &Client, ino: Ino| client.requests().call(View::Getattr { ino }, &client.patience()).await;
        let mut times = Vec::with_capacity(getattrs);
        for _ in 0..getattrs {
            let start = Instant::now();
            getattr(&client, ino).await?;
            times.push(start.elapsed().as_secs_f64() * 1000.0);
        }
        let start = Instant::now();
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..WINDOW {
            let client = client.clone();
            tasks.spawn(async move {
                for _ in 0..10 * getattrs / WINDOW {
                    client.requests().call(View::Getattr { ino }, &client.patience()).await?;
                }
                Ok::<_, kfs_client::CallError>(())
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        let rate = (10 * getattrs / WINDOW * WINDOW) as f64 / start.elapsed().as_secs_f64();
        client.close().await;
        Ok((median(times), rate))
    })
}

/// MB/s of writing a new file of `mib` MiB with fsync, and of reading it in a fresh mount.
fn bulk(cluster: &Cluster, mib: usize, round: usize) -> Result<(f64, f64)> {
    let megabytes = (mib << 20) as f64 / 1e6;
    let name = format!("bulk{round}");
    let write = {
        let mount = cluster.mount("bench")?;
        let start = Instant::now();
        through::write_file(&mount.join(&name), mib, round as u64)?;
        let seconds = start.elapsed().as_secs_f64();
        mount.unmount()?;
        megabytes / seconds
    };
    let mount: Mount = cluster.mount("bench")?;
    ensure!(std::fs::metadata(mount.join(&name))?.size() == (mib as u64) << 20, "the file has another size");
    let start = Instant::now();
    through::read_file(&mount.join(&name), mib, round as u64)?;
    let read = megabytes / start.elapsed().as_secs_f64();
    std::fs::remove_file(mount.join(&name))?;
    mount.unmount()?;
    Ok((write, read))
}
