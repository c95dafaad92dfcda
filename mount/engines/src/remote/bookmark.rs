//! A place in a namespace's change feed, from which a later run learns what has changed.

use super::session::{Session, SessionError};
use bytes::Bytes;
use proto::Epoch;
use proto::message::{Change, FeedCursor, FeedRequest, FeedResponse};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use std::time::Duration;

/// A mount that sleeps holds up a barrier for the whole namespace, but a listing only in its own directories.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// The rows of the feed that one request examines.
const PAGE_ROWS: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Bookmark {
    pub cursor: FeedCursor,
    /// A server that has lost the changes after the cursor reports none, but has a new epoch.
    pub epoch: Epoch,
}

pub enum CatchUp {
    /// The caller has seen every change up to this bookmark.
    Complete(Bookmark),
    /// The caller must list what it needs. The bookmark precedes those listings.
    Incomplete(Bookmark),
}

impl Bookmark {
    /// Starts the namespace's feed, if it has none.
    pub async fn now(session: &Session) -> Result<Bookmark, SessionError> {
        let (cursor, epoch) = session.client().requests().feed_head().await?;
        Ok(Bookmark { cursor, epoch })
    }

    /// Passes on the changes that affect `path`, if they take at most `max_pages` requests.
    pub async fn catch_up(
        self,
        session: &Session,
        path: Bytes,
        max_pages: u64,
        mut visit: impl FnMut(Change) -> ControlFlow<()>,
    ) -> Result<CatchUp, SessionError> {
        // A listing would have waited for the changes that mounts have not sent yet.
        let barrier = tokio::time::timeout(BARRIER_TIMEOUT, session.barrier());
        let (head, barrier) = tokio::join!(Bookmark::now(session), barrier);
        let head = head?;
        let has_all_changes = barrier.ok().transpose()?.is_some();
        let rows = head.cursor.number.saturating_sub(self.cursor.number);
        if !has_all_changes || head.epoch != self.epoch || rows > max_pages * PAGE_ROWS {
            return Ok(CatchUp::Incomplete(head));
        }
        let mut after = self.cursor;
        for _ in 0..max_pages {
            let request = FeedRequest::Changes { after, path: path.clone(), wait: false };
            let FeedResponse::Page { changes, next, is_head } = session.client().requests().feed(request).await? else {
                break;
            };
            if changes.into_iter().try_for_each(&mut visit).is_break() {
                break;
            }
            if is_head {
                return Ok(CatchUp::Complete(Bookmark { cursor: next, ..head }));
            }
            after = next;
        }
        Ok(CatchUp::Incomplete(head))
    }
}
