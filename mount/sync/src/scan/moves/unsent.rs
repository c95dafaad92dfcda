//! Keeps the moves that inotify has reported across a stop or a kill, until sync has sent them.
//!
//! A round that waits for the server holds the state database, so they have their own file. If that is lost, sync
//! treats the moves like those that were made while it was stopped.

use crate::events::Events;
use crate::events::departures::Targets;
use crate::model::{STAGING_DIR, STATE_DIR, checksum};
use std::cell::{Cell, Ref, RefCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "moves";
const SAVE_INTERVAL: Duration = Duration::from_millis(250);

pub struct UnsentMoves {
    state_dir: PathBuf,
    events: Arc<Events>,
    inherited: RefCell<Targets>,
    has_file: Cell<bool>,
}

impl UnsentMoves {
    pub fn load(root: &Path, events: Arc<Events>) -> UnsentMoves {
        let state_dir = root.join(STATE_DIR);
        let bytes = fs::read(state_dir.join(FILE)).ok();
        let inherited = bytes.as_deref().and_then(|mut bytes| checksum::take(&mut bytes, true)).unwrap_or_default();
        UnsentMoves { state_dir, events, inherited: RefCell::new(inherited), has_file: Cell::new(bytes.is_some()) }
    }

    /// The moves that an earlier process has seen.
    pub fn inherited(&self) -> Ref<'_, Targets> {
        self.inherited.borrow()
    }

    /// Saves regularly until `work` ends.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            match tokio::time::timeout(SAVE_INTERVAL, &mut work).await {
                Ok(result) => return result,
                Err(_) => self.save(),
            }
        }
    }

    pub fn save(&self) {
        let Some(watched) = self.events.departures().changed_moves() else { return };
        let all = Targets::from_iter(self.inherited().clone().into_iter().chain(watched));
        let new = self.state_dir.join(STAGING_DIR).join(FILE);
        if rmp_serde::to_vec(&all).is_ok_and(|bytes| fs::write(&new, checksum::append(bytes)).is_ok()) {
            let _ = fs::rename(new, self.state_dir.join(FILE));
            self.has_file.set(true);
        }
    }

    /// Call this when sync is idle.
    pub fn clear(&self) {
        self.inherited.take();
        self.events.departures().mark_sent();
        if self.has_file.take() {
            let _ = fs::remove_file(self.state_dir.join(FILE));
        }
    }
}
