//! Measures full backups, and incremental ones after a 1% change, as one cluster grows.

use crate::{at_least, executable, through};
use anyhow::{Context, Result, ensure};
use harness::broker::Broker;
use harness::tree::Random;
use harness::{Cluster, Process, Scratch, run};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const EDIT_BYTES: usize = 256 << 10;
/// Lets the server checkpoint, as it would have before a nightly backup.
const SETTLE: Duration = Duration::from_secs(8);

#[derive(clap::Args)]
pub struct BackupArgs {
    /// Amounts of content in MiB, ascending. The disk needs three times the largest.
    #[arg(long, value_name = "MIB", value_delimiter = ',', default_value = "1024,10240", value_parser = at_least(1))]
    sizes: Vec<usize>,
}

pub fn measure(args: &BackupArgs) -> Result<()> {
    ensure!(args.sizes.is_sorted(), "--sizes must be ascending");
    let cluster = Cluster::start_with(&executable()?, Broker::own_kafka)?;
    cluster.user_add("bench")?;
    println!("goals: flat memory; after a 1% change, under 0.1 of the time and bytes");
    println!("content, MiB       backup  seconds  through Kafka, MiB  peak memory, MiB");
    let mut written = 0;
    for &mib in &args.sizes {
        let (mount, scratch) = (cluster.mount("bench")?, Scratch::new("backup"));
        through::write_file(&mount.join(format!("from-{written}")), mib - written, mib as u64)?;
        written = mib;
        let full = back_up(&cluster, &scratch)?;
        fs::read_dir(mount.path())?.try_for_each(|file| overwrite_one_percent(&file?.path()))?;
        let next = back_up(&cluster, &scratch)?;
        mount.unmount()?;
        for (kind, Cost { seconds, sent_mib, peak_kib }) in [("full", &full), ("incremental", &next)] {
            println!("{mib:>12} {kind:>12} {seconds:>8.1} {sent_mib:>19.1} {:>17}", peak_kib / 1024);
        }
        let (time, bytes) = (next.seconds / full.seconds, next.sent_mib / full.sent_mib);
        println!("{mib:>12}        ratio {time:>8.3} {bytes:>19.3}");
    }
    Ok(())
}

struct Cost {
    seconds: f64,
    sent_mib: f64,
    peak_kib: u64,
}

fn overwrite_one_percent(path: &Path) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    for offset in (0..file.metadata()?.len()).step_by(100 * EDIT_BYTES) {
        file.write_all_at(&Random::new(offset + 1).bytes(EDIT_BYTES), offset)?;
    }
    Ok(file.sync_all()?)
}

/// Adds the sizes of the broker's `bulk` segments. It is sampled during a backup, because retention deletes segments.
fn sample_segments(cluster: &Cluster, sizes: &mut BTreeMap<String, u64>) -> Result<u64> {
    let dir = cluster.broker.dir().context("the benchmark needs its own Kafka")?;
    let script = r"find . -ignore_readdir_race -path '*.bulk-*/*.log' -printf '%s %p\n'";
    for (bytes, path) in harness::sh(dir, script, &[])?.lines().filter_map(|line| line.split_once(' ')) {
        sizes.insert(path.to_owned(), bytes.parse()?);
    }
    Ok(sizes.values().sum())
}

fn back_up(cluster: &Cluster, scratch: &Scratch) -> Result<Cost> {
    std::thread::sleep(SETTLE);
    let mut segments = BTreeMap::new();
    let (before, mut sampled) = (sample_segments(cluster, &mut segments)?, Instant::now());
    let mut command = cluster.server_command(&["backup", "--keep", "2", "--yes"]).arg(scratch.join("backups")).command;
    let (start, mut peak) = (Instant::now(), None);
    let mut backup = Process::start("backup", &mut command, &scratch.join("log"))?;
    let status = run::wait_for("the backup", BACKUP_TIMEOUT, || {
        peak = peak.max(peak_resident_kib(backup.pid()));
        if sampled.elapsed() >= SAMPLE_INTERVAL && sample_segments(cluster, &mut segments).is_ok() {
            sampled = Instant::now();
        }
        backup.ended()
    })?;
    ensure!(status.success(), "the backup failed: {}", backup.output());
    let seconds = start.elapsed().as_secs_f64();
    let sent_mib = (sample_segments(cluster, &mut segments)? - before) as f64 / f64::from(1 << 20);
    Ok(Cost { seconds, sent_mib, peak_kib: peak.context("cannot read the backup's memory use")? })
}

fn peak_resident_kib(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok())
}
