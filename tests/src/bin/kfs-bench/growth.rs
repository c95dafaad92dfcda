//! Measures whether an operation's cost stays constant as a tree grows.
//!
//! One cluster is nearly empty and another is filled through the log. Each round runs the same work in a new directory
//! of each, and in the full cluster's largest directory. The cluster not being measured is idle.

use super::through::resident_mib;
use super::{WARM_UP, at_least, executable, median};
use anyhow::{Context, Result, bail};
use harness::Cluster;
use harness::broker::Broker;
use harness::tree::Random;
use kfs_client::{CallError, Client};
use proto::message::{FileKind, NewInode, Op, Outcome, Owner, Upload, View};
use proto::{Ino, Name};
use std::path::Path;
use std::time::Instant;
use tokio::task::JoinSet;

#[derive(clap::Args)]
pub struct GrowthArgs {
    /// Files of the large tree, in directories of 1,000.
    #[arg(long, default_value_t = 10_000_000, value_parser = at_least(1000))]
    tree: usize,
    /// Names in the large directory.
    #[arg(long, default_value_t = 1_000_000, value_parser = at_least(1000))]
    names: usize,
    /// Files that each round makes, reads and removes.
    #[arg(long, default_value_t = 2000, value_parser = at_least(100))]
    files: usize,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
}

const USER: &str = "bench";
const LARGE: &str = "large";
const FILES_PER_DIR: usize = 1000;
/// Requests in flight while the tree is filled.
const IN_FLIGHT: usize = 256;
/// The number of inodes sampled evenly from the tree.
const SAMPLES: usize = 20_000;

pub fn measure(args: &GrowthArgs) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut empty = start()?;
    let mut full = start()?;
    let few = runtime.block_on(fill(&empty, SAMPLES, "few"))?;
    let many = runtime.block_on(async {
        let many = fill(&full, args.tree, "many").await?;
        large_directory(&full, args.names).await?;
        anyhow::Ok(many)
    })?;

    let rows: Vec<&str> = WORK.iter().chain(&REQUEST_ROWS).copied().collect();
    // Warm up the empty cluster's broker. Filling has already warmed the other.
    let warm = Instant::now();
    while warm.elapsed() < WARM_UP {
        in_directory(&empty, "warm", args.files)?;
        runtime.block_on(time_requests(&empty, &few))?;
    }
    let mut rounds = Vec::new();
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        let fresh = format!("fresh{number}");
        let mut in_empty = in_directory(&empty, &fresh, args.files)?;
        in_empty.extend(runtime.block_on(time_requests(&empty, &few))?);
        let mut in_full = in_directory(&full, &fresh, args.files)?;
        in_full.extend(runtime.block_on(time_requests(&full, &many))?);
        let in_large = in_directory(&full, LARGE, args.files)?;
        rounds.push((in_empty, in_full, in_large));
    }

    println!("{:<28} {:>10} {:>10} {:>8} {:>10} {:>8}   goal", "medians, ms", "empty", "full", "", "large", "");
    for (index, row) in rows.iter().enumerate() {
        let of = |pick: &dyn Fn(&Round) -> f64| median(rounds.iter().map(pick));
        let (small, large) = (of(&|round| round.0[index]), of(&|round| round.1[index]));
        print!("{row:<28} {small:>10.3} {large:>10.3} {:>7.2}x", of(&|round| round.1[index] / round.0[index]));
        if index < WORK.len() {
            print!(" {:>10.3} {:>7.2}x", of(&|round| round.2[index]), of(&|round| round.2[index] / round.0[index]));
        } else {
            print!(" {:>10} {:>8}", "", "");
        }
        println!("   {}", if *row == MEMORY { "bounded" } else { "<= 1.3x" });
    }
    let (small, large) = (resident_mib(empty.server().pid())?, resident_mib(full.server().pid())?);
    println!("the server's memory, MiB: {small:.0} with next to nothing, {large:.0} full");
    Ok(())
}

type Round = (Vec<f64>, Vec<f64>, Vec<f64>);

fn start() -> Result<Cluster> {
    let cluster = Cluster::start_with(&executable()?, Broker::own_kafka)?;
    cluster.user_add(USER)?;
    Ok(cluster)
}

pub async fn create(client: &Client, dir: Ino, name: &str, kind: FileKind) -> Result<Ino> {
    let new = NewInode {
        kind,
        mode: 0o755,
        umask: 0,
        uid: Owner::Namespace,
        gid: Owner::Namespace,
        rdev: 0,
        target: None,
        ino: None,
        reserved: false,
    };
    let op = Op::Upload(Upload::Create { dir, name: Name::new(name.as_bytes())?, new });
    match client.requests().call(op, &client.patience()).await?.outcome {
        Outcome::Entry(attr) => Ok(attr.ino),
        other => bail!("{name} was to be made: {other:?}"),
    }
}

