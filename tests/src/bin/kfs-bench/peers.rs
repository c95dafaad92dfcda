//! Compares kfs with sshfs at the same distance, or with an in-memory FUSE filesystem as an upper bound. Each round
//! runs all workloads in a new directory of each filesystem. The result is the median of the per-round ratios.
//!
//! * "Cold" means after remounting and dropping the kernel's caches.
//! * An operation counts as done when it returns. A separate row includes the time to sync.
//! * sshfs serves a local directory. kfs uses one broker, which acknowledges from its page cache, as Kafka does by
//!   default.

pub mod distant;
mod gluster;
mod memory;
pub mod overhead;
mod scripted;
mod sshfs;
mod work;

use super::raw::Raw;
use super::table::Table;
use super::{executable, median};
use anyhow::{Context, Result};
use harness::broker::Broker;
use harness::distance::Distance;
use harness::programs::Programs;
use harness::run::Scratch;
use harness::{Cluster, Mount, tree};
use memory::Memory;
use scripted::Scripted;
use sshfs::Sshfs;
use std::path::{Path, PathBuf};
use std::time::Duration;
pub use work::timed;
use work::{Results, Row, TestData, WORK};

/// What kfs is measured beside.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Peer {
    Sshfs,
    Memory,
    /// Only those of `--also` and `--baseline`.
    None,
}

#[derive(clap::Args)]
pub struct PeersArgs {
    /// Beside what.
    #[arg(long, value_enum, default_value_t = Peer::Sshfs)]
    beside: Peer,
    /// Beside this one too, on loopback: a program that is called with `up`, `mnt` (it prints the mountpoint), `remount` (as one that
    /// knows nothing) and `down`. May be given several times.
    /// With KFS_TEST_OBJECTS=s3, its AWS_* variables lead to the MinIO that kfs uses, which has a bucket `peer`.
    #[arg(long = "also", value_name = "PROGRAM", conflicts_with = "distance_ms")]
    others: Vec<PathBuf>,
    /// Also beside GlusterFS with one brick.
    #[arg(long)]
    gluster: bool,
    /// Also beside the kfs programs in this directory, such as an earlier release. They use the same broker.
    #[arg(long, value_name = "DIR", conflicts_with = "distance_ms")]
    baseline: Option<PathBuf>,
    /// Rounds, each kfs and the others; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = super::at_least(1))]
    rounds: usize,
    /// Small files of 4 KiB.
    #[arg(long, default_value_t = 1000, value_parser = super::at_least(100))]
    files: usize,
    /// Files of the source tree.
    #[arg(long, default_value_t = 1500, value_parser = super::at_least(10))]
    tree: usize,
    /// A tar archive of a real source tree without symbolic links, instead of a tree that is made up.
    #[arg(long, value_name = "FILE", conflicts_with = "tree")]
    archive: Option<PathBuf>,
    /// Size of the large file, in MiB.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 256, value_parser = super::at_least(1))]
    bulk_mib: usize,
    /// Round trip between a mount and what it stands on, in milliseconds; 0 is loopback as it is.
    /// A proxy adds it, which hides socket buffers and slow start; `distant` delays packets.
    #[arg(long = "distance", value_name = "MS", default_value_t = 0)]
    distance_ms: u64,
    /// How fast the way is in each direction, in Mbit/s; 0 has no limit. With a distance.
    #[arg(long = "rate", value_name = "MBIT", default_value_t = 0, requires = "distance_ms")]
    rate_mbit: u32,
}

impl PeersArgs {
    fn distance(&self) -> Option<Distance> {
        let rate = super::link_rate(self.rate_mbit);
        (self.distance_ms > 0).then(|| Distance { round_trip: Duration::from_millis(self.distance_ms), rate })
    }
}

/// A remote directory that can be mounted anew.
pub trait Remote {
    fn dir(&self) -> &Path;
    /// Unmounts and mounts again.
    fn remount(&mut self) -> Result<()>;
}

/// A remote directory whose mounting can be timed apart from its unmounting.
trait Mountable {
    fn mountpoint(&self) -> &Path;
    fn mount(&mut self) -> Result<()>;
    fn unmount(&mut self) -> Result<()>;
}

impl<T: Mountable> Remote for T {
    fn dir(&self) -> &Path {
        self.mountpoint()
    }

    fn remount(&mut self) -> Result<()> {
        self.unmount()?;
        self.mount()
    }
}

struct Kfs {
    dir: PathBuf,
    mount: Option<Mount>,
    cluster: Cluster,
}

impl Kfs {
    /// Runs the programs in `programs` on a local disk, or by default those under test.
    fn start(programs: Option<&Path>, broker: impl FnOnce(&str) -> Result<Broker>) -> Result<Kfs> {
        let cluster = match programs {
            None => Cluster::start_with(&executable()?, broker)?,
            Some(dir) => {
                let mut cluster = Cluster::bare(&executable()?, broker)?;
                cluster.use_programs(Programs::at(std::path::absolute(dir)?));
                cluster.init_and_start()?;
                cluster
            }
        };
        cluster.user_add_with("bench", &["--quota", "100G"])?;
        let mount = cluster.mount("bench")?;
        Ok(Kfs { dir: mount.path().to_owned(), mount: Some(mount), cluster })
    }

