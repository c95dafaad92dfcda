//! Keeps a full metadata disk recoverable: holds space back for deletions, and compacts databases that they have emptied.
//!
//! A compaction blocks the apply loop, so it needs a full disk, or a recently low one and a large gain. It takes at most
//! a tenth of the time.

use crate::error::ServerError;
use crate::state::own_records::OwnRecords;
use crate::state::partition::Partition;
use crate::storage::disk::Outlook;
use crate::storage::disk::metadata::MetadataDisk;
use crate::storage::packs::Packs;
use kfs_machine::AccountRecord;
use proto::message::DiskSpace;
use std::time::Duration;
use tokio::time::Instant;

const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(250);
/// Deleting a file adds about 1 kB of history and feed rows.
const DELETION_BYTES_PER_FILE: u64 = 1280;
const EARLY_CHECKPOINT_BYTES: usize = 4 << 10;
const PAUSE_PER_COMPACTION_TIME: u32 = 9;
/// A compaction in the middle of a large deletion ends the shortage, but the rest of the space should return too.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Reclaimer {
    next_survey: Option<Instant>,
    next_compaction: Option<Instant>,
    next_announcement: Option<Instant>,
    recovery_end: Option<Instant>,
}

impl Reclaimer {
    /// Tells the state machines of a full disk whether it is exhausted. Only the active server calls this.
    pub fn announce(&mut self, partitions: &mut [Partition], is_exhausted: bool, own: &OwnRecords, now: Instant) {
        if self.next_announcement > Some(now) {
            return;
        }
        for Partition { number, machine, store, tick_in_flight, .. } in partitions {
            // While a tick is in flight Kafka may be down, and records would pile up.
            if machine.is_disk_full()
                && tick_in_flight.is_none()
                && kfs_machine::is_marked_exhausted(store) != is_exhausted
            {
                drop(own.append_body(*number, &AccountRecord::Exhausted { is_exhausted }));
                self.next_announcement = Some(now + ANNOUNCEMENT_INTERVAL);
            }
        }
    }

    pub fn run_if_due(
        &mut self,
        partitions: &mut [Partition],
        disk: &mut MetadataDisk,
        packs: &Packs,
        now: Instant,
    ) -> Result<(), ServerError> {
        if self.next_survey > Some(now) {
            return Ok(());
        }
        self.next_survey = Some(now + SURVEY_INTERVAL);
        let Some(space) = disk.space() else { return Ok(()) };
        let files: u64 = partitions.iter_mut().map(|at| kfs_machine::file_count(&mut at.store)).sum();
        let outlook = Outlook {
            reusable_bytes: partitions.iter().map(|at| at.store.reusable_bytes()).sum(),
            deletion_bytes: files.saturating_mul(DELETION_BYTES_PER_FILE),
        };
        disk.set_outlook(outlook);
        if disk.holds(packs.dir()) {
            packs.set_outlook(outlook);
        }
        if !space.level_given(outlook).is_enough() {
            self.recovery_end = Some(now + RECOVERY_TIME);
        }
        if self.recovery_end <= Some(now) {
            return Ok(());
        }
        // Thinning and erasing would wait a minute for a checkpoint, and only that makes their pages reusable.
        let changed = partitions.iter_mut().filter(|at| at.store.changed_bytes() >= EARLY_CHECKPOINT_BYTES);
        changed.for_each(|at| at.checkpoint_soon(now));
        if self.next_compaction <= Some(now)
            && space.gains_from_compaction(outlook)
            && let Some(emptiest) = partitions.iter_mut().max_by_key(|at| at.store.reusable_bytes())
            && (space.level_given(outlook) == DiskSpace::Full || emptiest.store.is_sparse())
            && emptiest.store.compact()?
        {
            let took = now.elapsed();
            tracing::info!("compacted the database of partition {} in {took:.1?} to free disk space", emptiest.number);
            self.next_compaction = Some(Instant::now() + took * PAUSE_PER_COMPACTION_TIME);
        }
        Ok(())
    }
}
