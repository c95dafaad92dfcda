//! Tells monitoring how far the apply loop has come.

use super::Apply;
use crate::run::{Control, Query, Storage};
use kfs_machine::Condition;
use proto::log::Topic;
use proto::message::DiskSpace;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a probe waits for the apply loop: longer than a large checkpoint blocks the loop, and shorter than
/// Prometheus's default scrape timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Offsets by topic and partition.
pub(crate) type Offsets = BTreeMap<(Topic, u32), u64>;

pub(crate) struct Progress {
    pub is_ready: bool,
    pub is_active: bool,
    pub is_storage_stuck: bool,
    pub disk: DiskSpace,
    pub metadata_free_ratio: Option<f64>,
    pub condition: Condition,
    pub has_troubled_peer: bool,
    pub sessions: usize,
    /// The age of the oldest change that waits for a checkpoint.
    pub unsaved_for: Duration,
    pub next_offsets: Offsets,
}

/// Queries a running server without keeping its files open.
#[derive(Clone)]
pub(crate) struct Probe {
    control: mpsc::Sender<Control>,
}

impl Probe {
    pub fn new(control: mpsc::Sender<Control>) -> Probe {
        Probe { control }
    }

    /// Asks the apply loop for its progress, and blocks for the reply. `None` if the loop is stuck or has ended.
    pub fn progress(&self) -> Option<Progress> {
        self.ask(Query::Progress)
    }

    pub fn storage(&self) -> Option<Storage> {
        self.ask(Query::Storage)
    }

    fn ask<T>(&self, query: fn(std::sync::mpsc::SyncSender<T>) -> Query) -> Option<T> {
        let (reply, replied) = std::sync::mpsc::sync_channel(1);
        self.control.try_send(Control::Query(query(reply))).ok()?;
        replied.recv_timeout(REPLY_TIMEOUT).ok()
    }
}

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
            sessions: self.sessions.count(),
            unsaved_for: unsaved.map(|since| since.elapsed()).unwrap_or_default(),
            next_offsets: offsets.collect(),
        }
    }
}
