//! Serves the change feed: each namespace's changes in order, with their paths.
//!
//! A namespace has no feed until a client asks for it. Reading the feed recalls no delegation, but a reply waits for
//! the invalidations of the changes in it, so that a watcher finds them on every mount.

use super::authors::{self, MAX_AUTHOR_BYTES};
use super::{feed_names, feed_record, folder_feeds, writers};
use crate::features::Feature;
use crate::rows::{AuthorId, Key, Rows, Transaction, decode, encode, table};
use bytes::Bytes;
use proto::message::{Change, ChangeKind, FeedCursor, FeedRequest, FeedResponse, FileKind, Lease, Refusal};
use proto::{Ino, LogTime, NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Rows that one request reads. With field names, they fit one record.
const PAGE_ROWS: u64 = 1000;
const PAGE_BYTES: usize = 256 << 10;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct FeedRow {
    /// The next directory entry to index. Recording starts once there is none.
    pub(super) index_from: Option<Bytes>,
    /// The number of the last trimmed change. All later changes, up to `head`, have rows.
    pub(super) dropped: u64,
    pub(super) head: FeedCursor,
    pub(super) bytes: u64,
}

#[derive(Clone, Deserialize)]
pub(super) struct ChangeRow {
    pub(super) change: Change,
    pub(super) logged: LogTime,
    /// One of the leases that the change invalidated.
    pub(super) lease: Lease,
    #[serde(default)]
    pub(super) author: Option<AuthorId>,
    #[serde(default)]
    pub(super) detail: Option<Detail>,
    #[serde(default)]
    pub(super) shared: Option<Shared>,
}

/// How a change in a home's feed concerns a shared folder.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Shared {
    /// It has changed the folder's link.
    Folder,
    /// It has happened in the share.
    Inside,
}

/// The changes that a reader asks for.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    pub(super) path: &'a [u8],
    pub(super) has_closes: bool,
    pub(super) has_shares: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Detail {
    Unclosed,
    /// A restore deleted this inode. Its row in [`table::DELETED_BY_RESTORE`] lasts as long as this change.
    DeletedByRestore(Ino),
}

impl ChangeRow {
    /// Fields are stored by position. Absent ones at the end are omitted, as older machine versions do.
    pub(super) fn encode(&self) -> Vec<u8> {
        let ChangeRow { change, logged, lease, author, detail, shared } = self;
        match (author, detail, shared) {
            (None, None, None) => encode(&(change, logged, lease)),
            (_, None, None) => encode(&(change, logged, lease, author)),
            (_, _, None) => encode(&(change, logged, lease, author, detail)),
            _ => encode(&(change, logged, lease, author, detail, shared)),
        }
    }

    pub(super) fn delete(&self, rows: &mut Rows, key: &[u8]) {
        rows.delete(key);
        if let Some(Detail::DeletedByRestore(ino)) = self.detail {
            rows.delete(&deleted_by_restore_key(ino));
        }
    }
}

/// Serves a feed request. Returns `None` if it must wait for a change. `live` are the namespace's sessions.
pub fn read_feed(
    txn: &mut Transaction,
    request: &FeedRequest,
    live: impl Iterator<Item = SessionId>,
) -> Result<Option<FeedResponse>, Refusal> {
    let has_shares = matches!(request, FeedRequest::HeadWithShares | FeedRequest::ChangesWithShares { .. });
    if has_shares && !(start_feed(txn).is_some() && folder_feeds::start(txn)) {
        return Ok(Some(FeedResponse::Indexing));
    }
    let Some(feed) = start_feed(txn) else { return Ok(Some(FeedResponse::Indexing)) };
    let head = FeedResponse::Head { cursor: feed.head, epoch: txn.ctx.at.epoch };
    Ok(match request {
        FeedRequest::Head { since } => since.and_then(|cursor| reject_cursor(txn, &feed, cursor)).or(Some(head)),
        FeedRequest::HeadWithShares => Some(head),
        FeedRequest::Changes { after, path, wait }
        | FeedRequest::ChangesAndCloses { after, path, wait }
        | FeedRequest::ChangesWithShares { after, path, wait, .. } => {
            let has_closes = matches!(
                request,
                FeedRequest::ChangesAndCloses { .. } | FeedRequest::ChangesWithShares { has_closes: true, .. }
            );
            if *wait && *after == feed.head {
                return Ok(None);
            }
            // A member who has left and joined again may still have such a cursor.
            if after.number < txn.membership().feed_number {
                return Ok(Some(FeedResponse::Expired));
            }
            Some(feed_page(txn, &feed, *after, Selection { path, has_closes, has_shares }))
        }
        FeedRequest::Unclosed { ino } => {
            Some(FeedResponse::Unclosed(live.filter_map(|session| writers::unclosed(txn, session, *ino)).collect()))
        }
        FeedRequest::DeletedByRestore { files } if files.len() > FeedRequest::MAX_FILES => {
            return Err(Refusal::TooLarge);
        }
        FeedRequest::DeletedByRestore { files } => {
            let is_indexed = |ino: &Ino| {
                ino.namespace() == txn.ctx.namespace && txn.rows.get_bytes(&deleted_by_restore_key(*ino)).is_some()
            };
            Some(FeedResponse::Files(files.iter().copied().filter(is_indexed).collect()))
        }
        _ => return Err(Refusal::NotUnderstood),
    })
}

