//! Measures the time and peak memory of the commands that walk a tree.

use crate::device::Device;
use crate::peers::timed;
use crate::table::number;
use crate::{at_least, executable};
use anyhow::{Context, Result};
use harness::broker::Broker;
use harness::distance::Distance;
use harness::tree::Random;
use harness::{Cluster, Scratch, command, sh};
use std::fs;
use std::time::Duration;

const FILE_BYTES: usize = 1000;
const COMMAND_BOUND: Duration = Duration::from_secs(3600);
const COMMANDS: [&str; 14] = [
    "put -r tree /tree",
    "get -r /tree copy",
    "du /tree",
    "snapshot create first",
    "put tree/0/0/0 /tree/0/0/1",
    "diff /tree --at first",
    "restore /tree --at first --dry-run",
    "restore /tree --at first",
    "snapshot delete first",
    "rm -r /tree",
    "undelete /tree",
    "share /tree member",
    "sync tree --once --init /synced",
    "sync tree --once",
];

#[derive(clap::Args)]
pub struct TreesArgs {
    /// Files of 1 kB, ten per directory.
    #[arg(long, default_value_t = 100_000, value_parser = at_least(2))]
    files: usize,
    /// The round trip, in milliseconds.
    #[arg(long = "distance", value_name = "MS", default_value_t = 50)]
    distance_ms: u64,
}

pub fn measure(args: &TreesArgs) -> Result<()> {
    let (local, mut random) = (Scratch::new("trees"), Random::new(1));
    sh(local.path(), "test -x /usr/bin/time", &[]).context("install GNU time")?;
    for file in 0..args.files {
        let dir = local.join(format!("tree/{}/{}", file / 1000, file / 10));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(file.to_string()), random.bytes(FILE_BYTES))?;
    }
    fs::write(local.join("tree/.kfsignore"), "*.o\n")?;
    let cluster = Cluster::start_with(&executable()?, |_| Broker::far_kafka(Distance::of_ms(args.distance_ms)))?;
    let (device, brokers) = (Device::of_new_user(&cluster, "bench")?, cluster.broker.bootstrap_of_mounts());
    cluster.user_add("member")?;
    println!("| Command | Seconds | Peak memory, MiB |\n|---|---|---|");
    for line in COMMANDS {
        let kfs = device.kfs(&cluster, &Vec::from_iter(line.split(' ').chain(["--brokers", &brokers]))).command;
        let mut measured = cluster.shell(r#"/usr/bin/time -f %M -o peak kfs "$@""#).command;
        measured.args(kfs.get_args()).current_dir(local.path());
        let seconds = timed(|| command::run(&mut measured, COMMAND_BOUND)?.done().map(drop)).context(line)?;
        let peak_kib: u64 = fs::read_to_string(local.join("peak"))?.trim().parse()?;
        println!("| `{line}` | {} | {} |", number(seconds), peak_kib >> 10);
    }
    sh(local.path(), "diff -r -x .kfs tree copy", &[]).map(drop)
}
