//! Measures this server's condition, and compares it with what the others last reported.
//!
//! Thinning erases history on every server, so one server's disk justifies it only if no other has enough space.

use super::Apply;
use crate::error::ServerError;
use crate::state::partition::Partition;
use crate::state::replica::lag::Lag;
use kfs_kafka::sockets::incidents;
use kfs_machine::{Condition, Conditions, Problem};
use proto::ServerId;
use proto::message::{DiskSpace, Progress};
use std::time::Duration;
use tokio::time::Instant;

/// The health data that decides whether this server resigns or thins history.
#[derive(Default)]
pub(super) struct Fitness {
    /// The other servers' conditions as of the last heartbeat.
    others: Conditions,
    lag: Lag,
    do_restore_points_fail: bool,
    /// The first and the latest of a series of server records under another key.
    foreign_records: Option<(Instant, Instant)>,
}

/// A disk operation that takes this long counts as hung. It is shorter than the checks that detect a stuck consumer.
const SLOW_IO: Duration = Duration::from_secs(8);
/// A large checkpoint can take several seconds on a disk that works.
const SLOW_CHECKPOINT: Duration = Duration::from_secs(30);
/// A server sends a heartbeat at least every 10 s, so a series ends after this pause.
const FOREIGN_PAUSE: Duration = Duration::from_secs(25);
/// A shorter series can be the last records from before a rekey.
const MIN_FOREIGN_SERIES: Duration = Duration::from_secs(5);

impl Fitness {
    pub fn may_thin(&self) -> bool {
        !self.others.values().any(|other| other.has_enough_space())
    }

    pub fn can_serve(&self, other: &ServerId) -> bool {
        self.others.get(other).is_some_and(|other| other.can_serve())
    }

    pub fn note_foreign_record(&mut self, now: Instant) {
        let series = self.foreign_records.filter(|(_, last)| now < *last + FOREIGN_PAUSE);
        self.foreign_records = Some((series.map_or(now, |(first, _)| first), now));
    }

    fn sees_other_key(&self, now: Instant) -> bool {
        self.foreign_records
            .is_some_and(|(first, last)| last >= first + MIN_FOREIGN_SERIES && now < last + FOREIGN_PAUSE)
    }

    pub fn has_troubled_peer(&self) -> bool {
        self.others.values().any(|other| other.problems().next().is_some())
    }
}

impl Apply {
    pub(super) fn condition(&self, now: Instant) -> Condition {
        let (disk, fitness) = (self.packs.disk_room(), &self.state.fitness);
        let is_full = disk == DiskSpace::Full || self.metadata_disk.is_full() || self.packs.is_bucket_unwritable(now);
        Condition::default()
            .with(Problem::Full, is_full)
            .with(Problem::LowDisk, disk == DiskSpace::Short)
            .with(Problem::Lagging, fitness.lag.is_lagging())
            .with(Problem::RestorePoints, fitness.do_restore_points_fail)
            .with(Problem::Throttled, incidents::last_throttle().is_some())
            .with(Problem::Damaged, !self.packs.damaged_files().is_empty())
            .with(Problem::DiskHangs, self.disk_hangs(now))
            .with(Problem::OtherKey, fitness.sees_other_key(now))
    }

    fn disk_hangs(&self, now: Instant) -> bool {
        // With a bucket, a checkpoint also waits for uploads.
        let checkpoints = self.partitions.iter().filter_map(Partition::writing_since);
        self.packs.waits_for_disk_since().is_some_and(|since| now >= since + SLOW_IO)
            || self.packs.bucket().is_none() && checkpoints.min().is_some_and(|since| now >= since + SLOW_CHECKPOINT)
    }

    pub(super) fn conditions(&mut self) -> Result<Conditions, ServerError> {
        let zero = &mut self.partitions[0];
        let conditions = zero.machine.conditions(&mut zero.store);
        // An unreadable row looks absent, which would allow thinning.
        zero.store.check()?;
        Ok(conditions)
    }

    pub(in crate::run) fn note_restore_points(&mut self, have_failed: bool) {
        self.state.fitness.do_restore_points_fail = have_failed;
    }

    /// Reloads the other servers' conditions and measures this server's lag. Runs after each heartbeat.
    pub(super) fn update_fitness(&mut self, now_ms: u64) -> Result<(), ServerError> {
        self.state.fitness.others = self.conditions()?;
        self.state.fitness.others.remove(&self.opening.server);
        // A server that lags in partition 0 sees only old reports, but also reads its own records late.
        let mut streams = vec![(self.state.own_read.get(&0).copied().unwrap_or(0), self.own.last(0).unwrap_or(0))];
        for partition in &self.partitions {
            let furthest = |offset: fn(&Progress) -> u64| {
                let servers = self.partitions[0].machine.servers().values();
                servers.filter_map(|server| server.progress.get(&partition.number)).map(offset).max().unwrap_or(0)
            };
            streams.push((partition.next_offset, furthest(|progress| progress.applied)));
            streams.push((self.packs.next_to_ingest(partition.number), furthest(|progress| progress.ingested)));
        }
        self.state.fitness.lag.update(now_ms, &streams);
        Ok(())
    }
}
