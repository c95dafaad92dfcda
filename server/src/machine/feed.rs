//! Serves the change feed: each namespace's changes in order, with their paths.
//!
//! A namespace has no feed until a client asks for it. Reading the feed recalls no delegation, but a reply waits for
//! the invalidations of the changes in it, so that a watcher finds them on every mount.

mod names;
mod record;

use super::Machine;
use super::authors::MAX_AUTHOR_BYTES;
use super::command::respond;
use super::features::Feature;
use super::promise::To;
use super::rows::{AuthorId, Key, Turn, decode, table};
use bytes::Bytes;
use proto::message::{Change, ChangeKind, FeedCursor, FeedRequest, FeedResponse, Outcome, Promise, Refusal, Response};
use proto::{Ino, LogTime, NamespaceId, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Rows that one request reads. With field names, they fit one record.
const PAGE_ROWS: u64 = 1000;
const PAGE_BYTES: usize = 256 << 10;

/// The parked request of each session. Ended sessions are dropped when the next request parks.
pub type Watchers = BTreeMap<NamespaceId, BTreeMap<SessionId, RequestNo>>;

#[derive(Default, Serialize, Deserialize)]
struct FeedRow {
    /// The next directory entry to index. Recording starts once there is none.
    index_from: Option<Bytes>,
    /// Changes after this number, up to the head, have rows.
    dropped: u64,
    head: FeedCursor,
    bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct ChangeRow {
    change: Change,
    logged: LogTime,
    /// One of the leases that the change invalidated.
    lease: Promise,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    author: Option<AuthorId>,
}

impl Machine {
    pub(super) fn answer_feed(&mut self, turn: &mut Turn, to: To, request: &FeedRequest) {
        // Feed readers cache nothing. With leases, a laptop that goes to sleep would stall every writer.
        if let Some(session) = self.live.sessions.get_mut(&to.session) {
            session.barred_until = LogTime(u64::MAX);
        }
        let (result, payload) = match turn.read_feed(request).transpose() {
            Some(response) => respond(response.map(Response::Feed)),
            None => (self.park_watcher(turn, to), Bytes::new()),
        };
        self.answer(turn, to, result, payload, false);
    }

    /// Tells the namespace's parked readers to ask again.
    pub(super) fn wake_watchers(&mut self, turn: &mut Turn) {
        for (session, number) in self.live.v2.watchers.remove(&turn.ctx.namespace).unwrap_or_default() {
            self.decide(turn, session, number, Err(Refusal::Again), &[]);
        }
    }

    fn park_watcher(&mut self, turn: &mut Turn, to: To) -> Result<Outcome, Refusal> {
        if !self.may_park(to.session) {
            return Err(Refusal::Again);
        }
        let watchers = self.live.v2.watchers.entry(turn.ctx.namespace).or_default();
        watchers.retain(|session, _| self.live.sessions.contains_key(session));
        if let Some(previous) = watchers.insert(to.session, to.number).filter(|number| *number != to.number) {
            // A resent request may have been renumbered, so its old number can be unknown to the client.
            self.decide(turn, to.session, previous, Err(Refusal::Cancelled), &[]);
        }
        Ok(Outcome::Waiting)
    }
}

impl Turn<'_> {
    /// Returns `None` if the request has to park.
    fn read_feed(&mut self, request: &FeedRequest) -> Result<Option<FeedResponse>, Refusal> {
        let Some(feed) = self.start_feed() else { return Ok(Some(FeedResponse::Indexing)) };
        Ok(match request {
            FeedRequest::Head { since } => since
                .and_then(|cursor| self.reject_cursor(&feed, cursor))
                .or(Some(FeedResponse::Head { cursor: feed.head, epoch: self.ctx.at.epoch })),
            FeedRequest::Changes { after, wait: true, .. } if *after == feed.head => None,
            FeedRequest::Changes { after, path, .. } => {
                self.reject_cursor(&feed, *after).or_else(|| Some(self.feed_page(&feed, *after, path)))
            }
            _ => return Err(Refusal::NotUnderstood),
        })
    }

    /// Does one step of indexing, if needed. Returns the feed once it records.
    fn start_feed(&mut self) -> Option<FeedRow> {
        let key = feed_key(self.ctx.namespace);
        let mut feed = self.rows.get(&key).unwrap_or_else(|| {
            let hash = u64::from_le_bytes(*self.ctx.by.0.first_chunk().expect("an id has 16 bytes"));
            // The session id is random, so no other cluster accepts this feed's cursors.
            FeedRow { index_from: Some(Bytes::new()), head: FeedCursor::new(0, hash), ..FeedRow::default() }
        });
        if let Some(from) = feed.index_from.take() {
            self.update_timeline(|timeline| timeline.has_feed = true);
            feed.index_from = self.index_names(&from);
            if feed.index_from.is_none() {
                // The first cursor needs a row.
                let start = Change::new(self.ctx.time, ChangeKind::Rescan, proto::message::FileKind::Dir, Bytes::new());
                self.append_change(&mut feed, start, Promise::Dir(Ino::root(self.ctx.namespace)));
            }
            self.rows.put(&key, &feed);
        }
        feed.index_from.is_none().then_some(feed)
    }

    fn reject_cursor(&mut self, feed: &FeedRow, cursor: FeedCursor) -> Option<FeedResponse> {
        match self.rows.get::<ChangeRow>(&change_key(self.ctx.namespace, cursor.number)) {
            Some(row) if row.change.cursor == cursor => None,
            None if cursor.number <= feed.dropped => Some(FeedResponse::Expired),
            _ => Some(FeedResponse::Diverged),
        }
    }

    fn feed_page(&mut self, feed: &FeedRow, after: FeedCursor, path: &[u8]) -> FeedResponse {
        let (mut changes, mut leases, mut next, mut bytes) = (Vec::new(), Vec::new(), after, 0);
        let [from, to] = [1, 1 + PAGE_ROWS].map(|ahead| change_key(self.ctx.namespace, after.number + ahead));
        self.rows.scan(&from, &to, &mut |_, value| {
            let ChangeRow { change, lease, author, .. } = decode(value);
            next = change.cursor;
            if change.affects(path) {
                bytes += author.map_or(0, |_| MAX_AUTHOR_BYTES);
                changes.push((change, author));
                leases.push(lease);
            }
            bytes += value.len();
            bytes < PAGE_BYTES
        });
        self.results.reads.extend(leases);
        let mut names = BTreeMap::new();
        let with_author = |(mut change, id): (Change, Option<AuthorId>)| {
            change.author = names.entry(id).or_insert_with(|| self.author_named(id)).clone();
            change
        };
        FeedResponse::Page { changes: changes.into_iter().map(with_author).collect(), next, is_head: next == feed.head }
    }

    /// Deletes up to `limit` changes of a namespace without files, and after the last one its feed.
    pub fn erase_feed(&mut self, limit: usize) {
        let changes = self.rows.list::<ChangeRow>(&Key::new(table::CHANGE).u32(self.ctx.namespace.0).done(), limit);
        changes.iter().for_each(|(key, _)| self.rows.delete(key));
        if changes.len() < limit {
            self.rows.delete(&feed_key(self.ctx.namespace));
            self.update_timeline(|timeline| timeline.has_feed = false);
        }
    }

    fn has_feed(&mut self) -> bool {
        self.ctx.has(Feature::Feed) && self.timeline().has_feed
    }
}

pub fn feed_key(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::FEED).u32(namespace.0).done()
}

fn change_key(namespace: NamespaceId, number: u64) -> Vec<u8> {
    Key::new(table::CHANGE).u32(namespace.0).u64(number).done()
}
