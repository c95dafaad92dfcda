//! Tells monitoring how far the apply loop has come.

use super::Apply;
use crate::state::query::Progress;
use proto::log::Topic;
use proto::message::DiskSpace;

impl Apply {
    pub(in crate::run) fn progress(&self) -> Progress {
        let offsets = self.partitions.iter().flat_map(|partition| {
            let number = partition.number;
            [
                ((Topic::Requests, number), partition.next_offset),
                ((Topic::Chunks, number), self.packs.next_to_ingest(number)),
            ]
        });
        let unsaved = self.partitions.iter().filter_map(|partition| partition.changed_since()).min();
        Progress {
            is_ready: self.state.ready,
            is_active: self.failover.is_active(),
            is_storage_stuck: self.packs.is_stalled(tokio::time::Instant::now()),
            disk: if self.metadata_disk.is_full() { DiskSpace::Full } else { self.packs.disk_room() },
            metadata_free_ratio: self.metadata_disk.free_ratio(),
            condition: self.condition(tokio::time::Instant::now()),
            has_troubled_peer: self.state.fitness.has_troubled_peer(),
            damaged_files: self.packs.damaged_files(),
            sessions: self.sessions.count(),
            unsaved_for: unsaved.map(|since| since.elapsed()).unwrap_or_default(),
            next_offsets: offsets.collect(),
        }
    }
}
