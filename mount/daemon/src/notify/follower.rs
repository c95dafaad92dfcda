//! Reads one namespace's feed and delivers its events. After an outage it continues where it stopped.

use super::dirs::Dirs;
use super::items::{Item, ItemKind, in_two_rounds};
use super::planner::{Plan, Planner};
use super::script::{Event, EventKind};
use super::{Notifier, RETRY_INTERVAL};
use anyhow::Context;
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_client::Client;
use kfs_engines::remote::session::Session;
use kfs_engines::remote::{RemoteError, Tree};
use kfs_engines::watch::{Arrival, Feed, MovedTree, Select, WatchError, join};
use kfs_fs::ROOT;
use proto::Ino;
use proto::message::{Change, ChangeKind, FileKind, Listed};
use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const ITEMS_IN_FLIGHT: usize = 128;
/// A recursive watcher gets this long, and so many round trips, to add its watches to a new directory.
const WATCH_DELAY: Duration = Duration::from_millis(100);
const WATCH_ROUND_TRIPS: u64 = 6;

/// The reader of one namespace's change feed.
pub struct Follower {
    notifier: Arc<Notifier>,
    feed: Feed,
    tree: Tree,
    dirs: Dirs,
    has_new_dirs: bool,
}

impl Follower {
    /// Opens a session and the change feed for `root`, which is the mounted directory or a share's root.
    pub async fn open(notifier: Arc<Notifier>, root: Ino) -> anyhow::Result<Follower> {
        let mounted = notifier.volumes.root();
        let (client, number) = match root == mounted.mounted_dir() {
            true => (mounted.client().sibling().await?, ROOT),
            false => (notifier.volumes.home().open_share(root.namespace(), None).await?, root.0),
        };
        client.requests().skip_recalls();
        let tree = Tree::live(Session(client.clone()), root);
        let feed = open_feed(&client, &tree).await;
        if feed.is_err() {
            client.close().await;
        }
        let feed = feed?;
        let dirs = Dirs::new(notifier.emitter.clone(), tree.clone(), number, feed.path.clone());
        Ok(Follower { notifier, feed, tree, dirs, has_new_dirs: false })
    }

    pub async fn run(&mut self) {
        loop {
            match self.next_page().await {
                Ok(()) => {}
                Err(error @ (WatchError::Expired(_) | WatchError::Diverged(_))) => self.start_over(error).await,
                Err(error) => back_off(error).await,
            }
        }
    }

    pub async fn close(self) {
        self.feed.client.close().await;
    }

    async fn next_page(&mut self) -> Result<(), WatchError> {
        let mut page = self.feed.read(true).await?;
        self.feed.advance(&page);
        if page.changes.iter().any(changes_dir_paths) {
            self.dirs.reset(self.feed.path.clone());
        }
        let moved =
            page.changes.iter().enumerate().find_map(|(at, change)| Some((at, moved_to(change, &self.feed.path)?)));
        if let Some((at, path)) = &moved {
            // The server has filtered the rest of the page by the old path.
            (self.feed.after, self.feed.path) = (page.changes[*at].cursor, path.clone());
            page.changes.truncate(*at);
        }
        // Skip this mount's own changes, which the kernel has already reported.
        page.changes.retain(|change| !self.notifier.own_times.contains(change.time));
        let rounds = in_two_rounds(page.changes.iter());
        for items in rounds {
            for walk in self.deliver(&items).await {
                self.deliver_tree(walk).await?;
            }
            if std::mem::take(&mut self.has_new_dirs) {
                sleep(
                    WATCH_DELAY + Duration::from_millis(WATCH_ROUND_TRIPS * self.feed.client.health().trips().least_ms),
                )
                .await;
            }
        }
        if page.changes.iter().any(|change| change.kind == ChangeKind::Rescan) {
            self.touch_all().await;
        }
        if let Some((_, path)) = moved {
            self.dirs.reset(path);
        }
        Ok(())
    }

    /// Emits the events for `items`. Returns the moved directories, whose files are still to be reported.
    async fn deliver(&mut self, items: &[Item]) -> Vec<MovedTree> {
        let mut walks = Vec::new();
        for items in items.chunks(ITEMS_IN_FLIGHT) {
            let plans = loop {
                match self.plan(items).await {
                    Ok(plans) => break plans,
                    Err(error) => back_off(error).await,
                }
            };
            let mut events = Vec::new();
            for plan in plans {
                match plan {
                    Plan::Events(more) => events.extend(more),
                    Plan::Walk(walk) => walks.push(*walk),
                }
            }
            self.has_new_dirs |= events
                .iter()
                .any(|event| matches!(event.kind, EventKind::Create(FileKind::Dir) | EventKind::MoveTo(_)));
            self.notifier.emitter.emit(events).await;
        }
        walks
    }

