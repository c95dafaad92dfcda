//! Follows the change feed below one path, for `kfs watch` and the library.
//!
//! A watch that resumes at the cursor of a change misses nothing after that change. It may repeat some.

mod feed;
mod finished;
mod link;
mod moved;
mod saved;

pub use feed::{Feed, Page};
pub use finished::{Arrival, arrivals, is_hidden, is_unclosed};
pub use moved::MovedTree;
pub use saved::SavedCursor;

use crate::error::{Error, Kind};
use crate::remote::{Entry, Remote, RemoteError, Tree, hide_paths, is_moved};
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_base::escape::printable;
use kfs_client::CallError;
use link::ShareLink;
use proto::message::{Change, ChangeKind, FeedCursor, FileKind, Refusal};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Select {
    All,
    /// A `Close` for each finished file, and a `Rescan` where the feed cannot name the files.
    Finished,
}

/// Whether a watch in a home reports the changes in its shared folders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Folders {
    Included,
    Omitted,
}

#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    #[error("the cursor {0} has expired")]
    Expired(FeedCursor),
    #[error("the cursor {0} belongs to another tree, or the server was restored to an earlier state")]
    Diverged(FeedCursor),
    #[error("{0} has moved into a share, which has its own cursors")]
    BecameShare(String),
    #[error("the shared folder {0} was moved, removed or given away")]
    ShareMoved(String),
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

impl From<WatchError> for Error {
    fn from(error: WatchError) -> Error {
        match error {
            WatchError::Remote(error) => error.into(),
            WatchError::Expired(_)
            | WatchError::Diverged(_)
            | WatchError::BecameShare(_)
            | WatchError::ShareMoved(_) => Error::with_source(Kind::CursorLost, error),
        }
    }
}

impl WatchError {
    /// Whether the watch has lost its place, so that only a scan finds the files that it has missed.
    pub fn is_reset(&self) -> bool {
        !matches!(self, WatchError::Remote(_))
    }