/// Indexes the next batch of existing names, if any remain. Returns the feed once it is ready to record changes.
pub(super) fn start_feed(txn: &mut Transaction) -> Option<FeedRow> {
    let key = feed_key(txn.ctx.namespace);
    let mut feed = txn.rows.get(&key).unwrap_or_else(|| {
        let hash = u64::from_le_bytes(*txn.ctx.by.0.first_chunk().expect("an id has 16 bytes"));
        // The session id is random, so no other cluster accepts this feed's cursors.
        FeedRow { index_from: Some(Bytes::new()), head: FeedCursor::new(0, hash), ..FeedRow::default() }
    });
    if let Some(from) = feed.index_from.take() {
        txn.update_timeline(|timeline| timeline.has_feed = true);
        feed.index_from = feed_names::index_names(txn, &from);
        if feed.index_from.is_none() {
            // The first cursor needs a row.
            let start = Change::new(txn.ctx.time, ChangeKind::Rescan, FileKind::Dir, Bytes::new());
            let row = feed_record::new_row(txn, start, Lease::Dir(Ino::root(txn.ctx.namespace)));
            feed_record::append_row(txn, &mut feed, row);
        }
        txn.rows.put(&key, &feed);
    }
    feed.index_from.is_none().then_some(feed)
}

fn reject_cursor(txn: &mut Transaction, feed: &FeedRow, cursor: FeedCursor) -> Option<FeedResponse> {
    match txn.rows.get::<ChangeRow>(&change_key(txn.ctx.namespace, cursor.number)) {
        Some(row) if row.change.cursor == cursor => None,
        None if cursor.number <= feed.dropped => Some(FeedResponse::Expired),
        _ => Some(FeedResponse::Diverged),
    }
}

pub(super) fn feed_page(txn: &mut Transaction, feed: &FeedRow, after: FeedCursor, wanted: Selection) -> FeedResponse {
    if let Some(rejection) = reject_cursor(txn, feed, after) {
        return rejection;
    }
    let Selection { path, has_closes, has_shares } = wanted;
    let (mut changes, mut leases, mut next, mut bytes) = (Vec::new(), Vec::new(), after, 0);
    let [from, to] = [1, 1 + PAGE_ROWS].map(|ahead| change_key(txn.ctx.namespace, after.number + ahead));
    txn.rows.scan(&from, &to, &mut |_, value| {
        let ChangeRow { mut change, lease, author, detail, shared, .. } = decode(value);
        next = change.cursor;
        let is_visible = has_shares || shared != Some(Shared::Inside);
        if is_visible && change.affects(path) && (has_closes || change.kind != ChangeKind::Close) {
            if has_shares && shared == Some(Shared::Folder) {
                change.file_kind = FileKind::Dir;
            }
            change.is_unclosed = has_closes && detail == Some(Detail::Unclosed);
            bytes += author.map_or(0, |_| MAX_AUTHOR_BYTES);
            changes.push((change, author));
            leases.push(lease);
        }
        bytes += value.len();
        bytes < PAGE_BYTES
    });
    txn.results.reads.extend(leases);
    let mut names = BTreeMap::new();
    let with_author = |(mut change, id): (Change, Option<AuthorId>)| {
        change.author = names.entry(id).or_insert_with(|| authors::author_named(&mut txn.rows, id)).clone();
        change
    };
    FeedResponse::Page { changes: changes.into_iter().map(with_author).collect(), next, is_head: next == feed.head }
}

/// Deletes up to `limit` changes of a namespace without files, and after the last one its feed.
pub fn erase_feed(txn: &mut Transaction, limit: usize) {
    let changes = txn.rows.list::<ChangeRow>(&Key::new(table::CHANGE).u32(txn.ctx.namespace.0).done(), limit);
    changes.iter().for_each(|(key, row)| row.delete(&mut txn.rows, key));
    if changes.len() < limit {
        txn.rows.delete(&feed_key(txn.ctx.namespace));
        folder_feeds::forget(txn);
        txn.update_timeline(|timeline| timeline.has_feed = false);
    }
}

pub fn last_change_number(txn: &mut Transaction) -> u64 {
    txn.rows.get::<FeedRow>(&feed_key(txn.ctx.namespace)).map_or(0, |feed| feed.head.number)
}

pub(super) fn has_feed(txn: &mut Transaction) -> bool {
    txn.ctx.has(Feature::Feed) && txn.timeline().has_feed
}

pub fn feed_key(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::FEED).u32(namespace.0).done()
}

pub(super) fn change_key(namespace: NamespaceId, number: u64) -> Vec<u8> {
    Key::new(table::CHANGE).u32(namespace.0).u64(number).done()
}

pub(super) fn deleted_by_restore_key(ino: Ino) -> Vec<u8> {
    Key::new(table::DELETED_BY_RESTORE).u64(ino.0).done()
}
