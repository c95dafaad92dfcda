//! Everyday tasks on kfs, sshfs and GlusterFS behind equal links.
//!
//! Every task starts on a new mount. The peers mostly wait, so all their rounds run side by side, each with its own
//! server and link. kfs runs alone, unless a rate limit makes it wait too.

use super::gluster::Gluster;
use super::sshfs::Sshfs;
use super::{Mountable, timed};
use crate::device::Device;
use crate::table::Table;
use crate::{at_least, executable, link_rate};
use anyhow::{Context, Result};
use harness::broker::Broker;
use harness::distance::{DelayProxy, Distance, Faults};
use harness::kafka::Kafka;
use harness::quantile::median;
use harness::tree::Random;
use harness::{Cluster, Mount, Scratch, sh};
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

const DEEP_DIR: &str = "1/2/3/4/5/6/7/8";
/// The delay between the starts of a peer's rounds, so that their large transfers do not compete for the CPU.
const STAGGER: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub struct DistantArgs {
    /// The round trip, in milliseconds.
    #[arg(long = "distance", value_name = "MS", default_value_t = 50)]
    distance_ms: u64,
    /// The link's rate in each direction, in Mbit/s; 0 has no limit.
    #[arg(long = "rate", value_name = "MBIT", default_value_t = 0)]
    rate_mbit: u32,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
    /// Files of the source tree.
    #[arg(long, default_value_t = 100, value_parser = at_least(1))]
    files: usize,
    /// The number of photos.
    #[arg(long, default_value_t = 40, value_parser = at_least(1))]
    photos: usize,
    /// Size of each photo, in KiB.
    #[arg(long = "photo-size", value_name = "KIB", default_value_t = 1500, value_parser = at_least(64))]
    photo_kib: usize,
    /// Size of the large file, in MiB.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 32, value_parser = at_least(1))]
    bulk_mib: usize,
    /// Measure only kfs.
    #[arg(long)]
    alone: bool,
    /// Leave out GlusterFS.
    #[arg(long)]
    no_gluster: bool,
}

struct Kfs {
    mount: Mount,
    device: Device,
    cluster: Cluster,
    kafka: Kafka,
}

/// The name and the seconds of each task in one round.
type Timings = Vec<(String, f64)>;
type StartPeer = fn(Distance) -> Result<Box<dyn Mountable>>;

pub fn measure(args: &DistantArgs) -> Result<()> {
    let (scratch, distance, rate) = (make_data(args)?, Distance::of_ms(args.distance_ms), link_rate(args.rate_mbit));
    let (data, mut kfs) = (scratch.path(), Kfs::start(distance)?);
    eprintln!("warming up");
    round(&mut kfs, args, data, None)?;
    let mut kfs_rounds = || -> Result<Vec<Timings>> {
        let kfs_round = |number| {
            eprintln!("round {number} of {}", args.rounds);
            Ok([round(&mut kfs, args, data, rate)?, kfs.time_commands()?].concat())
        };
        (1..=args.rounds).map(kfs_round).collect()
    };
    let ours = rate.is_none().then(&mut kfs_rounds).transpose()?;
    thread::scope(|scope| {
        let start_round = |number: usize, (name, start): (&'static str, StartPeer)| {
            scope.spawn(move || {
                thread::sleep(STAGGER * number as u32);
                anyhow::Ok((name, round(&mut *start(distance)?, args, data, rate).context(name)?))
            })
        };
        let start_rounds = |number| Vec::from_iter(peers(args).map(|peer| start_round(number, peer)));
        let (theirs, mut table) = (Vec::from_iter((0..args.rounds).map(start_rounds)), Table::default());
        for (ours, theirs) in ours.map_or_else(kfs_rounds, Ok)?.iter().zip(theirs) {
            let theirs = theirs.into_iter().map(|round| round.join().expect("a round does not panic"));
            record(&mut table, ours, &theirs.collect::<Result<Vec<_>>>()?);
        }
        println!("{table}");
        Ok(())
    })
}

fn peers(args: &DistantArgs) -> impl Iterator<Item = (&'static str, StartPeer)> {
    let sshfs: StartPeer = |distance| {
        let mut sshfs = Sshfs::start(Some(distance))?;
        sshfs.enable_caches();
        Ok(Box::new(sshfs))
    };
    let gluster: StartPeer = |distance| Ok(Box::new(Gluster::start(Some(distance))?));
    [("sshfs", sshfs)].into_iter().chain((!args.no_gluster).then_some(("GlusterFS", gluster))).filter(|_| !args.alone)
}

fn record(table: &mut Table, ours: &Timings, peers: &[(&str, Timings)]) {
    for (index, (task, seconds)) in ours.iter().enumerate() {
        let line = table.record(&format!("{task}, s"), *seconds);
        for (peer, timings) in peers {
            if let Some((_, theirs)) = timings.get(index) {
                line.compare(peer, *theirs, theirs / seconds);
            }
        }
    }
}

