//! Counts the bytes that idle mounts receive while another user reads a large file, and during a backup.

use super::load::Files;
use super::{MIB, SETTLE, in_parallel, start_cluster};
use crate::device::Device;
use crate::table::Table;
use crate::{at_least, through};
use anyhow::Result;
use harness::distance::Distance;
use harness::kafka::Kafka;
use harness::{Scratch, command};
use proto::log::Layout;
use std::time::{Duration, Instant};

/// Twice the small layout's reply partitions, so that some share theirs with the reader.
const MOUNTS: usize = 8;
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);
/// A bystander may lag behind the reader.
const DRAIN: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub struct BystandersArgs {
    /// Size of the file that is read and backed up, in MiB.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 1024, value_parser = at_least(1))]
    bulk_mib: usize,
}

pub fn measure(args: &BystandersArgs) -> Result<()> {
    let kafka = Kafka::start_with_links(&[Distance::NONE; MOUNTS])?;
    let (cluster, files) = (start_cluster(&kafka, Layout::Small)?, Files::create()?);
    let bystander = files.add_user(&cluster, 0)?;
    let _idle = in_parallel(MOUNTS, 1, |index| files.mount(&cluster, &bystander, &kafka.link(index).address()))?;
    let idle_since = Instant::now();

    let owner = Device::of_new_user(&cluster, "owner")?;
    let writer = owner.mount(&cluster, &kafka.bootstrap(), &[])?;
    through::write_file(&writer.join("bulk"), args.bulk_mib, 1)?;
    writer.unmount()?;
    let reader = owner.mount(&cluster, &kafka.bootstrap(), &[])?;
    std::thread::sleep(SETTLE.saturating_sub(idle_since.elapsed()));

    let take_most_bytes = || (0..MOUNTS).map(|index| kafka.link(index).take_usage().received_bytes).max().unwrap_or(0);
    let (mut table, scratch) = (Table::default(), Scratch::new("backup"));
    let mut during = |what: &str, work: &dyn Fn() -> Result<()>| {
        take_most_bytes();
        let seconds = crate::peers::timed(work)?;
        std::thread::sleep(DRAIN);
        table.record(&format!("{what} of {} MiB, MB/s", args.bulk_mib), args.bulk_mib as f64 * MIB / 1e6 / seconds);
        table.record(
            &format!("most that an idle mount receives during the {what}, KiB"),
            take_most_bytes() as f64 / 1024.0,
        );
        anyhow::Ok(())
    };
    during("read", &|| through::read_file(&reader.join("bulk"), args.bulk_mib, 1))?;
    reader.unmount()?;
    during("backup", &|| {
        let mut backup = cluster.server_command(&["backup"]).arg(scratch.join("backup")).command;
        command::run(&mut backup, BACKUP_TIMEOUT)?.done().map(drop)
    })?;
    println!("{MOUNTS} idle mounts, small layout\n\n{table}");
    Ok(())
}
