//! The workloads in which Kafka costs most: a second client, random reads, large files, a first sync and idling.
//!
//! All run on one warm broker. A second table has their costs in raw round trips, records, bytes and CPU time.

mod data_path;
mod watched;

use super::sshfs::Sshfs;
use super::work::{self, SMALL_BYTES, timed};
use super::{Kfs, Remote};
use crate::device::Device;
use crate::raw::Raw;
use crate::table::Table;
use crate::through::{self, cpu_seconds};
use crate::{at_least, executable, sync};
use anyhow::{Context, Result};
use clap::ValueEnum;
use harness::broker::Broker;
use harness::cluster::{READY_BOUND, is_mounted};
use harness::distance::Distance;
use harness::kafka::Kafka;
use harness::programs::Programs;
use harness::tree::Random;
use harness::{Process, Scratch, run, sh};
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, Topic};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use watched::SourceTree;

const FAR: Distance = Distance { round_trip: Duration::from_millis(20), rate: None };
const IDLE_FOR: Duration = Duration::from_secs(10);
const RAW_TRIPS: usize = 500;
const FAR_RAW_TRIPS: usize = 10;
/// The broker is warm once its JIT compiler takes less of a core than this.
const WARM_JIT_PERCENT: f64 = 10.0;

#[derive(clap::Args)]
pub struct OverheadArgs {
    /// The workloads to run; all by default.
    #[arg(long, value_enum, value_delimiter = ',')]
    rows: Vec<Workload>,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
    /// Stop warming the broker after this long, even if its JIT compiler is still busy.
    #[arg(long, value_name = "SECONDS", default_value_t = 90)]
    warm_up: u64,
    /// Files of the copied tree and of the shared directory. The first sync has ten times as many.
    #[arg(long, default_value_t = 1000, value_parser = at_least(10))]
    files: usize,
    /// Size of the large file, in MiB. The mount's cache has an eighth of that for the random reads.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 512, value_parser = at_least(16))]
    bulk_mib: usize,
    /// Also run `sequential`, `random`, `fsync` and `put` with the programs in this directory. May be repeated.
    #[arg(long = "baseline", value_name = "DIR")]
    baselines: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// `cp -r` alone, while another mount lists the copy, and while another client syncs it.
    Copy,
    /// The same at a 20 ms round trip.
    FarCopy,
    /// Two mounts create files in one directory.
    Shared,
    /// The slowest `stat` calls of a new mount.
    Stat,
    /// Sequential write and cold read.
    Sequential,
    /// Random reads beyond the cache.
    Random,
    /// Appends of 4 KiB, each with an fsync.
    Fsync,
    /// The first `kfs put` of a large file, and its `kfs get`.
    Put,
    /// A first sync, beside Syncthing.
    Sync,
    /// The CPU time of an idle `kfs dev`, measured once.
    Idle,
}

/// Counters of the broker and the server.
struct Meter<'a> {
    kafka: &'a Kafka,
    log: KafkaLog,
    broker_pid: u32,
}

struct Bench<'a> {
    args: &'a OverheadArgs,
    kfs: Kfs,
    baselines: Vec<Kfs>,
    sshfs: Sshfs,
    raw: Raw,
    meter: Meter<'a>,
    /// The device for `cp -r`. Its user has no other mount that could hold leases.
    copier: Device,
    speeds: Table,
    costs: Table,
}

pub fn measure(args: &OverheadArgs) -> Result<()> {
    let mut workloads = Workload::value_variants().to_vec();
    workloads.retain(|workload| args.rows.is_empty() || args.rows.contains(workload));
    if workloads != [Workload::Idle] {
        let kafka = Kafka::start_far(FAR)?;
        let mut bench = Bench::start(args, &kafka)?;
        bench.warm_up()?;
        let outcome = (1..=args.rounds).try_for_each(|round| bench.round(round, &workloads));
        println!("{}\n{}", bench.speeds, bench.costs);
        outcome?;
    }
    if workloads.contains(&Workload::Idle) {
        println!("idle kfs dev: {:.1}% of a core", idle_percent()?);
    }
    Ok(())
}

