//! Moves content for the executor: that of small files within a round, and that of large files beside the rounds.
//!
//! A transfer only fills a temporary file. When a large one ends, it queues its path. The next round plans that path
//! again, and publishes the file only if the plan still asks for it.

pub mod fetch;
mod growth;
mod queue;
pub mod send;

pub use queue::{Order, Subject};

use crate::events::{Events, Retries};
use crate::local::Disk;
use crate::model::{Hash, RelPath, STATE_DIR, Scope};
use crate::remote::{Namespace, Namespaces};
use indicatif::ProgressBar;
use kfs_engines::error::Result;
use kfs_engines::remote::Tree;
use kfs_engines::transfer::ResumeKey;
use kfs_engines::transfer::delta::Index;
use kfs_engines::transfer::extents::extent_id;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::partial::{hand_over, remove_idle};
use proto::Ino;
use proto::chunk::CHUNK_BYTES;
use queue::{Queue, Transfer};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PARTIAL_DIR: &str = "partial";
/// Unused temporary files are removed at least this often, even if events are always waiting.
const MAX_TIDY_INTERVAL: Duration = Duration::from_secs(600);

pub struct Transfers {
    pub uploads: Queue<send::Sending>,
    pub downloads: Queue<fetch::Fetching>,
    /// The partial file of each remote file.
    partials: RefCell<BTreeMap<Ino, ResumeKey>>,
    events: Arc<Events>,
    /// Rounds share it while large files are pending.
    progress: Option<ProgressBar>,
    tidied: Instant,
}

impl Transfers {
    /// The rate applies to each direction.
    pub fn new(rate: Rate, once: bool, events: &Arc<Events>) -> Transfers {
        Transfers {
            uploads: Queue::new(rate, once, Arc::clone(events)),
            downloads: Queue::new(rate, once, Arc::clone(events)),
            events: Arc::clone(events),
            partials: RefCell::default(),
            progress: None,
            tidied: Instant::now(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.uploads.is_empty() && self.downloads.is_empty()
    }

    pub fn paths(&self) -> Vec<RelPath> {
        self.uploads.paths().into_iter().chain(self.downloads.paths()).collect()
    }

    /// How long the path's background transfer took; zero until it ends, and `None` if there is none.
    pub fn duration(&self, path: &RelPath) -> Option<Duration> {
        self.uploads.duration(path).max(self.downloads.duration(path))
    }

    /// Adds a round's bytes to the current progress bar, or starts one.
    pub fn progress(&mut self, bytes: u64, new: impl FnOnce() -> ProgressBar) -> ProgressBar {
        let current = self.progress.take().filter(|_| !self.is_empty()).inspect(|bar| bar.inc_length(bytes));
        self.progress.insert(current.unwrap_or_else(new)).clone()
    }

    /// Gives a new download the partial file that its remote file had under another name.
    pub async fn follow_rename(&self, new: &fetch::Fetching, disk: &Disk, namespace: &Namespace) -> Result<()> {
        let Some(key) = new.key() else { return Ok(()) };
        let earlier = self.partials.borrow_mut().insert(new.remote.ino(), key);
        if let Some(earlier) = earlier.filter(|earlier| *earlier != key)
            && namespace.stat(&new.path, new.remote.ino()).await?.nlink == 1
        {
            hand_over(&partial_dir(disk), earlier, key);
        }
        Ok(())
    }

    /// Cancels the transfers in the scope that the round has not asked for, and removes what nothing will resume.
    pub async fn end_round(&mut self, scope: &Scope, retries: &Retries, disk: &Disk, remote: &Namespaces) {
        self.uploads.end_round(scope);
        self.downloads.end_round(scope);
        if self.is_empty() {
            self.progress = None;
        }
        // A waiting event may be the new name of a cancelled upload.
        if !self.events.is_empty() && self.tidied.elapsed() < MAX_TIDY_INTERVAL {
            return;
        }
        self.tidied = Instant::now();
        let failed = BTreeSet::from_iter(retries.paths());
        let mut wanted = self.downloads.resumable(&failed);
        wanted.sort_unstable();
        self.partials.get_mut().retain(|_, key| wanted.binary_search(key).is_ok());
        remove_idle(&partial_dir(disk), Duration::ZERO, &wanted);
        let wanted = self.uploads.resumable(&failed);
        for namespace in remote.all().filter(|namespace| !namespace.is_read_only) {
            namespace.uploader.temporaries.tidy(&wanted).await;
        }
    }

    /// Ends all transfers. Their temporary files stay for resuming.
    pub async fn stop(&mut self) {
        tokio::join!(self.uploads.stop(), self.downloads.stop());
    }
}

/// The sorted ids of the extents that start below `size`.
pub async fn extent_ids(tree: &Tree, path: &RelPath, ino: Ino, size: u64) -> Result<Vec<Hash>> {
    let mut ids = Vec::new();
    tree.each_extent(path.as_path().as_os_str(), ino, 0..size, |extent| ids.push(extent_id(extent))).await?;
    ids.sort_unstable();
    Ok(ids)
}

/// Whether a file is larger than one chunk.
pub fn has_several_blocks(size: u64) -> bool {
    size > CHUNK_BYTES as u64
}

fn signatures(disk: &Disk) -> Index {
    Index::inside(&disk.root.join(STATE_DIR))
}

fn partial_dir(disk: &Disk) -> PathBuf {
    disk.root.join(STATE_DIR).join(PARTIAL_DIR)
}
