//! Keeps the moves that inotify has reported across a stop or a kill, until sync has sent them.
//!
//! A round that waits for the server holds the state database, so they have their own file. If that is lost, sync
//! treats the moves like those that were made while it was stopped.

use crate::events::{Events, Targets, repeat_during};
use crate::local::side_file;
use crate::model::{STATE_DIR, checksum};
use std::cell::{Ref, RefCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const FILE: &str = "moves";
const SAVE_INTERVAL: Duration = Duration::from_millis(250);

pub struct UnsentMoves {
    root: PathBuf,
    events: Arc<Events>,
    inherited: RefCell<Targets>,
}

impl UnsentMoves {
    pub fn load(root: &Path, events: Arc<Events>) -> UnsentMoves {
        let bytes = fs::read(root.join(STATE_DIR).join(FILE)).unwrap_or_default();
        let inherited = RefCell::new(checksum::take(&mut &bytes[..], true).unwrap_or_default());
        UnsentMoves { root: root.to_owned(), events, inherited }
    }

    /// The moves that an earlier process has seen.
    pub fn inherited(&self) -> Ref<'_, Targets> {
        self.inherited.borrow()
    }

    /// Saves regularly until `work` ends.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        repeat_during(work, || Instant::now() + SAVE_INTERVAL, || self.save()).await
    }

    pub fn save(&self) {
        let Some(watched) = self.events.departures().changed_moves() else { return };
        let all = Targets::from_iter(self.inherited().clone().into_iter().chain(watched));
        let _ = rmp_serde::to_vec(&all).map(|encoded| side_file::save(&self.root, FILE, encoded));
    }

    /// Call this when sync is idle.
    pub fn clear(&self) {
        self.inherited.take();
        self.events.departures().mark_sent();
        let _ = fs::remove_file(self.root.join(STATE_DIR).join(FILE));
    }
}
