//! The blocking queries of monitoring.

use super::{Control, Query};
use crate::state::report::Storage;
use crate::storage::unreadable::UnreadableFile;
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
    pub damaged_files: Vec<UnreadableFile>,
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
