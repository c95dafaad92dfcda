//! The workloads in which Kafka costs most, beside sshfs: contention, random reads, large files and idling.
//!
//! Also reports what each workload costs in records, bytes and CPU time.

use super::sshfs::Sshfs;
use super::work::{self, Row, SMALL_BYTES, at_random, cold, timed};
use super::{Kfs, Remote, print_table};
use crate::through::{self, cpu_seconds};
use crate::{at_least, executable};
use anyhow::{Context, Result};
use harness::broker::Broker;
use harness::cluster::{READY_BOUND, is_mounted};
use harness::kafka::Kafka;
use harness::programs::Programs;
use harness::quantile::median;
use harness::tree::Random;
use harness::{Process, Scratch, run, sh};
use proto::log::kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, Topic};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const ROWS: [Row; 5] = [
    Row::rate("two mounts create in one directory, files/s", ">= 0.4 x"),
    Row::time("stat, cold, 99th percentile, us", ">= 0.5 x"),
    Row::rate("write in sequence and fsync, MB/s", ">= 1 x"),
    Row::rate("read in sequence, cold, MB/s", ">= 1 x"),
    Row::rate("read 4 KiB at random beyond the cache, 1/s", ">= 0.25 x"),
];
/// Files in the directory before two mounts add to it, and how many each adds.
const EXISTING_FILES: usize = 1000;
const ADDED_FILES: usize = 500;
const RANDOM_READS_FOR: Duration = Duration::from_secs(4);
const IDLE_FOR: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub struct OverheadArgs {
    /// Rounds after the one that warms the broker; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
    /// Size of the large file, in MiB. The mount's cache has 64 MiB for the random reads.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 512, value_parser = at_least(128))]
    bulk_mib: usize,
}

/// Counters of the broker and the server.
struct Meter<'a> {
    kafka: &'a Kafka,
    log: KafkaLog,
    server_pid: u32,
}

pub fn measure(args: &OverheadArgs) -> Result<()> {
    let kafka = Kafka::start(1)?;
    let mut kfs = Kfs::start(None, |_| Ok(Broker::at(kafka.bootstrap())))?;
    let log = KafkaLog::connect(KafkaSettings::new(kafka.bootstrap(), kfs.cluster.prefix()))?;
    let meter = Meter { kafka: &kafka, log, server_pid: kfs.cluster.server().pid() };
    let mut sshfs = Sshfs::start(None)?;
    let (mut rounds, mut costs) = (Vec::new(), Vec::new());
    for number in 0..=args.rounds {
        let name = format!("round{number}");
        let (ours, cost) = kfs_round(&mut kfs, &meter, &name, args.bulk_mib)?;
        let theirs = sshfs_round(&mut sshfs, &name, args.bulk_mib)?;
        eprintln!("{name}: kfs {ours:.0?}, sshfs {theirs:.0?}");
        if number > 0 {
            rounds.push((ours, vec![theirs]));
            costs.push(cost);
        }
    }
    print_table(&ROWS, &["sshfs".to_owned()], &rounds, |row| row.goal);
    let cost = |figure: &dyn Fn(&Costs) -> f64| median(costs.iter().map(figure));
    println!("request records per created file: {:.2} (goal: at most 4)", cost(&|costs| costs.records_per_file));
    println!("KiB through Kafka per random read: {:.0} (goal: at most 80)", cost(&|costs| costs.kib_per_read));
    for (index, process) in ["broker", "server", "mount"].iter().enumerate() {
        let (write, read) = (cost(&|costs| costs.write_cpu[index]), cost(&|costs| costs.read_cpu[index]));
        println!("CPU seconds of the {process} per GiB: {write:.1} written, {read:.1} read");
    }
    drop((sshfs, kfs, meter));
    drop(kafka);
    println!("idle kfs dev: {:.1}% of a core (goal: under 2%)", idle_percent()?);
    Ok(())
}

struct Costs {
    records_per_file: f64,
    kib_per_read: f64,
    /// Seconds per GiB of the broker, the server and the mount.
    write_cpu: [f64; 3],
    read_cpu: [f64; 3],
}

