//! Follows the change feed below one path, for `kfs watch` and the library.
//!
//! A watch that resumes at the cursor of a change misses nothing after that change. It may repeat some.

mod finished;
mod link;
mod moved;
mod saved;

pub use finished::{Arrival, arrivals, is_hidden, is_unclosed};
pub use moved::MovedTree;
pub use saved::SavedCursor;

use crate::remote::session::{Cause, SessionError};
use crate::remote::{PAGE_INTERVAL, Remote, RemoteError, Tree, hide_paths, is_moved};
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_base::escape::printable;
use kfs_client::{CallError, Client};
use link::ShareLink;
use proto::message::{Change, ChangeKind, FeedCursor, FeedRequest, FeedResponse, FileKind};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Select {
    All,
    /// A `Close` for each finished file, and a `Rescan` where the feed cannot name the files.
    Finished,
}

#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    #[error("the cursor {0} has expired")]
    Expired(FeedCursor),
    #[error("the cursor {0} belongs to another tree, or the server was restored to an earlier state")]
    Diverged(FeedCursor),
    #[error("{0} has moved into a share, which has its own cursors")]
    BecameShare(String),
    #[error("the shared folder {0} was moved or removed")]
    ShareMoved(String),
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

impl WatchError {
    /// Whether the watch has lost its place, so that only a scan finds the files that it has missed.
    pub fn is_reset(&self) -> bool {
        !matches!(self, WatchError::Remote(_))
    }

    pub fn is_transient(&self) -> bool {
        let WatchError::Remote(RemoteError::Failed { why: SessionError::Failed(failure), .. }) = self else {
            return false;
        };
        matches!(failure.cause, Cause::Transient)
    }
}

pub struct Watch {
    feed: Feed,
    tree: Tree,
    /// The absolute path of the namespace's root.
    root: Vec<u8>,
    /// The rest of the last page.
    pending: VecDeque<Pending>,
    cursor: FeedCursor,
    stops_at_share: bool,
    link: Option<ShareLink>,
}

/// Reads a feed page by page. A session can wait for only one page at a time.
pub struct Feed {
    pub client: Client,
    pub path: Bytes,
    pub after: FeedCursor,
    select: Select,
    is_at_head: bool,
}

pub struct Page {
    pub changes: Vec<Change>,
    next: FeedCursor,
    is_head: bool,
}

enum Pending {
    Change(Change),
    Tree { change: Change, walk: Box<MovedTree>, files: VecDeque<Bytes> },
    BecameShare,
}

impl Watch {
    /// Starts watching `path`, which is in the namespace of `remote`. With [`Select::Finished`], reads through `remote`
    /// stop recalling delegations.
    pub async fn open(
        remote: &Remote,
        path: &OsStr,
        since: Option<FeedCursor>,
        select: Select,
    ) -> Result<Watch, WatchError> {
        let mut feed = Feed::open(remote.client.clone(), remote.feed_path(path)?, select).await?;
        match since {
            Some(cursor) => feed.after = cursor,
            None => _ = remote.resolve(path).await?,
        }
        if select == Select::Finished {
            remote.client.requests().skip_recalls();
        }
        let (tree, root) = (Tree::clone(remote), remote.root_path(path)?.into_vec());
        Ok(Watch { cursor: feed.after, feed, tree, root, pending: VecDeque::new(), stops_at_share: false, link: None })
    }

    /// Makes the watch fail when its path enters or leaves a share. Nothing else may then wait on the feed of `home`.
    pub async fn stop_at_shares(&mut self, home: &Remote) -> Result<(), WatchError> {
        self.stops_at_share = true;
        self.link = ShareLink::follow(home, OsStr::from_bytes(&self.root)).await?;
        Ok(())
    }

    /// Fails at once if the feed does not have the cursor.
    pub async fn check_cursor(&self) -> Result<(), WatchError> {
        self.feed.read(false).await.map(drop)
    }

    /// Makes a new watch of finished files start with the existing ones, as if they had just been moved here. Until the
    /// last of them, the cursor is an expired one, because no cursor can resume among them.
    pub async fn include_existing(&mut self) -> Result<(), WatchError> {
        let mut arrival =
            Change::new(self.feed.client.now(), ChangeKind::Rename, FileKind::Dir, self.feed.path.clone());
        arrival.cursor = self.feed.after;
        self.pending = self.select(&arrival).await?.into();
        self.cursor = FeedCursor::default();
        Ok(())
    }

