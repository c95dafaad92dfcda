//! Measures how long a fleet needs to recover after its broker was frozen.

use super::in_parallel;
use crate::table::Table;
use anyhow::{Context, Result};
use harness::Mount;
use harness::kafka::Kafka;
use harness::quantile::median;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

const GIVE_UP_AFTER: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A mount has recovered once it has saved a new file, which needs a reply from the server.
pub fn measure(kafka: &Kafka, mounts: &[Mount], stall: Duration) -> Result<()> {
    let broker = kafka.pid(0).and_then(|pid| Pid::from_raw(pid as i32)).context("the broker is not running")?;
    let connections = || kafka.link(0).connections() + kafka.link(1).connections();
    let connections_before = connections();
    kill_process(broker, Signal::STOP)?;
    std::thread::sleep(stall);
    kill_process(broker, Signal::CONT)?;
    let resumed = Instant::now();
    let seconds = in_parallel(mounts.len(), mounts.len(), |index| {
        while let Err(error) = save(&mounts[index], index) {
            if resumed.elapsed() >= GIVE_UP_AFTER {
                return Err(error).context(format!("mount {index} has not recovered after {GIVE_UP_AFTER:?}"));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok(resumed.elapsed().as_secs_f64())
    })?;
    let mut table = Table::default();
    table.record("half of the mounts work again, s", median(seconds.iter().copied()));
    table.record("all mounts work again, s", seconds.iter().copied().fold(0.0, f64::max));
    table.record("new connections per mount", (connections() - connections_before) as f64 / mounts.len() as f64);
    println!("after a stall of {stall:?}\n\n{table}");
    Ok(())
}

fn save(mount: &Mount, index: usize) -> std::io::Result<()> {
    let mut file = File::create(mount.join(format!("recovered{index}")))?;
    file.write_all(b"saved")?;
    file.sync_all()
}
