//! Copies the changes in a home's shared folders into the home's feed, so that one cursor covers a whole tree.
//!
//! The copying starts with the first reader who asks for it. The changes of a share in the home's partition are copied
//! as they happen. The active server relays those of the others.

mod relay;

pub use relay::{Relayed, apply_relayed, next_relayed};

use super::State;
use super::feed::{self, ChangeRow, Detail, Shared, feed_key};
use super::feed_names::{self, MAX_PATH_BYTES};
use super::feed_record::{append_row, new_row, recording_feed};
use crate::rows::Transaction;
use crate::rows::shares::folder;
use bytes::Bytes;
use proto::message::{Change, ChangeKind, FeedCursor, FileKind, Lease, Outcome};
use proto::{Ino, NamespaceId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The shares whose feeds one request starts. Each can take a full step of indexing.
const STARTS_PER_REQUEST: usize = 16;

/// A home has this row if its feed includes its shared folders.
#[derive(Default, Serialize, Deserialize)]
struct FolderFeeds {
    /// The shares whose own feed may not be recording yet.
    starting: BTreeSet<NamespaceId>,
    /// How far the feed of each share in another partition has been copied.
    relayed: BTreeMap<NamespaceId, FeedCursor>,
}

/// Takes a step to include the current home's folders in its feed. Returns whether all are included.
pub(super) fn start(txn: &mut Transaction) -> bool {
    let home = txn.ctx.namespace;
    let mut feeds = match read(txn, home) {
        _ if home.is_share() => return true,
        Some(feeds) if feeds.starting.is_empty() => return true,
        Some(feeds) => feeds,
        None => FolderFeeds { starting: txn.rows.owned_shares(home).into_iter().collect(), ..FolderFeeds::default() },
    };
    for share in Vec::from_iter(feeds.starting.iter().copied().take(STARTS_PER_REQUEST)) {
        if is_owned(txn, share) {
            if txn.within(share, feed::start_feed).is_none() {
                break;
            }
            append_rescan(txn, share, FileKind::Dir);
        }
        feeds.starting.remove(&share);
    }
    write(txn, &feeds);
    feeds.starting.is_empty()
}

/// Starts the feed of a new, empty share, so that the home's feed misses none of its changes.
pub fn note_new_share(txn: &mut Transaction, home: NamespaceId, share: NamespaceId) {
    if read(txn, home).is_some() {
        txn.within(share, feed::start_feed);
    }
}

/// Announces that the share has got a folder in the current home. Returns whether the feed has grown.
pub fn begin(txn: &mut Transaction, share: NamespaceId) -> bool {
    let Some(mut feeds) = read(txn, txn.ctx.namespace) else { return false };
    if is_owned(txn, share) && txn.within(share, recording_feed).is_none() {
        feeds.starting.insert(share);
        write(txn, &feeds);
    }
    append_rescan(txn, share, FileKind::Dir)
}

/// Announces that the share's folder in the current home becomes a plain symlink. Returns whether the feed has grown.
pub fn end(txn: &mut Transaction, share: NamespaceId) -> bool {
    read(txn, txn.ctx.namespace).is_some() && append_rescan(txn, share, FileKind::Symlink)
}

/// The share whose folder a change in the current home has created, moved or removed.
pub(super) fn changed_folder(txn: &mut Transaction, outcome: &Outcome) -> Option<NamespaceId> {
    let (Outcome::Entry(attr) | Outcome::Removed(attr) | Outcome::Renamed { moved: attr, .. }) = outcome else {
        return None;
    };
    let share = attr.folder_of()?;
    read(txn, txn.ctx.namespace)?;
    // The link of a share that was given away keeps its tag. A share in another partition has no row here.
    (txn.rows.share(share).is_none() || is_owned(txn, share)).then_some(share)
}

/// The home whose feed includes the changes of the current share.
pub fn including_home(txn: &mut Transaction) -> Option<NamespaceId> {
    if !txn.ctx.namespace.is_share() {
        return None;
    }
    let home = txn.rows.quota_namespace(txn.ctx.namespace);
    read(txn, home).map(|_| home)
}

pub(super) fn copy_to_home(txn: &mut Transaction, rows: &[ChangeRow]) {
    let share = txn.ctx.namespace;
    if let Some(home) = including_home(txn) {
        txn.within(home, |txn| append(txn, share, rows.to_vec()));
    }
}

pub(super) fn forget(txn: &mut Transaction) {
    txn.rows.delete_if_present(&State::FolderFeeds.key(txn.ctx.namespace));
}

fn append_rescan(txn: &mut Transaction, share: NamespaceId, kind: FileKind) -> bool {
    let rescan = Change::new(txn.ctx.time, ChangeKind::Rescan, kind, Bytes::new());
    let row = ChangeRow { author: None, ..new_row(txn, rescan, Lease::Dir(Ino::root(share))) };
    append(txn, share, vec![row])
}

/// Adds a share's changes to the current home's feed. Returns false if the share has no folder there.
fn append(txn: &mut Transaction, share: NamespaceId, rows: Vec<ChangeRow>) -> bool {
    let home = txn.ctx.namespace;
    let Some(link) = folder(txn.rows.kv(), home, share).link() else { return false };
    let Some((dir, name)) = feed_names::names_of(&mut txn.rows, link, 1).pop() else { return false };
    let Some(mut feed) = recording_feed(txn) else { return false };
    let folder = feed_names::path_of(txn, dir, &name);
    for row in rows {
        let change = below(folder.as_ref(), row.change);
        let detail = row.detail.filter(|detail| *detail == Detail::Unclosed);
        append_row(txn, &mut feed, ChangeRow { change, detail, shared: Some(Shared::Inside), ..row });
    }
    txn.rows.put(&feed_key(home), &feed);
    true
}

/// A share's change with the paths that it has in the home, or a rescan if those are too long.
fn below(folder: Option<&Bytes>, change: Change) -> Change {
    let rescan = |path: Bytes| Change::new(change.time, ChangeKind::Rescan, FileKind::Dir, path);
    let Some(folder) = folder else { return rescan(Bytes::new()) };
    if change.paths().any(|path| folder.len() + path.len() >= MAX_PATH_BYTES) {
        return rescan(folder.clone());
    }
    let join = |path: &Bytes| if path.is_empty() { folder.clone() } else { [&folder[..], path].join(&b'/').into() };
    Change { path: join(&change.path), from: change.from.as_ref().map(join), ..change }
}

/// Whether the share is in this partition, and belongs to the current home.
fn is_owned(txn: &mut Transaction, share: NamespaceId) -> bool {
    txn.rows.share(share).is_some_and(|share| share.owner_home == txn.ctx.namespace)
}

fn read(txn: &mut Transaction, home: NamespaceId) -> Option<FolderFeeds> {
    txn.rows.get(&State::FolderFeeds.key(home))
}

fn write(txn: &mut Transaction, feeds: &FolderFeeds) {
    txn.rows.put(&State::FolderFeeds.key(txn.ctx.namespace), feeds);
}
