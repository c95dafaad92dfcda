//! Measures how soon a share appears, its speed against the user's own tree, and the cost of unused shares.

use crate::versions::{kfs, new_user, seconds};
use crate::{at_least, executable, through};
use anyhow::{Context, Result, ensure};
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::quantile::median;
use harness::{Cluster, Mount, Scratch, run, sh};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Lets a mount close the connection of its login and return freed memory.
const SETTLE: Duration = Duration::from_secs(3);
/// The untimed shares are created in parallel, because each command waits for checkpoints.
const SHARED_AT_ONCE: usize = 6;

#[derive(clap::Args)]
pub struct SharesArgs {
    /// Shares that the member never opens.
    #[arg(long, default_value_t = 100, value_parser = at_least(1))]
    shares: usize,
    /// Size of the large file, in MiB.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 64, value_parser = at_least(1))]
    bulk_mib: usize,
    /// Rounds of each workload; medians are printed.
    #[arg(long, default_value_t = 5, value_parser = at_least(1))]
    rounds: usize,
}

pub fn measure(args: &SharesArgs) -> Result<()> {
    let cluster = Cluster::start_with(&executable()?, Broker::own_kafka)?;
    let (owner, member) = (new_user(&cluster, "owner")?, new_user(&cluster, "member")?);
    let (sockets, kib) = footprint(&member)?;
    let share = |number: usize| {
        let name = number.to_string();
        fs::create_dir(owner.join(&name))?;
        let is_listed = || fs::read_dir(member.join("Shared/owner")).ok()?.nth(number).map(drop);
        seconds(|| {
            kfs(&cluster, &owner, &["share", &name, "member", "--rw"])?;
            run::wait_for("the share", READY_BOUND, is_listed)
        })
    };
    let times = (0..args.shares.min(args.rounds)).map(&share).collect::<Result<Vec<f64>>>()?;
    for batch in Vec::from_iter(times.len()..args.shares).chunks(SHARED_AT_ONCE) {
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(batch.iter().map(|number| scope.spawn(|| share(*number))));
            threads.into_iter().try_for_each(|thread| thread.join().expect("no panic").map(drop))
        })?;
    }
    let longest = times.iter().copied().fold(0.0, f64::max);
    println!(
        "from starting kfs share until the member lists it: {:.2} s, at most {longest:.2} s (goal: < 2 s)",
        median(times)
    );
    let (sockets_now, kib_now) = footprint(&member)?;
    let (connections, mib) = (sockets_now - sockets, (kib_now - kib) as f64 / 1024.0);
    println!("{} unused shares: {connections:+} connections, {mib:+.1} MiB (goal: 0, < 20 MiB)", args.shares);
    speed(&cluster, &member, args)?;
    [owner, member].iter().try_for_each(Mount::unmount)
}

fn speed(cluster: &Cluster, member: &Mount, args: &SharesArgs) -> Result<()> {
    let source = Scratch::new("source");
    let prepare = "mkdir tree; seq 500000 | split -a 3 -l 500 - tree/; tar cf tree.tar tree
        git -C tree init -q; git -C tree add .; git -C tree commit -qm all";
    sh(source.path(), prepare, &[])?;
    let compare = |what: &str, mount: &Mount, work: &dyn Fn(&Path) -> Result<()>| {
        let mut rounds = vec![[0.0; 2]; args.rounds];
        for (round, times) in rounds.iter_mut().enumerate() {
            for side in [round % 2, 1 - round % 2] {
                let dir = mount.join(["own", "Shared/owner/0"][side]).join(round.to_string());
                fs::create_dir_all(&dir)?;
                times[side] = seconds(|| work(&dir))?;
            }
        }
        let [home, share] = [0, 1].map(|side| median(rounds.iter().map(|times| times[side])));
        let ratio = median(rounds.iter().map(|[home, share]| home / share));
        println!("{what}: {home:.2} s at home, {share:.2} s in a share, {ratio:.2}x the speed (goal: >= 0.9x)");
        anyhow::Ok(())
    };
    let script = |dir: &Path, script: &str| sh(dir, script, &[source.path()]).map(drop);
    compare("untar, 1000 files", member, &|dir| script(dir, r#"tar xf "$1/tree.tar"; sync ."#))?;
    compare("git clone", member, &|dir| script(dir, r#"git clone -q "file://$1/tree" clone; sync ."#))?;
    compare("large write", member, &|dir| through::write_file(&dir.join("large"), args.bulk_mib, 1))?;
    let cold = cluster.mount("member")?;
    compare("large cold read", &cold, &|dir| through::read_file(&dir.join("large"), args.bulk_mib, 1))?;
    cold.unmount()
}

/// The mount's open sockets, and its resident memory in KiB.
fn footprint(mount: &Mount) -> Result<(i64, i64)> {
    std::thread::sleep(SETTLE);
    let process = Path::new("/proc").join(mount.pid().to_string());
    let targets = fs::read_dir(process.join("fd"))?.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
    let sockets = targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count();
    ensure!(sockets > 0, "cannot see the mount's sockets");
    let status = fs::read_to_string(process.join("status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    Ok((sockets as i64, kib.context("the process status has no VmRSS")?))
}