    async fn deliver_tree(&mut self, mut walk: MovedTree) -> Result<(), WatchError> {
        while !walk.is_done() {
            let files = walk.next_files(&self.tree, |dir| self.planner().is_held(dir)).await;
            match files {
                Ok(files) => {
                    let item = |path| Item { kind: ItemKind::Arrived(Arrival::Written, self.feed.after), path };
                    let items = Vec::from_iter(files.into_iter().map(item));
                    self.deliver(&items).await;
                }
                Err(error @ (WatchError::Expired(_) | WatchError::Diverged(_))) => return Err(error),
                Err(error) => back_off(error).await,
            }
        }
        Ok(())
    }

    async fn plan(&mut self, items: &[Item]) -> Result<Vec<Plan>, WatchError> {
        let mut paths = Vec::new();
        for item in items {
            paths.push(item.path.clone());
            if let ItemKind::DirMovedFrom(from) = &item.kind {
                paths.push(from.clone());
            }
        }
        self.dirs.load(&paths).await?;
        let planner = self.planner();
        let plans = Vec::from_iter(items.iter().map(|item| planner.plan(item)));
        try_join_all(plans).await
    }

    fn planner(&self) -> Planner<'_> {
        Planner { notifier: &self.notifier, feed: &self.feed, tree: &self.tree, dirs: &self.dirs }
    }

    async fn start_over(&mut self, cause: WatchError) {
        let Ok(feed) = open_feed(&self.feed.client, &self.tree).await else { return back_off(cause).await };
        tracing::warn!("events were lost, because {cause}; rescan the watched directories");
        self.dirs.reset(feed.path.clone());
        self.feed = feed;
        self.touch_all().await;
    }

    /// Tells every watch in the namespace that it may have missed events.
    pub async fn touch_all(&self) {
        let mut dirs = self.notifier.emitter.names().dirs();
        dirs.retain(|dir| *dir == self.dirs.root() || Ino(*dir).namespace() == self.tree.root.namespace());
        let touch = |dir| Event { kind: EventKind::Touch, place: (dir, Bytes::new()), outdated: None };
        let events = Vec::from_iter(dirs.into_iter().map(touch));
        self.notifier.emitter.emit(events).await;
    }
}

/// The feed of the tree's root, under the path that the root has now.
async fn open_feed(client: &Client, tree: &Tree) -> anyhow::Result<Feed> {
    let (mut feed, mut dir) = (Feed::open(client.clone(), Bytes::new(), Select::Finished).await?, tree.root);
    while dir != client.root() {
        let attr = tree.linked_inode(OsStr::new("the mounted directory"), dir).await?;
        let (parent, mut name) =
            (attr.and_then(|attr| attr.parent).context("the mounted directory was removed")?, None);
        let find = |entry: Listed| {
            if entry.attr.ino == dir {
                name = Some(entry.name);
            }
            Ok::<_, RemoteError>(())
        };
        tree.each_entry(parent, find).await?;
        (feed.path, dir) = (join(name.context("the mounted directory is moving")?.as_bytes(), &feed.path), parent);
    }
    Ok(feed)
}

fn changes_dir_paths(change: &Change) -> bool {
    change.kind == ChangeKind::Exchange || change.file_kind == FileKind::Dir && change.kind != ChangeKind::Attributes
}

/// The new path of `dir`, if the change moves it.
fn moved_to(change: &Change, dir: &[u8]) -> Option<Bytes> {
    let from = change.from.as_ref()?;
    let follow = |from: &[u8], to: &[u8]| Change::relative(from, dir).map(|below| join(to, below));
    follow(from, &change.path).or_else(|| follow(&change.path, from).filter(|_| change.kind == ChangeKind::Exchange))
}

/// Waits before a retry. Logs only at debug level, because the client reports an outage itself.
async fn back_off(error: WatchError) {
    tracing::debug!("events are delayed: {error}");
    sleep(RETRY_INTERVAL).await;
}