impl<'a> Bench<'a> {
    fn start(args: &'a OverheadArgs, kafka: &'a Kafka) -> Result<Bench<'a>> {
        let broker = |_: &str| Ok(Broker::at(kafka.bootstrap()));
        let kfs = Kfs::start(None, broker)?;
        let log = KafkaLog::connect(KafkaSettings::new(kafka.bootstrap(), kfs.cluster.prefix()))?;
        let broker_pid = kafka.pid(0).context("the broker has stopped")?;
        Ok(Bench {
            args,
            baselines: args.baselines.iter().map(|dir| Kfs::start(Some(dir), broker)).collect::<Result<_>>()?,
            sshfs: Sshfs::start(None)?,
            raw: Raw::start(&kafka.bootstrap())?,
            meter: Meter { kafka, log, broker_pid },
            copier: Device::of_new_user(&kfs.cluster, "copier")?,
            kfs,
            speeds: Table::default(),
            costs: Table::default(),
        })
    }

    /// Mixes raw and kfs traffic, because the JVM discards compiled code when a new kind of request appears.
    fn warm_up(&self) -> Result<()> {
        let (second, started) = (self.kfs.cluster.mount("bench")?, Instant::now());
        for pass in (0..).take_while(|_| started.elapsed().as_secs() < self.args.warm_up) {
            let (name, jit) = (format!("warm{pass}"), JitMeter::start(self.meter.broker_pid)?);
            let (here, there) = (self.kfs.dir.join(&name), second.join(&name));
            fs::create_dir(&here)?;
            write_rate(&here.join("bulk"), 8)?;
            read_rate(&there.join("bulk"), 8)?;
            self.raw.bulk(64)?;
            create_together([&here, &there], self.args.files / 2)?;
            let (trip_ms, percent) = (self.raw.round_trip(4 * RAW_TRIPS)?, jit.percent()?);
            eprintln!("warming up: raw round trip {trip_ms:.2} ms, JIT compiler {percent:.0}% of a core");
            if percent < WARM_JIT_PERCENT {
                break;
            }
        }
        second.unmount()
    }

    fn round(&mut self, round: usize, workloads: &[Workload]) -> Result<()> {
        let jit = JitMeter::start(self.meter.broker_pid)?;
        for workload in workloads {
            let (name, started) = (format!("{workload:?}-{round}"), Instant::now());
            let outcome = match workload {
                Workload::Copy => self.copy(&name),
                Workload::FarCopy => self.far_copy(&name),
                Workload::Shared => self.shared(&name),
                Workload::Stat => self.stat(&name),
                Workload::Sequential => self.sequential(round),
                Workload::Random => self.random(round),
                Workload::Fsync => self.fsync(round),
                Workload::Put => self.put(round),
                Workload::Sync => self.first_sync(&name),
                Workload::Idle => continue,
            };
            outcome.with_context(|| name.clone())?;
            eprintln!("{name} took {:.0?}", started.elapsed());
        }
        self.raw_trip_ms()?;
        self.costs.record("the broker's JIT compiler, % of a core", jit.percent()?);
        if round < self.args.rounds {
            eprintln!("after round {round}:\n{}\n{}", self.speeds, self.costs);
        }
        Ok(())
    }

    fn raw_trip_ms(&mut self) -> Result<f64> {
        let trip_ms = self.raw.round_trip(RAW_TRIPS)?;
        self.costs.record("raw Kafka round trip, ms", trip_ms);
        Ok(trip_ms)
    }

    fn record_rates(&mut self, what: &str, ours: f64, sshfs: f64) {
        self.speeds.record(what, ours).compare("sshfs", sshfs, ours / sshfs);
    }

    fn copy(&mut self, name: &str) -> Result<()> {
        let (tree, dir) = (SourceTree::new(self.args.files)?, self.sshfs.dir().join(name));
        let rates = watched::measure(&self.kfs.cluster, &self.copier, &self.meter.kafka.bootstrap(), &tree, name)?;
        fs::create_dir(&dir)?;
        self.record_rates("cp -r, alone, files/s", rates.alone, tree.copy_rate(&dir)?);
        self.record_watched("cp -r", &rates);
        Ok(())
    }

    fn far_copy(&mut self, name: &str) -> Result<()> {
        let (tree, brokers) = (SourceTree::new(self.args.files)?, self.meter.kafka.far_bootstrap());
        let rates = watched::measure(&self.kfs.cluster, &self.copier, &brokers, &tree, name)?;
        self.speeds.record("cp -r at 20 ms, alone, files/s", rates.alone);
        self.record_watched("cp -r at 20 ms", &rates);
        self.costs.record("raw Kafka round trip at 20 ms, ms", self.raw.round_trip_from(&brokers, FAR_RAW_TRIPS)?);
        Ok(())
    }

    fn record_watched(&mut self, what: &str, rates: &watched::Rates) {
        for (how, rate) in [("listed", rates.listed), ("synced", rates.synced)] {
            self.speeds.record(&format!("{what}, {how}, files/s"), rate);
            self.costs.record(&format!("{what}, {how}, share of the speed alone"), rate / rates.alone);
        }
        let longest = rates.listing_seconds.iter().copied().fold(0.0, f64::max);
        self.costs.record(&format!("{what}, listings during the copy"), rates.listing_seconds.len() as f64);
        self.costs.record(&format!("{what}, longest listing, s"), longest);
    }

    fn shared(&mut self, name: &str) -> Result<()> {
        let ([ours, theirs], files) = (self.filled_dirs(name)?, self.args.files);
        self.kfs.remount()?;
        let (second, trip_ms) = (self.kfs.cluster.mount("bench")?, self.raw_trip_ms()?);
        let before = self.meter.records()?;
        let rate = create_together([&ours, &second.join(name)], files)?;
        let records = self.meter.records()? - before;
        let waits = self.kfs.cluster.counter(&second, "waits")?;
        second.unmount()?;
        let sshfs = self.sshfs.with_second_mount(|second| create_together([&theirs, &second.join(name)], files))?;
        self.record_rates("two mounts create in one directory, files/s", rate, sshfs);
        // Each mount creates half of the files, so a program waits twice the interval between files.
        self.costs.record("shared directory: a mount's time per file, raw round trips", 2e3 / rate / trip_ms);
        self.costs.record("shared directory: waits for a reply per file", waits as f64 / (files / 2) as f64);
        self.costs.record("shared directory: request records per file", records as f64 / files as f64);
        Ok(())
    }

    fn stat(&mut self, name: &str) -> Result<()> {
        let [ours, theirs] = self.filled_dirs(name)?;
        let [_, ours] = work::cold_stats(&mut self.kfs, &ours, self.args.files)?;
        let [_, theirs] = work::cold_stats(&mut self.sshfs, &theirs, self.args.files)?;
        self.speeds.record("stat, cold, 99th percentile, us", ours).compare("sshfs", theirs, theirs / ours);
        Ok(())
    }

    fn first_sync(&mut self, name: &str) -> Result<()> {
        let (files, before) = (10 * self.args.files, self.meter.records()?);
        let ours = sync::first_of_kfs(&self.kfs.cluster, &format!("/{name}"), files)?;
        let records = self.meter.records()? - before;
        let theirs = sync::first_of_syncthing(files)?;
        let what = format!("first sync of {files} files, s");
        self.speeds.record(&what, ours).compare("Syncthing", theirs, theirs / ours);
        self.costs.record("first sync: request records per file", records as f64 / files as f64);
        Ok(())
    }

    /// The paths of `name` on kfs and on sshfs.
    fn paths(&self, name: &str) -> [PathBuf; 2] {
        [self.kfs.dir.join(name), self.sshfs.dir().join(name)]
    }

    fn filled_dirs(&self, name: &str) -> Result<[PathBuf; 2]> {
        let dirs = self.paths(name);
        for dir in &dirs {
            fs::create_dir(dir)?;
            (0..self.args.files).try_for_each(|number| fs::write(work::numbered(dir, number), []))?;
        }
        Ok(dirs)
    }
}