fn kfs_round(kfs: &mut Kfs, meter: &Meter<'_>, name: &str, mib: usize) -> Result<(Vec<f64>, Costs)> {
    let (dir, bulk) = (kfs.dir.join(name), kfs.dir.join("bulk"));
    fill(&dir)?;
    let stat = work::cold_stats(kfs, &dir, EXISTING_FILES)?[1];
    let (second, before) = (kfs.cluster.mount("bench")?, meter.records()?);
    let create = create_together([&dir, &second.join(name)])?;
    let records_per_file = (meter.records()? - before) as f64 / (2 * ADDED_FILES) as f64;
    second.unmount()?;

    let (write, write_cpu) = meter.cpu_per_gib(kfs, mib, || write_rate(&bulk, mib))?;
    cold(kfs)?;
    let (read, read_cpu) = meter.cpu_per_gib(kfs, mib, || read_rate(&bulk, mib))?;

    kfs.remount_with("cache=64M")?;
    let before = meter.download_kib()?;
    let (random, reads) = random_reads(&bulk, mib)?;
    let kib_per_read = (meter.download_kib()? - before) / f64::from(reads);
    fs::remove_file(bulk)?;
    kfs.remount()?;
    Ok((vec![create, stat, write, read, random], Costs { records_per_file, kib_per_read, write_cpu, read_cpu }))
}

fn sshfs_round(sshfs: &mut Sshfs, name: &str, mib: usize) -> Result<Vec<f64>> {
    let (dir, bulk) = (sshfs.dir().join(name), sshfs.dir().join("bulk"));
    fill(&dir)?;
    let stat = work::cold_stats(sshfs, &dir, EXISTING_FILES)?[1];
    let create = sshfs.with_second_mount(|second| create_together([&dir, &second.join(name)]))?;
    let write = write_rate(&bulk, mib)?;
    cold(sshfs)?;
    let read = read_rate(&bulk, mib)?;
    sshfs.remount()?;
    let (random, _) = random_reads(&bulk, mib)?;
    fs::remove_file(bulk)?;
    Ok(vec![create, stat, write, read, random])
}

fn fill(dir: &Path) -> Result<()> {
    fs::create_dir(dir)?;
    Ok((0..EXISTING_FILES).try_for_each(|number| fs::write(work::numbered(dir, number), []))?)
}

/// Returns files per second.
fn create_together(dirs: [&Path; 2]) -> Result<f64> {
    let content = Random::new(3).bytes(SMALL_BYTES);
    let create = |mount: usize| {
        let mut names = Random::new(mount as u64 + 1);
        (0..ADDED_FILES)
            .try_for_each(|_| fs::write(dirs[mount].join(format!("{mount}-{:x}", names.number())), &content))
    };
    let seconds = timed(|| {
        std::thread::scope(|scope| {
            let other = scope.spawn(|| create(1));
            Ok(create(0).and(other.join().expect("creating files does not panic"))?)
        })
    })?;
    Ok((2 * ADDED_FILES) as f64 / seconds)
}

fn write_rate(file: &Path, mib: usize) -> Result<f64> {
    Ok((mib << 20) as f64 / 1e6 / timed(|| through::write_file(file, mib, 1))?)
}

fn read_rate(file: &Path, mib: usize) -> Result<f64> {
    Ok((mib << 20) as f64 / 1e6 / timed(|| through::read_file(file, mib, 1))?)
}

/// Returns reads per second, and their number.
fn random_reads(file: &Path, mib: usize) -> Result<(f64, u32)> {
    let (file, mut page, mut reads) = (File::open(file)?, [0; SMALL_BYTES], 0);
    let read = |offset: u64| {
        reads += 1;
        file.read_exact_at(&mut page, offset)
    };
    Ok((at_random(mib, RANDOM_READS_FOR, read, || Ok(()))?, reads))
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

    fn cpu_per_gib(&self, kfs: &Kfs, mib: usize, work: impl FnOnce() -> Result<f64>) -> Result<(f64, [f64; 3])> {
        let mount = kfs.mount.as_ref().context("kfs is not mounted")?;
        let pids = [self.kafka.pid(0).context("the broker has stopped")?, self.server_pid, mount.pid()];
        let seconds = || pids.into_iter().map(cpu_seconds).collect::<Result<Vec<f64>>>();
        let (before, rate, after) = (seconds()?, work()?, seconds()?);
        Ok((rate, std::array::from_fn(|index| (after[index] - before[index]) * 1024.0 / mib as f64)))
    }
}
