//! Opens this server run in every partition, and handles its own records that the state machine skips.

use super::{Apply, Opening};
use crate::error::ServerError;
use crate::state::partition::Partition;
use kfs_machine::MIN_SERVED_VERSION;
use proto::Epoch;
use proto::log::Topic;
use proto::message::ServerRecord;

impl Apply {
    /// Chooses the epoch and opens this server run in every partition, once the existing log is replayed.
    pub(super) fn open_when_caught_up(&mut self) -> Result<(), ServerError> {
        if self.state.opening_sent || !self.partitions.iter().all(Partition::is_caught_up) {
            return Ok(());
        }
        self.compare_with_servers()?;
        self.state.opening_sent = true;
        let known = self.partitions.iter().map(|partition| partition.machine.epoch()).max().unwrap_or_default();
        if known == Epoch(0)
            && let Some(foreign) = self.partitions.iter().find(|partition| partition.next_offset > 0)
        {
            return Err(ServerError::OtherCluster {
                topic: Topic::Requests.suffix(),
                partition: foreign.number,
                records: foreign.next_offset,
            });
        }
        let epoch = match known.max(self.opening.begun.unwrap_or_default()) {
            highest if self.opening.new_epoch => Epoch(highest.0 + 1),
            _ if known == Epoch(0) => Epoch(1),
            // Any server may complete epoch 1, because it starts from an empty state.
            _ if known > Epoch(1) && self.partitions.iter().any(|partition| partition.machine.epoch() < known) => {
                return Err(ServerError::EpochHalfBegun { epoch: known });
            }
            _ => known,
        };
        if self.opening.new_epoch {
            self.opening.data.begin_epoch(epoch)?;
        }

        self.state.opening_epoch = epoch;
        for partition in 0..self.partitions.len() as u32 {
            self.open_partition(partition);
        }
        tracing::info!("replayed the log; starting server run {} in epoch {}", self.own.run_id(), epoch.0);
        Ok(())
    }

    /// Starts ingest and logins once the epoch has begun in all partitions. Until then, requests of the previous epoch
    /// are still accepted and may reference that epoch's uploads.
    ///
    /// It also waits for [`MIN_SERVED_VERSION`], so that nothing but replay meets an older version.
    pub(super) fn publish_epoch(&mut self) {
        let epoch = self.state.opening_epoch;
        if self.opening.epoch.is_some()
            && self.partitions.iter().all(|partition| partition.machine.epoch() == epoch)
            && self.version() >= MIN_SERVED_VERSION
            && let Some(sender) = self.opening.epoch.take()
        {
            // If the services have already failed, they report that themselves.
            let _ = sender.send(epoch);
        }
    }

    /// Starts ingest for a server that stops before its epoch has begun everywhere, because checkpoints on a volatile
    /// log wait for ingest. Such a log holds no earlier epoch.
    pub(super) fn publish_epoch_at_shutdown(&mut self) {
        if self.state.opening_sent
            && self.opening.volatile
            && let Some(sender) = self.opening.epoch.take()
        {
            let _ = sender.send(self.state.opening_epoch);
        }
    }

    /// Detects tail loss: fails if a server has reported an offset beyond the log's end. Only heartbeats from before
    /// this start count, because later ones may exceed the end that was measured then.
    pub(super) fn compare_with_servers(&mut self) -> Result<(), ServerError> {
        if std::mem::replace(&mut self.state.compared, true) || self.opening.new_epoch {
            return Ok(());
        }
        for (by, server) in self.partitions[0].machine.servers() {
            for progress in server.progress.values() {
                let Some(partition) = self.partitions.get(progress.partition as usize) else { continue };
                let (end, applied) = (partition.existing_end, progress.applied);
                if applied > end {
                    let (topic, partition) = (Topic::Requests.suffix(), partition.number);
                    return Err(ServerError::EndLost { topic, partition, end, applied, by: *by });
                }
            }
        }
        Ok(())
    }

    /// Appends the record that opens this server run in a partition, unless it is open there.
    pub(super) fn open_partition(&mut self, partition: u32) {
        if self.partitions[partition as usize].opened {
            return;
        }
        let epoch = self.state.opening_epoch;
        let Opening { server, supports, append_time, volatile, is_restore, .. } = self.opening;
        let record = if self.partitions[partition as usize].machine.epoch() == epoch {
            ServerRecord::Incarnation { server, supports }
        } else {
            // Only a replaced log needs the starting state's hash. In an intact log, the epoch follows from the
            // preceding records.
            let foreign = Some(&self.partitions[partition as usize]).filter(|partition| partition.is_log_replaced);
            let from = foreign.map(|partition| partition.machine.dump_hash());
            let uploads_lost = self.opening.uploads_lost.contains(&partition);
            ServerRecord::Epoch { server, supports, append_time, volatile, from, uploads_lost, is_restore }
        };
        self.state.opening.push((partition, self.own.open(partition, epoch, record).appended));
    }

    /// Handles a record of this server that the state machine has skipped. A duplicate or late record is harmless,
    /// because its sender retries.
    pub(super) fn own_record_skipped(&mut self, partition: u32, number: u64, reason: &str) -> Result<(), ServerError> {
        let at = &mut self.partitions[partition as usize];
        let epoch = at.machine.epoch();
        // Before the run is open, this reason may only mean that the opening record was lost and will be resent.
        if reason == kfs_machine::OF_NO_INCARNATION && at.opened {
            return Err(ServerError::Superseded { server: self.opening.server });
        }
        if at.tick_in_flight == Some(number) {
            at.tick_in_flight = None;
        }
        if number > 0 || at.opened {
            return Ok(());
        }
        if epoch != self.own.epoch(partition) {
            return Err(ServerError::NotOpened { partition, epoch, reason: reason.to_owned() });
        }
        if !std::mem::replace(&mut at.has_retried_open, true) {
            // Another server has begun the same epoch just before.
            self.open_partition(partition);
        }
        Ok(())
    }
}