/// Names and scripts. `$1` is the local data, and `$2` is [`DEEP_DIR`].
fn tasks(DistantArgs { photos, photo_kib, bulk_mib, .. }: &DistantArgs) -> [(String, &'static str); 11] {
    [
        ("copy in a source tree and sync it".into(), r#"cp -r "$1/source" .; sync source"#),
        ("tar of the source tree".into(), "tar c source | wc -c"),
        ("rsync with nothing to copy".into(), r#"rsync -r --size-only "$1/source" ."#),
        ("rm -r of the source tree".into(), "rm -r source; sync ."),
        ("read a file eight levels deep".into(), r#"cat "$2/file""#),
        (format!("read the first 100 bytes of {photos} photos"), "head -c 100 photos/* >/dev/null"),
        (format!("read the first 64 KiB of {photos} photos"), "head -c 64K photos/* >/dev/null"),
        (format!("read {photos} photos, {} MiB", (photos * photo_kib).div_ceil(1024)), "cat photos/* >/dev/null"),
        (
            "20 SQLite transactions".into(),
            r#"sqlite3 "$$.db" "create table log(n); $(printf 'insert into log values(%s);' {2..20})""#,
        ),
        (format!("write {bulk_mib} MiB and fsync"), r#"cp "$1/video" .; sync video"#),
        (format!("read {bulk_mib} MiB"), "cat video >/dev/null"),
    ]
}

fn make_data(args: &DistantArgs) -> Result<Scratch> {
    let (data, mut random) = (Scratch::new("distant"), Random::new(1));
    let source = (0..args.files).map(|number| (format!("source/{}/{number}.c", number / 10), 8 << 10));
    let photos = (0..args.photos).map(|number| (format!("stored/photos/IMG_{number:04}.jpg"), args.photo_kib << 10));
    let others = [(format!("stored/{DEEP_DIR}/file"), 100), ("video".to_owned(), args.bulk_mib << 20)];
    for (path, bytes) in source.chain(photos).chain(others) {
        let path: PathBuf = data.join(path);
        path.parent().map(fs::create_dir_all).transpose()?;
        fs::write(path, random.bytes(bytes))?;
    }
    Ok(data)
}

/// Times each task, and then mounting. The `rate`, in bytes a second, applies once the data is stored.
fn round(remote: &mut dyn Mountable, args: &DistantArgs, data: &Path, rate: Option<f64>) -> Result<Timings> {
    sh(remote.mountpoint(), r#"test -d photos || cp -r "$1"/stored/* .; rm -f video *.db"#, &[data])?;
    let (mut timings, mut mounts) = (Vec::new(), Vec::new());
    for (name, script) in tasks(args) {
        remote.unmount()?;
        remote.link().context("the mount has no proxy")?.set_faults(Faults { rate, ..Faults::default() });
        mounts.push(timed(|| remote.mount())?);
        timings.push((name, timed(|| sh(remote.mountpoint(), script, &[data, DEEP_DIR.as_ref()]).map(drop))?));
    }
    timings.push(("mount".to_owned(), median(mounts)));
    Ok(timings)
}

impl Kfs {
    fn start(distance: Distance) -> Result<Kfs> {
        let kafka = Kafka::start_far(distance)?;
        let cluster = Cluster::start_with(&executable()?, |_| Ok(Broker::at(kafka.bootstrap())))?;
        let device = Device::of_new_user(&cluster, "bench")?;
        Ok(Kfs { mount: device.mount(&cluster, &kafka.far_bootstrap(), &[])?, device, cluster, kafka })
    }

    fn time_commands(&self) -> Result<Timings> {
        let ls = self.device.kfs(&self.cluster, &["ls", "--brokers", &self.kafka.far_bootstrap(), "/"]);
        let versions = self.cluster.shell(r#"kfs versions "$1""#).arg(self.mount.join("video"));
        [("`kfs ls`", ls), ("`kfs versions` in a mount", versions)]
            .into_iter()
            .map(|(name, command)| Ok((name.to_owned(), timed(|| command.finish().map(drop))?)))
            .collect()
    }
}

impl Mountable for Kfs {
    fn mountpoint(&self) -> &Path {
        self.mount.path()
    }

    fn link(&self) -> Option<&DelayProxy> {
        Some(self.kafka.link(0))
    }

    fn mount(&mut self) -> Result<()> {
        self.mount = self.device.mount(&self.cluster, &self.kafka.far_bootstrap(), &[])?;
        Ok(())
    }

    fn unmount(&mut self) -> Result<()> {
        self.mount.unmount()
    }
}
