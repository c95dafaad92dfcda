//! Measures what versions cost: snapshots, restores, past mounts and history growth.

use crate::{at_least, executable, through};
use anyhow::{Context, Result};
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::quantile::median;
use harness::{Cluster, Mount, sh};
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, REQUEST_PARTITIONS, Topic};
use std::fs;
use std::time::Instant;

#[derive(clap::Args)]
pub struct VersionsArgs {
    /// Files in the larger tree for snapshots.
    #[arg(long, default_value_t = 100_000, value_parser = at_least(2000))]
    files: usize,
    /// Size of the file that is restored and read, in MiB.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 1024, value_parser = at_least(1))]
    bulk_mib: usize,
    /// Rounds of snapshots; medians are printed.
    #[arg(long, default_value_t = 5, value_parser = at_least(1))]
    rounds: usize,
}

pub fn measure(args: &VersionsArgs) -> Result<()> {
    // SAFETY: no other thread has been started.
    unsafe { std::env::set_var("KFS_TEST_BROKER", "kafka") };
    let cluster = Cluster::start_with(&executable()?, Broker::shared)?;
    snapshots(&cluster, args)?;
    growth(&cluster)?;
    restore_and_read(&cluster, args.bulk_mib)
}

fn snapshots(cluster: &Cluster, args: &VersionsArgs) -> Result<()> {
    let mount = new_user(cluster, "snapshots")?;
    for thousands in [0..1, 1..args.files / 1000] {
        let files = thousands.end * 1000;
        for dir in thousands.map(|number| mount.join(number.to_string())) {
            fs::create_dir(&dir)?;
            (0..1000).try_for_each(|file| fs::write(dir.join(file.to_string()), ""))?;
        }
        sh(mount.path(), "sync .", &[])?;
        let create = |round| {
            fs::write(mount.join("changed"), "x")?;
            seconds(|| kfs(cluster, &mount, &["snapshot", "create", &format!("s{files}-{round}")]))
        };
        let times = (0..args.rounds).map(create).collect::<Result<Vec<f64>>>()?;
        println!("kfs snapshot create, {files} files: {:.3} s (goal: the same)", median(times));
    }
    mount.unmount()
}

fn growth(cluster: &Cluster) -> Result<()> {
    const BUILD: &str = r#"for n in {1..40}; do echo "int table$n[8192] = {$n};" > $n.c; done
        for pass in 1 2; do TMPDIR=. cc -g -c *.c; ar rc all.a *.o; done; echo 'two builds of 40 C files'"#;
    const DATABASE: &str = r#"sqlite3 db 'create table t(v); insert into t select randomblob(400) from generate_series(1, 20000)'
        SECONDS=0; commits=0
        while ((SECONDS < 10)); do
            for n in {1..50}; do echo "update t set v = randomblob(400) where rowid = $((RANDOM % 20000 + 1));"; done | sqlite3 db
            commits=$((commits + 50))
        done; echo "$commits SQLite commits in 10 s""#;
    for (user, script) in [("build", BUILD), ("database", DATABASE)] {
        let mount = new_user(cluster, user)?;
        let what = sh(mount.path(), script, &[])?;
        let live = sh(mount.path(), "du -sk . | cut -f1", &[])?;
        // Removed files enter history when the mount releases them.
        mount.unmount()?;
        let usage: serde_json::Value =
            serde_json::from_slice(&cluster.kfs(user, &["history", "--json"]).finish()?.stdout)?;
        let history = usage["bytes"].as_u64().context("no bytes in the usage")? >> 10;
        println!("{}: {history} KiB of history for {} KiB of files", what.trim(), live.trim());
    }
    Ok(())
}

fn restore_and_read(cluster: &Cluster, mib: usize) -> Result<()> {
    let mount = new_user(cluster, "bulk")?;
    through::write_file(&mount.join("file"), mib, 1)?;
    kfs(cluster, &mount, &["snapshot", "create", "before"])?;
    fs::write(mount.join("file"), "overwritten")?;
    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix()))?;
    let transfers = || -> Result<u64> {
        (0..REQUEST_PARTITIONS).map(|at| Ok(log.bounds(Topic::Chunks, at)?.1 + log.bounds(Topic::Reads, at)?.1)).sum()
    };
    let before = transfers()?;
    let took = seconds(|| kfs(cluster, &mount, &["restore", "file", "--at", "before"]))?;
    println!("kfs restore, {mib} MiB: {took:.2} s, {} chunk uploads and downloads (goal: 0)", transfers()? - before);
    mount.unmount()?;

    // The past mount goes first, so warm server caches favour the live one.
    let read = |options| -> Result<f64> {
        let mount = cluster.mount_with("bulk", options)?;
        let took = seconds(|| through::read_file(&mount.join("file"), mib, 1))?;
        mount.unmount().map(|()| mib as f64 / took)
    };
    let (past, live) = (read("at=before")?, read("")?);
    println!("cold read: {live:.0} MiB/s live, {past:.0} MiB/s past, {:.2}x (goal: >= 0.7x)", past / live);
    Ok(())
}

pub fn new_user(cluster: &Cluster, user: &str) -> Result<Mount> {
    cluster.user_add(user)?;
    cluster.mount(user)
}

pub fn kfs(cluster: &Cluster, mount: &Mount, args: &[&str]) -> Result<()> {
    harness::command::run(cluster.command("kfs").args(args).current_dir(mount.path()), READY_BOUND)?.done().map(drop)
}

pub fn seconds<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let start = Instant::now();
    work().map(|_| start.elapsed().as_secs_f64())
}