/// Measures the share of a core that a JVM spends on compiling.
struct JitMeter {
    pid: u32,
    started: Instant,
    seconds_before: f64,
}

impl JitMeter {
    fn start(pid: u32) -> Result<JitMeter> {
        Ok(JitMeter { pid, started: Instant::now(), seconds_before: through::jit_seconds(pid)? })
    }

    fn percent(&self) -> Result<f64> {
        Ok((through::jit_seconds(self.pid)? - self.seconds_before) * 100.0 / self.started.elapsed().as_secs_f64())
    }
}

/// Returns files per second.
fn create_together(dirs: [&Path; 2], files: usize) -> Result<f64> {
    let content = Random::new(3).bytes(SMALL_BYTES);
    let create = |mount: usize| {
        let mut names = Random::new(mount as u64 + 1);
        (mount..files)
            .step_by(2)
            .try_for_each(|_| fs::write(dirs[mount].join(format!("{mount}-{:x}", names.number())), &content))
    };
    let seconds = timed(|| {
        std::thread::scope(|scope| {
            let other = scope.spawn(|| create(1));
            Ok(create(0).and(other.join().expect("creating files does not panic"))?)
        })
    })?;
    Ok(files as f64 / seconds)
}

fn write_rate(file: &Path, mib: usize) -> Result<f64> {
    Ok((mib << 20) as f64 / 1e6 / timed(|| through::write_file(file, mib, 1))?)
}

