//! Measures the time and peak memory of `kfs-server backup` as one cluster grows.

use crate::{at_least, executable, through};
use anyhow::{Context, Result, ensure};
use harness::broker::Broker;
use harness::{Cluster, Process, Scratch, run};
use std::time::{Duration, Instant};

const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);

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
    println!("{:>12} {:>9} {:>8} {:>17}   goal: flat memory", "content, MiB", "seconds", "MiB/s", "peak memory, MiB");
    let mut written = 0;
    for &mib in &args.sizes {
        let mount = cluster.mount("bench")?;
        through::write_file(&mount.join(format!("from-{written}")), mib - written, mib as u64)?;
        mount.unmount()?;
        written = mib;
        let (seconds, peak_kib) = back_up(&cluster)?;
        println!("{mib:>12} {seconds:>9.1} {:>8.0} {:>17}", mib as f64 / seconds, peak_kib / 1024);
    }
    Ok(())
}

fn back_up(cluster: &Cluster) -> Result<(f64, u64)> {
    let scratch = Scratch::new("backup");
    let mut command = cluster.server_command(&["backup"]).arg(scratch.join("backup")).command;
    let (start, mut peak) = (Instant::now(), None);
    let mut backup = Process::start("backup", &mut command, &scratch.join("log"))?;
    let status = run::wait_for("the backup", BACKUP_TIMEOUT, || {
        peak = peak.max(peak_resident_kib(backup.pid()));
        backup.ended()
    })?;
    ensure!(status.success(), "the backup failed: {}", backup.output());
    Ok((start.elapsed().as_secs_f64(), peak.context("cannot read the backup's memory use")?))
}

fn peak_resident_kib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok())
}
