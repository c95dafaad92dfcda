//! Lets `--once` skip the remote listings if the feed reports no change in the folder since the previous run.

use crate::model::RelPath;
use crate::state::{Note, State};
use anyhow::Result;
use bytes::Bytes;
use futures_util::future::OptionFuture;
use kfs_engines::remote::session::Session;
use proto::Epoch;
use proto::message::{FeedCursor, FeedRequest, FeedResponse};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Listing the folder is probably faster than reading more of the feed.
const MAX_PAGES: usize = 4;

/// Unless the feed has a change after `cursor`, the base with this number of commits describes the remote side.
#[derive(PartialEq, Serialize, Deserialize)]
struct Bookmark {
    cursor: FeedCursor,
    /// A server that has lost the changes after the cursor reports none, but has a new epoch.
    epoch: Epoch,
    commits: u64,
    /// The trees that the base does not describe.
    hidden: BTreeSet<RelPath>,
}

/// A place in the feed before this run's first listing.
pub struct Resume(FeedCursor, Epoch);

impl Resume {
    /// `root` is the folder's path in the feed. If nothing has changed, also returns the trees that need a listing anyway.
    pub async fn begin(
        session: &Session,
        root: Bytes,
        state: &mut State,
    ) -> Result<(Resume, Option<BTreeSet<RelPath>>)> {
        let (requests, stored) = (session.client().requests(), state.load::<Option<Bookmark>>(Note::Bookmark)?);
        let stored = stored.filter(|it| it.commits == state.meta().commits);
        // A listing would have waited for the changes that mounts have not sent yet.
        let barrier = OptionFuture::from(stored.is_some().then(|| session.barrier()));
        let (head, barrier) = tokio::join!(requests.feed_head(), barrier);
        barrier.transpose()?;
        let (head, epoch) = head?;
        if let Some(Bookmark { mut cursor, hidden, .. }) = stored.filter(|it| it.epoch == epoch) {
            for _ in 0..MAX_PAGES {
                match requests.feed(FeedRequest::Changes { after: cursor, path: root.clone(), wait: false }).await? {
                    FeedResponse::Page { changes, next, is_head } if changes.is_empty() => {
                        cursor = next;
                        if is_head {
                            return Ok((Resume(cursor, epoch), Some(hidden)));
                        }
                    }
                    _ => break,
                }
            }
        }
        Ok((Resume(head, epoch), None))
    }

    /// Call this after a run that has left nothing to do.
    pub fn save(&self, hidden: BTreeSet<RelPath>, state: &mut State) -> Result<()> {
        let bookmark = Some(Bookmark { cursor: self.0, epoch: self.1, commits: state.meta().commits, hidden });
        if state.load::<Option<Bookmark>>(Note::Bookmark)? != bookmark {
            state.store(Note::Bookmark, &bookmark)?;
        }
        Ok(())
    }
}