fn read_rate(file: &Path, mib: usize) -> Result<f64> {
    Ok((mib << 20) as f64 / 1e6 / timed(|| through::read_file(file, mib, 1))?)
}

fn idle_percent() -> Result<f64> {
    let scratch = Scratch::new("dev");
    let mut command = Programs::install(&executable()?)?.command("kfs");
    command.arg("dev").arg(scratch.join("mnt")).arg("--data").arg(scratch.join("data"));
    command.envs(["HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR"].map(|name| (name, scratch.path())));
    let mut dev = Process::start("kfs dev", &mut command, &scratch.join("log"))?;
    run::wait_for("kfs dev", READY_BOUND, || is_mounted(&scratch.join("mnt")).then_some(()))?;
    // The server is busy for a while after its last request.
    std::thread::sleep(IDLE_FOR);
    let before = cpu_seconds(dev.pid())?;
    std::thread::sleep(IDLE_FOR);
    let percent = (cpu_seconds(dev.pid())? - before) * 100.0 / IDLE_FOR.as_secs_f64();
    dev.stop(READY_BOUND)?;
    Ok(percent)
}

impl Meter<'_> {
    fn records(&self) -> Result<u64> {
        (0..Topic::Requests.partitions()).map(|partition| Ok(self.log.bounds(Topic::Requests, partition)?.1)).sum()
    }

    /// The size of the topics that carry downloads.
    fn download_kib(&self) -> Result<f64> {
        let script = r"find . -name '*.log' \( -path '*.bulk-*' -o -path '*.reads-*' \) -printf '%s\n'";
        sh(self.kafka.dir(), script, &[])?.lines().map(|bytes| Ok(bytes.parse::<f64>()? / 1024.0)).sum()
    }

    /// The work's result, and the CPU seconds per GiB of the broker, the server and the mount.
    fn cpu_per_gib(&self, kfs: &mut Kfs, mib: usize, work: impl FnOnce() -> Result<f64>) -> Result<(f64, [f64; 3])> {
        let mount = kfs.mount.as_ref().context("kfs is not mounted")?;
        let pids = [self.broker_pid, kfs.cluster.server().pid(), mount.pid()];
        let seconds = || pids.into_iter().map(cpu_seconds).collect::<Result<Vec<f64>>>();
        let (before, rate, after) = (seconds()?, work()?, seconds()?);
        Ok((rate, std::array::from_fn(|index| (after[index] - before[index]) * 1024.0 / mib as f64)))
    }
}
