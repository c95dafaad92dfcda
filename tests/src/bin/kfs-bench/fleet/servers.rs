//! Compares the download rates of one server and of two, when each server's link to Kafka is the bottleneck.

use super::load::{Files, Pace};
use super::{SETTLE, STARTERS, in_parallel, start_cluster};
use crate::at_least;
use crate::table::Table;
use anyhow::Result;
use harness::Mount;
use harness::distance::Distance;
use harness::kafka::Kafka;
use proto::log::Layout;
use std::time::{Duration, Instant};

const SERVERS: usize = 2;

#[derive(clap::Args)]
pub struct ServersArgs {
    /// The rate of each server's link in each direction, in Mbit/s.
    #[arg(long = "rate", value_name = "MBIT", default_value_t = 100, value_parser = at_least(1))]
    rate_mbit: usize,
    /// Users, each with a mount that reads without pause. The default has one on every request partition.
    #[arg(long, default_value_t = 16, value_parser = at_least(1))]
    users: usize,
    /// How long each number of servers is measured.
    #[arg(long, default_value_t = 15, value_parser = at_least(1))]
    seconds: usize,
}

pub fn measure(args: &ServersArgs) -> Result<()> {
    let link = Distance { rate: Some(args.rate_mbit as f64 * 1e6 / 8.0), ..Distance::NONE };
    let kafka = Kafka::start_with_links(&[link; SERVERS])?;
    // The servers get the files before their links are limited.
    let (mut cluster, files) = (start_cluster(&kafka, Layout::Standard)?, Files::create()?);
    cluster.add_server()?;
    let devices = in_parallel(args.users, STARTERS, |user| files.add_user(&cluster, user))?;
    for server in 0..SERVERS {
        cluster.server_at(server).stop(harness::cluster::READY_BOUND)?;
    }

    let (mut table, mut rates) = (Table::default(), Vec::new());
    for server in 0..SERVERS {
        cluster.run_args = vec!["--brokers", kafka.link(server).address().leak()];
        cluster.start_server_at(server)?;
        let started = Instant::now();
        let mounts =
            in_parallel(args.users, STARTERS, |user| files.mount(&cluster, &devices[user], &kafka.bootstrap()))?;
        std::thread::sleep(SETTLE.saturating_sub(started.elapsed()));

        let take_sent = || Vec::from_iter((0..=server).map(|index| kafka.link(index).take_usage().sent_bytes));
        take_sent();
        let (bytes, seconds) = read_for(&files, &mounts, Duration::from_secs(args.seconds as u64))?;
        let (mbit, running) = (|bytes: u64| bytes as f64 * 8.0 / 1e6 / seconds, server + 1);
        table.record(&format!("{running} running: file content read, Mbit/s"), mbit(bytes));
        for (index, sent) in take_sent().into_iter().enumerate() {
            table.record(&format!("{running} running: server {} sends, Mbit/s", index + 1), mbit(sent));
        }
        rates.push(mbit(bytes));
        in_parallel(args.users, args.users, |user| mounts[user].unmount())?;
    }
    table.record("two servers against one", rates[1] / rates[0]);
    println!("{} users, {} Mbit/s per server\n\n{table}", args.users, args.rate_mbit);
    Ok(())
}

/// Returns the bytes read, and the seconds until the last read ended.
fn read_for(files: &Files, mounts: &[Mount], duration: Duration) -> Result<(u64, f64)> {
    let started = Instant::now();
    let read = |index: usize| -> Result<u64> {
        Pace::new(started, Duration::ZERO, started + duration).map(|step| files.read(&mounts[index], step)).sum()
    };
    Ok((in_parallel(mounts.len(), mounts.len(), read)?.iter().sum(), started.elapsed().as_secs_f64()))
}
