//! Notices when a watched path stops leading into its share. The share's own feed cannot tell.

use super::{Feed, Select, WatchError};
use crate::remote::Remote;
use proto::message::{Change, ChangeKind, FileKind};
use std::ffi::OsStr;
use std::time::Duration;
use tokio::task::JoinSet;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A task that ends when the link to a share, or a directory above that link, is moved or removed.
pub struct ShareLink(JoinSet<()>);

impl ShareLink {
    /// Starts watching the link at `root`, the path of the watched namespace. `None` if that is no link.
    pub async fn follow(home: &Remote, root: &OsStr) -> Result<Option<ShareLink>, WatchError> {
        if root == "/" {
            return Ok(None);
        }
        let Some(link) = home.find(root).await?.filter(|found| found.kind == FileKind::Symlink) else {
            return Ok(None);
        };
        let feed = Feed::open(home.client.clone(), home.feed_path(root)?, Select::All).await?;
        let mut task = JoinSet::new();
        // It may have moved before the feed was opened.
        if home.find(root).await?.is_some_and(|found| found.ino == link.ino) {
            task.spawn(wait_for_move(feed));
        }
        Ok(Some(ShareLink(task)))
    }

    pub async fn moved(&mut self) {
        self.0.join_next().await;
    }
}

async fn wait_for_move(mut feed: Feed) {
    loop {
        match feed.read(true).await {
            Ok(page) if page.changes.iter().any(|change| displaces(change, &feed.path)) => return,
            Ok(page) => feed.advance(&page),
            // Only retry here. A lasting failure also affects the share's feed, which reports it.
            Err(WatchError::Remote(_)) => tokio::time::sleep(RETRY_DELAY).await,
            Err(_) => return,
        }
    }
}

/// Whether the change moves, replaces or removes the link or a directory above it.
fn displaces(change: &Change, link: &[u8]) -> bool {
    (change.from.is_some() || change.kind == ChangeKind::Delete)
        && change.paths().any(|path| Change::relative(path, link).is_some())
}
