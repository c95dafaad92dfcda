//! Carries a share's changes to its owner's home in another partition. Only a transferred share can be there.

use super::{append, end, read, write};
use crate::features::Feature;
use crate::history::feed::{self, ChangeRow, Detail, Selection};
use crate::history::feed_record::{new_row, recording_feed};
use crate::history::intern_author;
use crate::rows::Transaction;
use crate::rows::shares::folder;
use bytes::Bytes;
use proto::message::{Change, ChangeKind, FeedCursor, FeedResponse, FileKind, Lease};
use proto::{Ino, NamespaceId};
use serde::{Deserialize, Serialize};

/// The body of a server's record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Relayed {
    /// For the share's partition: a step of starting its feed.
    Start { share: NamespaceId },
    /// For the home's partition: a page of that feed. It applies only if the last page has ended at `after`.
    Page { home: NamespaceId, share: NamespaceId, after: Option<FeedCursor>, next: FeedCursor, changes: Vec<Change> },
    /// For the home's partition: the share has got another owner.
    End { home: NamespaceId, share: NamespaceId },
}

/// The records that are due for the shares that `home` owns in the partition of `other`.
pub fn next_relayed(own: &mut Transaction, other: &mut Transaction, home: NamespaceId) -> Vec<Relayed> {
    let Some(feeds) = read(own, home) else { return Vec::new() };
    let mut shares = other.rows.owned_shares(home);
    let is_given_away = |share: &&NamespaceId| other.rows.share(**share).is_some_and(|row| row.owner_home != home);
    let mut due =
        Vec::from_iter(feeds.relayed.keys().filter(is_given_away).map(|share| Relayed::End { home, share: *share }));
    shares.retain(|share| folder(own.rows.kv(), home, *share).link().is_some());
    let next = |share: NamespaceId| other.within(share, |txn| next_of(txn, home, feeds.relayed.get(&share).copied()));
    due.extend(shares.into_iter().filter_map(next));
    due
}

/// Returns the home whose feed has grown.
pub fn apply_relayed(txn: &mut Transaction, relayed: &Relayed) -> Option<NamespaceId> {
    match relayed {
        _ if !txn.ctx.has(Feature::FolderFeeds) => None,
        Relayed::Start { share } => {
            txn.rows.share(*share)?;
            txn.within(*share, feed::start_feed);
            None
        }
        Relayed::End { home, share } => txn.within(*home, |txn| {
            let mut feeds = read(txn, *home)?;
            feeds.relayed.remove(share)?;
            write(txn, &feeds);
            end(txn, *share).then_some(*home)
        }),
        Relayed::Page { home, share, after, next, changes } => txn.within(*home, |txn| {
            let mut feeds = read(txn, *home)?;
            if feeds.relayed.insert(*share, *next) != *after {
                return None;
            }
            write(txn, &feeds);
            let rows = changes.iter().map(|change| row_of(txn, *share, change.clone())).collect();
            append(txn, *share, rows).then_some(*home)
        }),
    }
}

fn next_of(txn: &mut Transaction, home: NamespaceId, after: Option<FeedCursor>) -> Option<Relayed> {
    let share = txn.ctx.namespace;
    let Some(feed) = recording_feed(txn) else { return Some(Relayed::Start { share }) };
    if after == Some(feed.head) {
        return None;
    }
    let all = Selection { path: b"", has_closes: true, has_shares: false };
    let (changes, next) = match after.map(|after| feed::feed_page(txn, &feed, after, all)) {
        Some(FeedResponse::Page { changes, next, .. }) => (changes, next),
        _ => (vec![Change::new(Default::default(), ChangeKind::Rescan, FileKind::Dir, Bytes::new())], feed.head),
    };
    Some(Relayed::Page { home, share, after, next, changes })
}

fn row_of(txn: &mut Transaction, share: NamespaceId, mut change: Change) -> ChangeRow {
    if change.kind == ChangeKind::Rescan {
        change.time = txn.ctx.time;
    }
    let author = change.author.take().map(|author| intern_author(&mut txn.rows, &author));
    let detail = std::mem::take(&mut change.is_unclosed).then_some(Detail::Unclosed);
    ChangeRow { author, detail, ..new_row(txn, change, Lease::Dir(Ino::root(share))) }
}
