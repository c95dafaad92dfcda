//! Lets `--once` skip the remote listings if the feed reports no change in the folder since the previous run.

use crate::model::RelPath;
use crate::state::{Note, State};
use bytes::Bytes;
use kfs_engines::error::Result;
use kfs_engines::remote::bookmark::{Bookmark, CatchUp};
use kfs_engines::remote::session::Session;
use proto::Epoch;
use proto::message::FeedCursor;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Listing the folder is probably faster than reading more of the feed.
const MAX_PAGES: u64 = 4;

/// Unless the feed has a change after `cursor`, the base with this number of commits describes the remote side.
#[derive(PartialEq, Serialize, Deserialize)]
struct Saved {
    cursor: FeedCursor,
    epoch: Epoch,
    commits: u64,
    /// The trees that the base does not describe.
    hidden: BTreeSet<RelPath>,
}

/// A place in the feed before this run's first listing.
pub struct Resume(Bookmark);

impl Resume {
    /// `root` is the folder's path in the feed. If nothing has changed, also returns the trees that need a listing anyway.
    pub async fn begin(
        session: &Session,
        root: Bytes,
        state: &mut State,
    ) -> Result<(Resume, Option<BTreeSet<RelPath>>)> {
        let stored = state.load::<Option<Saved>>(Note::Bookmark)?.filter(|it| it.commits == state.meta().commits);
        let Some(Saved { cursor, epoch, hidden, .. }) = stored else {
            return Ok((Resume(Bookmark::now(session).await?), None));
        };
        Ok(match (Bookmark { cursor, epoch }).catch_up(session, root, MAX_PAGES, |_| ControlFlow::Break(())).await? {
            CatchUp::Complete(bookmark) => (Resume(bookmark), Some(hidden)),
            CatchUp::Incomplete(bookmark) => (Resume(bookmark), None),
        })
    }

    /// Call this after a run that has left nothing to do.
    pub fn save(&self, hidden: BTreeSet<RelPath>, state: &mut State) -> Result<()> {
        let bookmark =
            Some(Saved { cursor: self.0.cursor, epoch: self.0.epoch, commits: state.meta().commits, hidden });
        if state.load::<Option<Saved>>(Note::Bookmark)? != bookmark {
            state.store(Note::Bookmark, &bookmark)?;
        }
        Ok(())
    }
}