    pub fn is_transient(&self) -> bool {
        matches!(self, WatchError::Remote(RemoteError::Failed { why, .. }) if why.kind().is_outage())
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
    link: Option<ShareLink>,
    /// A directory was walked since the watch last reached the head of the feed.
    has_walked: bool,
}

enum Pending {
    Change(Change),
    /// The walk of a directory that has arrived, in the namespace of `tree`.
    Tree {
        change: Change,
        tree: Box<Tree>,
        walk: Box<MovedTree>,
        files: VecDeque<Bytes>,
    },
    /// A shared folder that such a walk has found.
    Folder {
        change: Change,
        path: Bytes,
    },
    BecameShare,
    FolderEnded(Bytes),
}

impl Watch {
    /// Starts watching `path`. Nothing else may then wait on the feed of `home`. With [`Select::Finished`], reads
    /// through `home` stop recalling delegations.
    pub async fn open(
        home: &Remote,
        path: &OsStr,
        since: Option<FeedCursor>,
        select: Select,
        folders: Folders,
    ) -> Result<Watch, WatchError> {
        // The listing registers the folders that the server does not know yet.
        let list = async { home.own_shares().await.map_err(RemoteError::call(path)) };
        let (mut remote, _) = tokio::try_join!(home.enter(path), list)?;
        if folders == Folders::Included
            && remote.root != home.root
            && let Some(cursor) = since
            && began_in_home(home, &remote, path, cursor).await?
        {
            remote = home.clone();
        }
        let folders = if remote.root == home.root { folders } else { Folders::Omitted };
        let mut feed = Feed::open_with(remote.client.clone(), remote.feed_path(path)?, select, folders).await?;
        match since {
            Some(cursor) => feed.after = cursor,
            None => _ = remote.resolve(path).await?,
        }
        if select == Select::Finished {
            remote.client.requests().skip_recalls();
        }
        let root = remote.root_path(path)?;
        let link = ShareLink::follow(home, &root).await?;
        let tree = Tree::clone(&remote);
        Ok(Watch {
            cursor: feed.after,
            feed,
            tree,
            root: root.into_vec(),
            pending: VecDeque::new(),
            link,
            has_walked: false,
        })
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
        let found = self.find(&change.path).await?;
        Ok(found.filter(|entry| entry.attr.kind == FileKind::File).map(|entry| entry.attr.size))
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
                Some(Pending::FolderEnded(path)) => {
                    return Err(WatchError::ShareMoved(printable(&join(&self.root, path))));
                }
                Some(Pending::Folder { change, path }) => {
                    let change = change.clone();
                    let path = path.clone();
                    let walk = self.arrive(&change, Arrival::Tree, path).await?;
                    self.pending.pop_front();
                    walk.into_iter().for_each(|walk| self.pending.push_front(walk));
                }
                Some(Pending::Change(change)) => {
                    let change = change.clone();
                    self.pending.pop_front();
                    break change;
                }
                // Reading one file ahead tells whether this one is the last.
                Some(Pending::Tree { change, tree, walk, files }) if files.len() < 2 && !walk.is_done() => {
                    self.has_walked = true;
                    files.extend(walk.next_files(tree, |_| true).await?);
                    let change = change.clone();
                    for path in walk.take_folders() {
                        self.pending.insert(1, Pending::Folder { change: change.clone(), path });
                    }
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
        self.has_walked &= !page.is_head;
        self.feed.advance(&page);
        Ok(())
    }

    async fn select(&self, change: &Change) -> Result<Vec<Pending>, WatchError> {
        let watched = &self.feed.path;
        let is_above = |path: &[u8]| Change::relative(path, watched).is_some();
        let is_new_share =
            change.kind == ChangeKind::Exchange && change.from.as_ref().is_some_and(|from| is_moved(split(from).1));
        let is_folder_end = (change.kind, change.file_kind) == (ChangeKind::Rescan, FileKind::Symlink);
        let rescan = |path: &Bytes| Pending::Change(derive(change, ChangeKind::Rescan, path.clone()));
        let is_new_folder = is_new_share && self.feed.folders == Folders::Included;
        // A feed that did not cover the folder then shows a symlink in place of the directory.
        let was_covered = change.file_kind == FileKind::Dir;
        Ok(match self.feed.select {
            // A walk may have lost the directory that the folder replaces.
            _ if is_new_folder && was_covered && !self.has_walked => Vec::new(),
            Select::All if is_new_folder && !self.has_walked => {
                Vec::from_iter(hide_paths(change.clone(), is_hidden).map(Pending::Change))
            }
            _ if is_new_folder => vec![rescan(if is_above(&change.path) { watched } else { &change.path })],
            _ if is_new_share && is_above(&change.path) => vec![Pending::BecameShare],
            _ if is_folder_end && is_above(&change.path) => vec![Pending::FolderEnded(change.path.clone())],
            Select::All => Vec::from_iter(hide_paths(change.clone(), is_hidden).map(Pending::Change)),
            Select::Finished if is_new_share => vec![rescan(&change.path)],
            Select::Finished if change.kind != ChangeKind::Rescan => {
                let mut pending = Vec::new();
                for (arrival, path) in arrivals(change) {
                    let path = if arrival == Arrival::Tree && is_above(&path) { watched.clone() } else { path };
                    if Change::relative(watched, &path).is_some() {
                        pending.extend(self.arrive(change, arrival, path).await?);
                    }
                }
                pending
            }
            Select::Finished if is_hidden(&change.path) => Vec::new(),
            Select::Finished => vec![rescan(if is_above(&change.path) { watched } else { &change.path })],
        })
    }

    /// What to report for the content that `change` has brought to `path`.
    async fn arrive(&self, change: &Change, arrival: Arrival, path: Bytes) -> Result<Option<Pending>, WatchError> {
        let found = match arrival {
            Arrival::Written => None,
            _ => self.find(&join(&self.root, &path)).await?,
        };
        Ok(match found {
            Some(dir) if arrival == Arrival::Tree && dir.is_dir() => {
                let walk = Box::new(MovedTree::after(&self.feed, path, dir.attr.ino, change.cursor));
                Some(Pending::Tree { change: change.clone(), tree: Box::new(dir.tree), walk, files: VecDeque::new() })
            }
            Some(other) if other.attr.kind != FileKind::File => None,
            Some(file) if is_unclosed(file.tree.session.client(), file.attr.ino).await? => None,
            // The entry was moved or removed again, which a later change reports.
            None if arrival == Arrival::Tree => None,
            _ => Some(Pending::Change(derive(change, ChangeKind::Close, path))),
        })
    }

    /// The entry at an absolute path, unless it is in a share that the watch does not cover.
    async fn find(&self, path: &[u8]) -> Result<Option<Entry>, RemoteError> {
        let path = OsStr::from_bytes(path);
        if self.feed.folders == Folders::Omitted || self.tree.names(path)?.is_empty() {
            let found = self.tree.find(path).await?;
            return Ok(found.map(|attr| Entry { tree: self.tree.clone(), path: path.to_owned(), attr }));
        }
        let (child, _) = match Box::pin(self.tree.child_at(path)).await {
            Err(RemoteError::NotFound { .. } | RemoteError::Refused { refusal: Refusal::NotDirectory, .. }) => {
                return Ok(None);
            }
            found => found?,
        };
        let entry = child.open().await?;
        entry.tree.session.client().requests().skip_recalls();
        Ok(Some(entry))
    }
}

impl Pending {
    fn cursor(&self) -> Option<FeedCursor> {
        match self {
            Pending::Change(change) | Pending::Tree { change, .. } | Pending::Folder { change, .. } => {
                Some(change.cursor)
            }
            Pending::BecameShare | Pending::FolderEnded(_) => None,
        }
    }
}

/// Whether the cursor is from a watch that began before `path` was shared. That watch continues in the home's feed.
async fn began_in_home(home: &Remote, share: &Remote, path: &OsStr, cursor: FeedCursor) -> Result<bool, WatchError> {
    if feed::has_cursor(&share.client, cursor).await? {
        return Ok(false);
    }
    let is_folder = match home.child_at(&share.root_path(path)?).await {
        Err(RemoteError::OutsideShares { .. }) => false,
        found => found?.0.folder.is_some(),
    };
    Ok(is_folder && feed::has_cursor(&home.client, cursor).await?)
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
