//! Measures `kfs put -r` and `kfs get -r` beside `cp -r` on a mount.

use crate::peers::timed;
use crate::{at_least, executable};
use anyhow::Result;
use harness::broker::Broker;
use harness::quantile::median;
use harness::tree::Random;
use harness::{Cluster, Scratch, sh};
use std::fs;
use std::path::Path;

const USER: &str = "bench";
const FILE_BYTES: usize = 4096;
const FILES_PER_DIR: usize = 100;

#[derive(clap::Args)]
pub struct TransferArgs {
    /// Files of 4 KiB.
    #[arg(long, default_value_t = 3000, value_parser = at_least(1))]
    files: usize,
    /// Rounds after the one that warms the broker; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
}

pub fn measure(args: &TransferArgs) -> Result<()> {
    let (local, mut random) = (Scratch::new("transfer"), Random::new(1));
    for number in 0..args.files {
        let dir = local.join(format!("tree/{}", number / FILES_PER_DIR));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(number.to_string()), random.bytes(FILE_BYTES))?;
    }
    let cluster = Cluster::start_with(&executable()?, Broker::own_kafka)?;
    cluster.user_add(USER)?;
    let rounds = (0..=args.rounds).map(|number| round(&cluster, local.path(), number)).collect::<Result<Vec<_>>>()?;
    let seconds = |column: usize| median(rounds[1..].iter().map(|round| round[column]));
    println!("upload: kfs put -r {:.2} s, cp -r {:.2} s", seconds(0), seconds(1));
    println!("download: kfs get -r {:.2} s, cp -r {:.2} s", seconds(2), seconds(3));
    Ok(())
}

/// Seconds for `put`, `cp` to the mount, `get` and `cp` from the mount. Each includes its login and logout.
fn round(cluster: &Cluster, local: &Path, number: usize) -> Result<[f64; 4]> {
    let kfs = |command: &str, from: &Path, to: &Path| {
        timed(|| cluster.kfs(USER, &[command, "-r"]).arg(from).arg(to).finish().map(drop))
    };
    let on_mount = |script: &str| {
        timed(|| {
            let mount = cluster.mount(USER)?;
            sh(local, script, &[&mount.join(format!("copied{number}"))])?;
            mount.unmount().map(drop)
        })
    };
    let remote = format!("/put{number}");
    let seconds = [
        kfs("put", &local.join("tree"), remote.as_ref())?,
        on_mount(r#"cp -r tree "$1"; sync "$1""#)?,
        kfs("get", remote.as_ref(), &local.join("got"))?,
        on_mount(r#"cp -r "$1" copied"#)?,
    ];
    sh(local, "diff -r tree got; diff -r tree copied; rm -r got copied", &[])?;
    Ok(seconds)
}