    fn remount_with(&mut self, options: &str) -> Result<()> {
        // Drop the old mount first, because dropping it unmounts the directory.
        if let Some(mount) = self.mount.take() {
            mount.unmount()?;
        }
        self.mount = Some(self.cluster.mount_at("bench", options, &self.dir)?);
        Ok(())
    }
}

impl Remote for Kfs {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn remount(&mut self) -> Result<()> {
        self.remount_with("")
    }
}

pub fn measure(args: &PeersArgs) -> Result<()> {
    let scratch = Scratch::new("material");
    eprintln!("making what is worked with");
    let data = TestData::make(&scratch, args)?;
    let mut kfs = Kfs::start(None, |prefix| match args.distance() {
        Some(distance) => Broker::far_kafka(distance),
        None => Broker::own_kafka(prefix),
    })?;
    let mut peers: Vec<(String, Box<dyn Remote>)> = match args.beside {
        Peer::Sshfs => vec![("sshfs".to_owned(), Box::new(Sshfs::start(args.distance())?))],
        Peer::Memory => vec![("memory".to_owned(), Box::new(Memory::start()?))],
        Peer::None => Vec::new(),
    };
    if args.gluster {
        peers.push(("GlusterFS".to_owned(), Box::new(gluster::Gluster::start(args.distance())?)));
    }
    if let Some(programs) = &args.baseline {
        let baseline = Kfs::start(Some(programs), |_| Ok(Broker::at(kfs.cluster.broker.bootstrap())))?;
        peers.push(("baseline".to_owned(), Box::new(baseline)));
    }
    for program in &args.others {
        let peer = Scripted::start(program)?;
        peers.push((peer.name(), Box::new(peer)));
    }
    let mut all = |kfs: &mut Kfs, number: usize| -> Result<(Results, Vec<Results>)> {
        // The broker keeps warming up, so a fixed order would favour a baseline that shares it.
        let first = number.is_multiple_of(2).then(|| round(kfs, &data, number)).transpose()?;
        let theirs = peers.iter_mut().map(|(name, peer)| round(&mut **peer, &data, number).context(name.clone()));
        let theirs = theirs.collect::<Result<_>>()?;
        Ok((first.map_or_else(|| round(kfs, &data, number), Ok)?, theirs))
    };

    // An unmeasured round warms up the JIT compiler and the caches.
    all(&mut kfs, 0)?;
    let raw = Raw::start(&kfs.cluster.broker.bootstrap())?;
    let (mut rounds, mut acknowledged) = (Vec::new(), Vec::new());
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        rounds.push(all(&mut kfs, number)?);
        acknowledged.push(raw.acknowledged(work::LATENCY_SAMPLES, work::SMALL_BYTES)?);
    }

    print_table(&WORK, &Vec::from_iter(peers.iter().map(|(name, _)| name.clone())), &rounds);
    println!("Kafka alone acknowledges 4 KiB from near by in {:.2} ms", median(acknowledged));
    Ok(())
}

/// Each round has the figures of kfs and of every peer.
fn print_table(rows: &[Row], peers: &[String], rounds: &[(Results, Vec<Results>)]) {
    let mut table = Table::default();
    for (ours, theirs) in rounds {
        for (index, row) in rows.iter().enumerate() {
            let line = table.record(row.what, ours[index]);
            for (peer, theirs) in peers.iter().zip(theirs) {
                line.compare(peer, theirs[index], row.better_by(ours[index], theirs[index]));
            }
        }
    }
    println!("{table}");
}

fn round(remote: &mut dyn Remote, data: &TestData, number: usize) -> Result<Results> {
    let name = format!("round{number}");
    std::fs::create_dir(remote.dir().join(&name))?;
    let results = work::all(remote, &name, data)?;
    std::fs::remove_dir_all(remote.dir().join(&name)).context("what a round leaves cannot be removed")?;
    Ok(results)
}

/// Builds a source tree, and returns it as a directory, a tar archive and a git repository.
fn source_tree(dir: &Path, args: &PeersArgs) -> Result<(PathBuf, PathBuf, PathBuf)> {
    let (plain, archive, repository) = (dir.join("tree"), dir.join("tree.tar"), dir.join("tree.git"));
    match &args.archive {
        Some(given) => {
            let given = std::path::absolute(given)?;
            harness::command::sh(dir, r#"mkdir "$1" && tar -xf "$2" -C "$1""#, &[&plain, &given])?;
        }
        None => tree::make(&plain, args.tree, 7)?,
    }
    let script = r#"
        # tar cannot unpack symbolic links on sshfs (which sets their targets' times), and cp cannot read them there.
        find "$1" -type l -delete
        tar -cf "$2" -C "$1" .
        export GIT_AUTHOR_NAME=b GIT_AUTHOR_EMAIL=b@localhost GIT_COMMITTER_NAME=b GIT_COMMITTER_EMAIL=b@localhost
        git init -q "$3.work"
        cp -r "$1/." "$3.work"
        git -C "$3.work" add -A -f .
        git -C "$3.work" commit -qm 1
        git clone -q --bare "$3.work" "$3"
        git -C "$3" repack -adq
        rm -rf "$3.work"
    "#;
    harness::command::sh(dir, script, &[&plain, &archive, &repository])?;
    Ok((plain, archive, repository))
}
