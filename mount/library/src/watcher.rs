//! The change feed as a blocking queue.

use super::Result;
use super::connection::{Connection, Transfer};
use bytes::Bytes;
use kfs_engines::error::Context;
use kfs_engines::watch::{Folders, Select, Watch, WatchError};
use proto::message::{Author, Change, ChangeKind, FeedCursor, FileKind};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::watch as latest;

/// The changes below one path, in order, including those in your shared folders. It waits through outages.
///
/// After [`ErrorKind::Expired`](super::ErrorKind::Expired), watch again without a cursor, and then list the files.
pub struct Watcher {
    path: OsString,
    cursor: FeedCursor,
    /// The cursor after the latest page of the feed that had no events.
    idle: latest::Receiver<FeedCursor>,
    /// Must drop before `_transfer`, because closing the channel ends the thread that it waits for.
    changes: Receiver<Result<Change, WatchError>>,
    _transfer: Transfer,
    connection: Arc<Connection>,
}

/// A change, with the absolute paths that were valid when it happened.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// `Close` for a finished file. On `Rescan`, which any watcher can report, list the files below `path`.
    pub kind: ChangeKind,
    pub file_kind: FileKind,
    pub path: PathBuf,
    /// The source of a rename or an exchange.
    pub from: Option<PathBuf>,
    pub time: SystemTime,
    pub author: Option<Author>,
}

impl Watcher {
    /// Waits for the next event. No event is lost when this returns an error.
    pub fn recv(&mut self) -> Result<Event> {
        loop {
            if let Some(event) = self.recv_timeout(Duration::MAX)? {
                return Ok(event);
            }
        }
    }

    /// Like [`Watcher::recv`], but returns `None` after `timeout`.
    pub fn recv_timeout(&mut self, timeout: Duration) -> Result<Option<Event>> {
        let changes = &mut self.changes;
        let received = self.connection.run(&self.path, async |_| {
            let received = tokio::time::timeout(timeout, changes.recv()).await.ok();
            received.map(|change| Ok(change.context("the watcher has panicked")??)).transpose()
        })?;
        let Some(change) = received else { return Ok(None) };
        self.cursor = change.cursor;
        let path = |path: Bytes| PathBuf::from(OsStr::from_bytes(&path));
        Ok(Some(Event {
            kind: change.kind,
            file_kind: change.file_kind,
            path: path(change.path),
            from: change.from.map(path),
            time: SystemTime::from(change.time),
            author: change.author,
        }))
    }

    /// The position in the feed. Save it as text once you have processed the events so far. A watch that resumes there
    /// misses no later event, but may repeat some. It also advances without events: save it now and then, so that it
    /// does not expire.
    pub fn cursor(&self) -> FeedCursor {
        std::cmp::max_by_key(self.cursor, *self.idle.borrow(), |cursor| cursor.number)
    }

    pub(super) fn start(
        connection: &Arc<Connection>,
        path: &OsStr,
        since: Option<FeedCursor>,
        select: Select,
    ) -> Result<Watcher> {
        // Each watcher needs its own session, because a session can wait for only one page of the feed.
        let (login, watch) = connection.run(path, async |_| {
            let login = connection.log_in().await?;
            let watch = Box::pin(Watch::open(&login, path, since, select, Folders::Included)).await;
            if watch.is_err() {
                login.close().await;
            }
            Ok((login, watch?))
        })?;
        let (cursor, (sender, changes)) = (watch.cursor(), channel(1));
        let (idle_sender, idle) = latest::channel(cursor);
        let (shared, watched) = (Arc::clone(connection), path.to_owned());
        // Read the feed on another thread. If a timeout cancelled the request, a caller that polls faster than a round
        // trip would get nothing.
        let transfer = Transfer::start(move || {
            shared.run(&watched, async |_| {
                tokio::select! {
                    () = forward(watch, &sender, &idle_sender) => {}
                    () = sender.closed() => {}
                }
                login.close().await;
                Ok(())
            })
        })?;
        Ok(Watcher {
            path: path.to_owned(),
            cursor,
            idle,
            changes,
            _transfer: transfer,
            connection: Arc::clone(connection),
        })
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Watcher").field("path", &self.path).field("cursor", &self.cursor()).finish_non_exhaustive()
    }
}

async fn forward(mut watch: Watch, sender: &Sender<Result<Change, WatchError>>, idle: &latest::Sender<FeedCursor>) {
    // The channel's only slot is free once the caller has every earlier event, so `idle` never skips an unread event.
    while let Ok(slot) = sender.reserve().await {
        slot.send(next_change(&mut watch, idle).await);
    }
}

async fn next_change(watch: &mut Watch, idle: &latest::Sender<FeedCursor>) -> Result<Change, WatchError> {
    while let Some(cursor) = watch.skip_empty_page().await? {
        idle.send_replace(cursor);
    }
    watch.next().await
}