/// Creates files below `top` in directories of 1,000. Returns an even sample as (directory, name, inode).
async fn fill(cluster: &Cluster, files: usize, top: &str) -> Result<Vec<(Ino, Name, Ino)>> {
    let started = Instant::now();
    let client = cluster.client(USER).await?;
    let top = create(&client, client.root(), top, FileKind::Dir).await?;
    let mut tasks = JoinSet::new();
    let every = (files / SAMPLES).max(1);
    for worker in 0..IN_FLIGHT {
        let client = client.clone();
        tasks.spawn(async move {
            let mut some = Vec::new();
            for number in (worker..files.div_ceil(FILES_PER_DIR)).step_by(IN_FLIGHT) {
                let dir = create(&client, top, &format!("dir{number}"), FileKind::Dir).await?;
                for file in number * FILES_PER_DIR..((number + 1) * FILES_PER_DIR).min(files) {
                    let name = format!("file{file}");
                    let ino = create(&client, dir, &name, FileKind::File).await?;
                    if file % every == 0 {
                        some.push((dir, Name::new(name.as_bytes())?, ino));
                    }
                }
            }
            anyhow::Ok(some)
        });
    }
    let mut some = Vec::new();
    while let Some(done) = tasks.join_next().await {
        some.extend(done??);
    }
    client.close().await;
    eprintln!("{files} files made in {:.0} s", started.elapsed().as_secs_f64());
    Ok(some)
}

async fn large_directory(cluster: &Cluster, names: usize) -> Result<()> {
    let started = Instant::now();
    let client = cluster.client(USER).await?;
    let dir = create(&client, client.root(), LARGE, FileKind::Dir).await?;
    let mut tasks = JoinSet::new();
    for worker in 0..IN_FLIGHT {
        let client = client.clone();
        tasks.spawn(async move {
            for name in (worker..names).step_by(IN_FLIGHT) {
                create(&client, dir, &format!("name{name}"), FileKind::File).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    client.close().await;
    eprintln!("{names} names made in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// The rows that [`in_directory`] measures: first with sequential names, then with random ones.
const WORK: [&str; 10] = [
    "create with 4 KiB",
    "lookup and attributes, cold",
    "read 4 KiB, cold",
    "unlink",
    MEMORY,
    "create, random names",
    "lookup, random names",
    "read, random names",
    "unlink, random names",
    MEMORY,
];
const MEMORY: &str = "MiB of the largest mount";

/// Measures each row of [`WORK`]: milliseconds per file, or the mount's memory.
fn in_directory(cluster: &Cluster, dir: &str, files: usize) -> Result<Vec<f64>> {
    let counted = with_names(cluster, dir, files, |number| format!("{dir}/probe{number}"))?;
    let random = |number: usize| format!("{dir}/{}", &blake3::hash(&number.to_le_bytes()).to_hex()[..16]);
    Ok([counted, with_names(cluster, dir, files, random)?].concat())
}

fn with_names(cluster: &Cluster, dir: &str, files: usize, name: impl Fn(usize) -> String) -> Result<Vec<f64>> {
    let content = Random::new(files as u64).bytes(4096);
    let mut peak_mib = 0.0;
    let mut each = |work: &dyn Fn(&Path) -> std::io::Result<()>| -> Result<f64> {
        // A new mount has empty caches.
        let mount = cluster.mount(USER)?;
        if !mount.join(dir).try_exists()? {
            std::fs::create_dir(mount.join(dir))?;
        }
        let started = Instant::now();
        for number in 0..files {
            work(&mount.join(name(number))).with_context(|| name(number))?;
        }
        let took = started.elapsed().as_secs_f64() * 1000.0 / files as f64;
        peak_mib = resident_mib(mount.pid())?.max(peak_mib);
        mount.unmount()?;
        Ok(took)
    };
    Ok(vec![
        each(&|path| std::fs::write(path, &content))?,
        each(&|path| std::fs::symlink_metadata(path).map(drop))?,
        each(&|path| std::fs::read(path).map(drop))?,
        each(&|path| std::fs::remove_file(path))?,
        peak_mib,
    ])
}

/// The rows that [`time_requests`] measures.
const REQUEST_ROWS: [&str; 3] = ["one getattr anywhere", "one lookup anywhere", "one getattr of 64 at once"];

/// Milliseconds per request for random inodes. It uses the client library, so only the server caches.
async fn time_requests(cluster: &Cluster, all: &[(Ino, Name, Ino)]) -> Result<Vec<f64>> {
    const SEQUENTIAL_REQUESTS: usize = 3000;
    const CONCURRENCY: usize = 64;
    let client = cluster.client(USER).await?;
    let mut random = Random::new(all.len() as u64);
    let mut any = || all[random.below(all.len() as u64) as usize].clone();
    let view = async |client: &Client, view: View| client.requests().call(view, &client.patience()).await;
    let mut found = Vec::new();
    for lookup in [false, true] {
        let mut times = Vec::new();
        for _ in 0..SEQUENTIAL_REQUESTS {
            let (dir, name, ino) = any();
            let started = Instant::now();
            view(&client, if lookup { View::Lookup { dir, name } } else { View::Getattr { ino } }).await?;
            times.push(started.elapsed().as_secs_f64() * 1000.0);
        }
        found.push(median(times));
    }
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..CONCURRENCY {
        let (client, inodes) = (client.clone(), (0..500).map(|_| any().2).collect::<Vec<_>>());
        tasks.spawn(async move {
            for ino in inodes {
                client.requests().call(View::Getattr { ino }, &client.patience()).await?;
            }
            Ok::<_, CallError>(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    found.push(started.elapsed().as_secs_f64() * 1000.0 / (CONCURRENCY * 500) as f64);
    client.close().await;
    Ok(found)
}