    /// The size of the file that is now at a returned change's path. The feed does not record sizes.
    pub async fn size(&self, change: &Change) -> Result<Option<u64>, WatchError> {
        let found = self.tree.find(OsStr::from_bytes(&change.path)).await?;
        Ok(found.filter(|attr| attr.kind == FileKind::File).map(|attr| attr.size))
    }

    /// The place to resume from, once the changes returned so far are processed.
    pub fn cursor(&self) -> FeedCursor {
        self.cursor
    }

    /// Waits for the next change, whose paths are absolute. Cancelling the call loses none.
    pub async fn next(&mut self) -> Result<Change, WatchError> {
        loop {
            match self.next_pending().await? {
                Some(change) => return Ok(change),
                None => self.load_page().await?,
            }
        }
    }

    /// Up to `limit` changes of one page, possibly none. A failed call can be repeated, but a cancelled one loses changes.
    pub async fn next_batch(&mut self, limit: usize) -> Result<Vec<Change>, WatchError> {
        self.skip_empty_page().await?;
        let mut batch = Vec::new();
        while batch.len() < limit {
            match self.next_pending().await {
                Ok(Some(change)) => batch.push(change),
                Err(error) if batch.is_empty() => return Err(error),
                // The next call meets a lasting error again.
                Ok(None) | Err(_) => break,
            }
        }
        Ok(batch)
    }

    async fn next_pending(&mut self) -> Result<Option<Change>, WatchError> {
        let mut change = loop {
            match self.pending.front_mut() {
                None => {
                    self.cursor = self.feed.after;
                    return Ok(None);
                }
                Some(Pending::BecameShare) => {
                    return Err(WatchError::BecameShare(printable(&join(&self.root, &self.feed.path))));
                }
                Some(Pending::Change(change)) => {
                    let change = change.clone();
                    self.pending.pop_front();
                    break change;
                }
                // Reading one file ahead tells whether this one is the last.
                Some(Pending::Tree { walk, files, .. }) if files.len() < 2 && !walk.is_done() => {
                    files.extend(walk.next_files(&self.tree, |_| true).await?);
                }
                Some(Pending::Tree { change, files, .. }) => {
                    let file = files.pop_front().map(|path| derive(change, ChangeKind::Close, path));
                    if files.is_empty() {
                        self.pending.pop_front();
                    }
                    if let Some(file) = file {
                        break file;
                    }
                }
            }
        };
        // One change can finish many files. Only the last of them may advance the cursor.
        if self.pending.front().and_then(Pending::cursor) == Some(change.cursor) {
            change.cursor = self.cursor;
        }
        self.cursor = change.cursor;
        change.path = join(&self.root, &change.path);
        change.from = change.from.map(|from| join(&self.root, &from));
        Ok(Some(change))
    }

    /// Waits for a page if none is pending. If the page has nothing to report, returns the cursor after it.
    pub async fn skip_empty_page(&mut self) -> Result<Option<FeedCursor>, WatchError> {
        if self.pending.is_empty() {
            self.load_page().await?;
        }
        Ok(self.pending.is_empty().then_some(self.feed.after))
    }

    async fn load_page(&mut self) -> Result<(), WatchError> {
        self.cursor = self.feed.after;
        let page = match &mut self.link {
            None => self.feed.read(true).await?,
            Some(link) => tokio::select! {
                biased;
                () = link.moved() => return Err(WatchError::ShareMoved(printable(&self.root))),
                page = self.feed.read(true) => page?,
            },
        };
        let jobs = Vec::from_iter(page.changes.iter().map(|change| self.select(change)));
        let pending = try_join_all(jobs).await?;
        self.pending = pending.into_iter().flatten().collect();
        self.feed.advance(&page);
        Ok(())
    }

