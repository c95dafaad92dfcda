//! Measures the time and peak memory of the commands that walk a tree.

use crate::at_least;
use crate::far::{self, LinkArgs, Sample};
use crate::table::number;
use anyhow::{Context, Result};
use harness::link::Site;
use harness::tree::Random;
use harness::{Scratch, sh};
use std::fs;

const FILE_BYTES: usize = 1000;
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
    #[command(flatten)]
    link: LinkArgs,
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
    let site = Site::enter()?;
    let (cluster, link) = (args.link.start_cluster(&site)?, site.link(args.link.conditions())?);
    let device = far::add_user(&cluster, "bench")?;
    cluster.user_add("member")?;
    println!("| Command | Seconds | Peak memory, MiB |\n|---|---|---|");
    for line in COMMANDS {
        let words = Vec::from_iter(line.split(' '));
        let sample = Sample::of_kfs(&link, &cluster, &device, &words, local.path()).context(line)?;
        println!("| `{line}` | {} | {:.0} |", number(sample.seconds), sample.peak_mib);
    }
    sh(local.path(), "diff -r -x .kfs tree copy", &[]).map(drop)
}
