//! Reads a change feed page by page. A session can wait for only one page at a time.

use super::{Folders, Select, WatchError, feed_error};
use crate::remote::PAGE_INTERVAL;
use bytes::Bytes;
use kfs_client::{CallError, Client};
use proto::message::{Change, FeedCursor, FeedRequest, FeedResponse};

pub struct Feed {
    pub client: Client,
    pub path: Bytes,
    pub after: FeedCursor,
    pub(super) select: Select,
    pub(super) folders: Folders,
    is_at_head: bool,
}

pub struct Page {
    pub changes: Vec<Change>,
    next: FeedCursor,
    pub(super) is_head: bool,
}

impl Feed {
    /// Starts after the latest change of the client's namespace.
    pub async fn open(client: Client, path: Bytes, select: Select) -> Result<Feed, WatchError> {
        Feed::open_with(client, path, select, Folders::Omitted).await
    }

    pub(super) async fn open_with(
        client: Client,
        path: Bytes,
        select: Select,
        folders: Folders,
    ) -> Result<Feed, WatchError> {
        let request = match folders {
            Folders::Included => FeedRequest::HeadWithShares,
            Folders::Omitted => FeedRequest::Head { since: None },
        };
        let FeedResponse::Head { cursor, .. } = client.requests().feed(request).await.map_err(feed_error)? else {
            return Err(feed_error(CallError::WrongAnswer { op: "feed" }));
        };
        Ok(Feed { client, path, after: cursor, select, folders, is_at_head: false })
    }

    /// Another reader of this feed.
    pub(super) fn fork(&self, path: Bytes, after: FeedCursor) -> Feed {
        Feed { client: self.client.clone(), path, after, is_at_head: false, ..*self }
    }

    /// Reads the next page, starting at the same cursor until [`Feed::advance`]. With `wait`, it waits for a change,
    /// even through an outage.
    pub async fn read(&self, wait: bool) -> Result<Page, WatchError> {
        if wait && self.is_at_head {
            tokio::time::sleep(PAGE_INTERVAL).await;
        }
        let after = self.after;
        let path = self.path.clone();
        let has_closes = self.select == Select::Finished;
        let request = match self.folders {
            Folders::Included => FeedRequest::ChangesWithShares { after, path, wait, has_closes },
            Folders::Omitted if has_closes => FeedRequest::ChangesAndCloses { after, path, wait },
            Folders::Omitted => FeedRequest::Changes { after, path, wait },
        };
        match self.client.requests().feed(request).await.map_err(feed_error)? {
            FeedResponse::Page { changes, next, is_head } => Ok(Page { changes, next, is_head }),
            FeedResponse::Expired => Err(WatchError::Expired(after)),
            _ => Err(WatchError::Diverged(after)),
        }
    }

    pub fn advance(&mut self, page: &Page) {
        self.after = page.next;
        self.is_at_head = page.is_head;
    }
}

pub(super) async fn has_cursor(client: &Client, cursor: FeedCursor) -> Result<bool, WatchError> {
    let response = client.requests().feed(FeedRequest::Head { since: Some(cursor) }).await.map_err(feed_error)?;
    Ok(matches!(response, FeedResponse::Head { .. }))
}