    async fn select(&self, change: &Change) -> Result<Vec<Pending>, WatchError> {
        let (client, watched) = (&self.feed.client, &self.feed.path);
        let is_above = |path: &[u8]| Change::relative(path, watched).is_some();
        let is_new_share =
            change.kind == ChangeKind::Exchange && change.from.as_ref().is_some_and(|from| is_moved(split(from).1));
        if self.feed.select == Select::All && !(self.stops_at_share && is_new_share && is_above(&change.path)) {
            return Ok(Vec::from_iter(hide_paths(change.clone(), is_hidden).map(Pending::Change)));
        }
        let rescan = |path: &Bytes| Pending::Change(derive(change, ChangeKind::Rescan, path.clone()));
        if change.kind == ChangeKind::Rescan {
            return Ok(vec![rescan(watched)]);
        }
        if is_new_share {
            return Ok(vec![if is_above(&change.path) { Pending::BecameShare } else { rescan(&change.path) }]);
        }
        let mut pending = Vec::new();
        for (arrival, path) in arrivals(change) {
            let path = if arrival == Arrival::Tree && is_above(&path) { watched.clone() } else { path };
            if Change::relative(watched, &path).is_none() {
                continue;
            }
            let found = match arrival {
                Arrival::Written => None,
                _ => self.tree.find(OsStr::from_bytes(&join(&self.root, &path))).await?,
            };
            match found {
                Some(dir) if arrival == Arrival::Tree && dir.kind == FileKind::Dir => {
                    let walk = Box::new(MovedTree::new(client.clone(), path, dir.ino, change.cursor));
                    pending.push(Pending::Tree { change: change.clone(), walk, files: VecDeque::new() });
                }
                Some(other) if other.kind != FileKind::File || is_unclosed(client, other.ino).await? => {}
                // The entry was moved or removed again, which a later change reports.
                None if arrival == Arrival::Tree => {}
                _ => pending.push(Pending::Change(derive(change, ChangeKind::Close, path))),
            }
        }
        Ok(pending)
    }
}

impl Pending {
    fn cursor(&self) -> Option<FeedCursor> {
        match self {
            Pending::Change(change) | Pending::Tree { change, .. } => Some(change.cursor),
            Pending::BecameShare => None,
        }
    }
}

impl Feed {
    /// Starts after the latest change.
    pub async fn open(client: Client, path: Bytes, select: Select) -> Result<Feed, WatchError> {
        let (after, _) = client.requests().feed_head().await.map_err(feed_error)?;
        Ok(Feed { client, path, after, select, is_at_head: false })
    }

    /// Reads the next page, starting at the same cursor until [`Feed::advance`]. With `wait`, it waits for a change,
    /// even through an outage.
    pub async fn read(&self, wait: bool) -> Result<Page, WatchError> {
        if wait && self.is_at_head {
            tokio::time::sleep(PAGE_INTERVAL).await;
        }
        let (after, path) = (self.after, self.path.clone());
        let request = match self.select {
            Select::All => FeedRequest::Changes { after, path, wait },
            Select::Finished => FeedRequest::ChangesAndCloses { after, path, wait },
        };
        match self.client.requests().feed(request).await.map_err(feed_error)? {
            FeedResponse::Page { changes, next, is_head } => Ok(Page { changes, next, is_head }),
            FeedResponse::Expired => Err(WatchError::Expired(after)),
            _ => Err(WatchError::Diverged(after)),
        }
    }

    pub fn advance(&mut self, page: &Page) {
        (self.after, self.is_at_head) = (page.next, page.is_head);
    }
}

/// Joins two paths, either of which may be empty.
pub fn join(dir: &[u8], below: &[u8]) -> Bytes {
    let needs_slash = !(dir.is_empty() || below.is_empty() || dir.ends_with(b"/"));
    [dir, if needs_slash { &b"/"[..] } else { &[] }, below].concat().into()
}

/// The directory and the last name of a feed's path.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    path.iter().rposition(|byte| *byte == b'/').map_or((&path[..0], path), |slash| (&path[..slash], &path[slash + 1..]))
}

fn feed_error(error: CallError) -> WatchError {
    RemoteError::call(OsStr::new("the change feed"))(error).into()
}

/// A `Close` or `Rescan` with the cursor, time and author of its cause.
fn derive(cause: &Change, kind: ChangeKind, path: Bytes) -> Change {
    let file_kind = if kind == ChangeKind::Close { FileKind::File } else { FileKind::Dir };
    let mut change = Change::new(cause.time, kind, file_kind, path);
    (change.cursor, change.author) = (cause.cursor, cause.author.clone());
    change
}

/// Asserts that the future of [`Watch::next`] is `Send`, so that programs can run a watch on any thread.
const _: fn(&mut Watch) -> Box<dyn Send + '_> = |watch| Box::new(watch.next());
