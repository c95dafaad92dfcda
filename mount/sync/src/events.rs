//! Collects the paths that inotify and the change feed name. Events only say where to scan.

mod departures;
mod freshness;
mod retry;
mod waiters;
mod watcher;

pub use {departures::*, freshness::*, retry::*, waiters::*, watcher::*};

use crate::model::{RelPath, Scope, is_reserved};
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_client::{CallError, Client};
use kfs_engines::remote::{PAGE_INTERVAL, hide_temporary};
use kfs_sys::socket::Channel;
use proto::NamespaceId;
use proto::message::{Change, ChangeKind, FeedCursor, FeedRequest, FeedResponse, FileKind};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A round starts after this long without local events, so that it sees a whole save.
const QUIET: Duration = Duration::from_millis(25);
const MAX_DEBOUNCE: Duration = Duration::from_millis(300);
const FEED_RETRY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Events {
    queue: Mutex<Queue>,
    added: Notify,
    departures: Mutex<Departures>,
}

#[derive(Default)]
pub struct Queue {
    pub scope: Scope,
    pub requests: BTreeSet<Request>,
    /// The `kfs flush` commands that wait for a full scan.
    pub flushes: Waiters,
    /// Another command, such as `kfs snapshot create`, has begun to wait.
    pub has_new_waiter: bool,
    /// The `kfs status` commands that wait for the scan of a path.
    pub askers: Vec<(Channel, RelPath)>,
    pub feed: FeedEvents,
    quiet_at: Option<Instant>,
}

/// A user's command to a running sync.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum Request {
    AllowDeletes,
    UndoDeletes,
    AllowUploads,
    Revert,
}

impl Events {
    pub fn push(&self, add: impl FnOnce(&mut Queue)) {
        let mut queue = self.queue();
        add(&mut queue);
        queue.scope.limit();
        self.added.notify_one();
    }

    pub fn queue(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }

    pub(crate) fn departures(&self) -> MutexGuard<'_, Departures> {
        lock(&self.departures)
    }

    pub fn is_empty(&self) -> bool {
        let queue = self.queue();
        queue.scope.is_empty() && queue.requests.is_empty()
    }

    /// Waits for events, at most until the deadline, and then for a pause between them.
    pub async fn wait(&self, deadline: Instant) {
        while self.is_empty() && tokio::time::timeout_at(deadline, self.added.notified()).await.is_ok() {}
        let latest = Instant::now() + MAX_DEBOUNCE;
        let quiet_at = || self.queue().quiet_at.filter(|at| Instant::now() < *at && *at < latest);
        while let Some(at) = quiet_at() {
            tokio::time::sleep_until(at).await;
        }
    }

    pub fn rescan(&self, tree: RelPath) {
        self.push(|queue| queue.scope.add_tree(tree));
    }

    pub fn changed_locally(&self, path: &[u8], is_tree: bool) {
        self.queue().quiet_at = Some(Instant::now() + QUIET);
        let add = if is_tree { Scope::add_tree } else { Scope::add_entry };
        if !path.split(|byte| *byte == b'/').any(is_reserved) {
            self.push(|queue| add(&mut queue.scope, RelPath::new(path)));
        }
    }

    /// `paths` are those of the change that are in the folder, its source first.
    fn changed_remotely(&self, feed: NamespaceId, change: &Change, paths: &[RelPath]) {
        // Another machine touches the root when its user has confirmed a deletion.
        let is_entry = change.kind == ChangeKind::Attributes && !paths.iter().any(RelPath::is_root);
        let add = if is_entry { Scope::add_entry } else { Scope::add_tree };
        self.push(|queue| {
            paths.iter().for_each(|path| add(&mut queue.scope, path.clone()));
            match paths {
                [from, to] if (change.kind, change.file_kind) == (ChangeKind::Rename, FileKind::Dir) => queue
                    .feed
                    .add_rename(DirRename { feed, number: change.cursor.number, from: from.clone(), to: to.clone() }),
                _ => paths.iter().for_each(|path| queue.feed.add_change(path.clone())),
            }
        });
    }
}

/// Runs `chore` whenever it is `due`, until `work` ends.
pub async fn repeat_during<T>(work: impl Future<Output = T>, due: impl Fn() -> Instant, chore: impl Fn()) -> T {
    let mut work = Box::pin(work);
    loop {
        match tokio::time::timeout_at(due(), &mut work).await {
            Ok(result) => return result,
            Err(_) => chore(),
        }
    }
}

/// Queues the remote changes below `root`, which is `local` in the folder, until the client closes.
pub async fn follow_feed(client: Client, root: Bytes, local: RelPath, mut after: FeedCursor, events: Arc<Events>) {
    loop {
        match client.requests().feed(FeedRequest::Changes { after, path: root.clone(), wait: true }).await {
            Ok(FeedResponse::Page { changes, next, is_head }) => {
                for change in changes.into_iter().filter_map(hide_temporary) {
                    let paths = change.from.iter().chain([&change.path]).filter_map(|path| {
                        let above_root = || Change::relative(path, &root).map(|_| &b""[..]);
                        let path = Change::relative(&root, path).or_else(above_root)?;
                        let is_hidden = path.split(|byte| *byte == b'/').any(is_reserved);
                        (!is_hidden).then(|| if path.is_empty() { local.clone() } else { local.join(path) })
                    });
                    events.changed_remotely(client.namespace(), &change, &Vec::from_iter(paths));
                }
                after = next;
                if is_head {
                    tokio::time::sleep(PAGE_INTERVAL).await;
                }
            }
            Err(CallError::Closed) => return,
            // The scan replaces the missed changes, or reports the error.
            _ => {
                after = client.requests().feed_head().await.map_or(after, |(head, _)| head);
                events.push(|queue| {
                    queue.scope.add_tree(local.clone());
                    queue.feed.add_change(local.clone());
                });
                tokio::time::sleep(FEED_RETRY).await;
            }
        }
    }
}
