//! Tells the change feed when this mount has finished writing files.
//!
//! A file is finished once it has no writable handle and the server has acknowledged all its writes. One background
//! report covers all files, so no call waits for it.

use super::OpenFiles;
use kfs_base::mutex::lock;
use kfs_client::Submitted;
use proto::Position;
use proto::message::{FeedRequest, FeedResponse, Response};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a close report waits for more closes, because sending it ends the current batch of changes.
const DELAY: Duration = Duration::from_millis(50);
/// The pause after a report when no change feed needs it.
const NO_FEED_PAUSE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Closes {
    due: OnceLock<mpsc::Sender<()>>,
    /// The last log position seen when each [`PathWrite`] began.
    calls: Mutex<Vec<Position>>,
}

/// A guard for a call that creates or truncates a file without a handle. No close report covers that change until the
/// guard is dropped.
pub struct PathWrite<'a> {
    closes: &'a Closes,
    seen: Position,
}

impl OpenFiles {
    /// Starts reporting closed files to the change feed. The first report tells the server to expect more.
    pub fn start_close_reports(self: &Arc<Self>) {
        let (sender, due) = mpsc::channel(1);
        if self.closes.due.set(sender).is_ok() {
            self.context.runtime().spawn(keep_reporting(Arc::downgrade(self), self.report(), due));
        }
    }

    /// Keeps close reports from covering a create or truncation until the guard is dropped.
    pub fn path_write(&self) -> PathWrite<'_> {
        let seen = self.seen();
        lock(&self.closes.calls).push(seen);
        PathWrite { closes: &self.closes, seen }
    }

    /// Reports which files are still being written. The log position is read first, so the changes to a file that is
    /// opened meanwhile come after that position.
    fn report(&self) -> Submitted {
        let latest = self.seen();
        let seen = lock(&self.closes.calls).iter().copied().fold(latest, Position::min);
        let writing = self.all().into_iter().filter(|file| file.state().is_unfinished);
        let mut files = Vec::from_iter(writing.map(|file| file.ino));
        // If the list is full, the server treats no file with a higher inode number as closed.
        files.sort_unstable();
        files.truncate(FeedRequest::MAX_FILES);
        self.context.client().handles().report_writing(files, seen)
    }

    fn seen(&self) -> Position {
        self.context.client().requests().known().seen.unwrap_or_default()
    }
}

impl Closes {
    pub fn schedule(&self) {
        // A full channel means that a report is due already.
        let _ = self.due.get().map(|due| due.try_send(()));
    }
}

impl Drop for PathWrite<'_> {
    fn drop(&mut self) {
        let mut calls = lock(&self.closes.calls);
        if let Some(index) = calls.iter().position(|seen| *seen == self.seen) {
            calls.swap_remove(index);
        }
        self.closes.schedule();
    }
}

/// Keeps at most one report in flight, and ends with the table.
async fn keep_reporting(files: Weak<OpenFiles>, mut report: Submitted, mut due: mpsc::Receiver<()>) {
    loop {
        let (repeats, pause) = match report.await.map(|reply| Response::decode(&reply.payload)) {
            Ok(Some(Response::Feed(FeedResponse::Closed { has_more, has_feed: true }))) => (has_more, Duration::ZERO),
            Ok(_) => (false, NO_FEED_PAUSE),
            Err(error) => (error.refusal().is_none(), NO_FEED_PAUSE),
        };
        tokio::time::sleep(pause).await;
        if !repeats && due.recv().await.is_none() {
            return;
        }
        tokio::time::sleep(DELAY).await;
        let _ = due.try_recv();
        let Some(files) = files.upgrade() else { return };
        report = files.report();
    }
}
