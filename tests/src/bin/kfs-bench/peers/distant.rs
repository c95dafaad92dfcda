//! Everyday tasks on kfs, sshfs and GlusterFS behind the same delay.
//!
//! Every task starts on a new mount. kfs runs alone; the peers mostly wait, so they run side by side.

use super::gluster::Gluster;
use super::sshfs::Sshfs;
use super::{Mountable, timed};
use crate::device::Device;
use crate::table::Table;
use crate::{at_least, executable};
use anyhow::{Context, Result};
use harness::broker::Broker;
use harness::distance::Distance;
use harness::quantile::median;
use harness::tree::Random;
use harness::{Cluster, Mount, Scratch, sh};
use std::fs;
use std::path::{Path, PathBuf};

const DEEP_DIR: &str = "1/2/3/4/5/6/7/8";

/// Names and scripts. `$1` is the local data, and `$2` is [`DEEP_DIR`].
const TASKS: [(&str, &str); 10] = [
    ("copy in a source tree and sync it", r#"cp -r "$1/source" .; sync source"#),
    ("tar of the source tree", "tar c source | wc -c"),
    ("rsync with nothing to copy", r#"rsync -r --size-only "$1/source" ."#),
    ("rm -r of the source tree", "rm -r source; sync ."),
    ("read a file eight levels deep", r#"cat "$2/file""#),
    ("read the first 64 KiB of 40 photos", "head -c 64K photos/* >/dev/null"),
    ("read 40 photos, 59 MiB", "cat photos/* >/dev/null"),
    (
        "20 SQLite transactions",
        r#"sqlite3 "$$.db" "create table log(n); $(printf 'insert into log values(%s);' {2..20})""#,
    ),
    ("write 32 MiB and fsync", r#"cp "$1/video" .; sync video"#),
    ("read 32 MiB", "cat video >/dev/null"),
];

#[derive(clap::Args)]
pub struct DistantArgs {
    /// The round trip, in milliseconds.
    #[arg(long = "distance", value_name = "MS", default_value_t = 50)]
    distance_ms: u64,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
    /// Files of the source tree.
    #[arg(long, default_value_t = 100, value_parser = at_least(1))]
    files: usize,
    /// Measure only kfs.
    #[arg(long)]
    alone: bool,
}

struct Kfs {
    mount: Mount,
    device: Device,
    cluster: Cluster,
}

pub fn measure(args: &DistantArgs) -> Result<()> {
    let (data, distance) = (make_data(args.files)?, Distance::of_ms(args.distance_ms));
    let mut peers: Vec<(&str, Box<dyn Mountable + Send>)> = Vec::new();
    if !args.alone {
        let mut sshfs = Sshfs::start(Some(distance))?;
        sshfs.enable_caches();
        peers = vec![("sshfs", Box::new(sshfs)), ("GlusterFS", Box::new(Gluster::start(Some(distance))?))];
    }
    let (mut kfs, mut table) = (Kfs::start(distance)?, Table::default());
    eprintln!("warming up");
    round(&mut kfs, data.path())?;
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        let (ours, data) = (round(&mut kfs, data.path())?, data.path());
        let theirs = std::thread::scope(|scope| {
            let rounds =
                peers.iter_mut().map(|(name, peer)| scope.spawn(move || round(&mut **peer, data).context(*name)));
            Vec::from_iter(rounds)
                .into_iter()
                .map(|round| round.join().expect("a round does not panic"))
                .collect::<Result<Vec<_>>>()
        })?;
        for (index, name) in TASKS.iter().map(|(name, _)| *name).chain(["mount"]).enumerate() {
            let line = table.record(&format!("{name}, s"), ours[index]);
            for ((peer, _), theirs) in peers.iter().zip(&theirs) {
                line.compare(peer, theirs[index], theirs[index] / ours[index]);
            }
        }
        kfs.record_commands(&mut table)?;
    }
    println!("{table}");
    Ok(())
}

fn make_data(files: usize) -> Result<Scratch> {
    let (data, mut random) = (Scratch::new("distant"), Random::new(1));
    let source = (0..files).map(|number| (format!("source/{}/{number}.c", number / 10), 8 << 10));
    let photos = (0..40).map(|number| (format!("stored/photos/IMG_{number:04}.jpg"), 1500 << 10));
    let others = [(format!("stored/{DEEP_DIR}/file"), 100), ("video".to_owned(), 32 << 20)];
    for (path, bytes) in source.chain(photos).chain(others) {
        let path: PathBuf = data.join(path);
        path.parent().map(fs::create_dir_all).transpose()?;
        fs::write(path, random.bytes(bytes))?;
    }
    Ok(data)
}

/// Seconds for each task, and then the median for mounting.
fn round(remote: &mut dyn Mountable, data: &Path) -> Result<Vec<f64>> {
    sh(remote.mountpoint(), r#"test -d photos || cp -r "$1"/stored/* .; rm -f video *.db"#, &[data])?;
    let (mut seconds, mut mounts) = (Vec::new(), Vec::new());
    for (_, script) in TASKS {
        remote.unmount()?;
        mounts.push(timed(|| remote.mount())?);
        seconds.push(timed(|| sh(remote.mountpoint(), script, &[data, DEEP_DIR.as_ref()]).map(drop))?);
    }
    seconds.push(median(mounts));
    Ok(seconds)
}

impl Kfs {
    fn start(distance: Distance) -> Result<Kfs> {
        let cluster = Cluster::start_with(&executable()?, |_| Broker::far_kafka(distance))?;
        let device = Device::of_new_user(&cluster, "bench")?;
        Ok(Kfs { mount: device.mount(&cluster, &cluster.broker.bootstrap_of_mounts(), &[])?, device, cluster })
    }

    fn record_commands(&self, table: &mut Table) -> Result<()> {
        let ls = self.device.kfs(&self.cluster, &["ls", "--brokers", &self.cluster.broker.bootstrap_of_mounts(), "/"]);
        let versions = self.cluster.shell(r#"kfs versions "$1""#).arg(self.mount.join("video"));
        for (name, command) in [("`kfs ls`, s", ls), ("`kfs versions` in a mount, s", versions)] {
            table.record(name, timed(|| command.finish().map(drop))?);
        }
        Ok(())
    }
}

impl Mountable for Kfs {
    fn mountpoint(&self) -> &Path {
        self.mount.path()
    }

    fn mount(&mut self) -> Result<()> {
        self.mount = self.device.mount(&self.cluster, &self.cluster.broker.bootstrap_of_mounts(), &[])?;
        Ok(())
    }

    fn unmount(&mut self) -> Result<()> {
        self.mount.unmount()
    }
}
