//! Appends executed changes to the feed and drops its oldest rows.

use super::feed::{self, ChangeRow, Detail, FeedRow, Shared, change_key, feed_key};
use super::{feed_names, folder_feeds, writers};
use crate::features::Feature;
use crate::limits::limits;
use crate::rows::{Transaction, decode, encode};
use bytes::Bytes;
use proto::message::{
    Attr, Change, ChangeKind, Delete, FeedCursor, FileKind, Lease, Op, Outcome, RenameHow, Upload, covering_lease,
};
use proto::{Ino, Name};

/// The size limit of one namespace's feed: about a million changes.
const MAX_FEED_BYTES: u64 = 128 << 20;
/// The most hard links that a change is reported for. A file with more causes a rescan.
const MAX_NAMES: u32 = 64;
/// The feed is trimmed once per this many changes, so that most changes need not read old rows.
const TRIM_EVERY: u64 = 64;
/// The most rows that one trim drops: enough of the smallest rows to make up for [`TRIM_EVERY`] of the largest.
const TRIM_ROWS: u64 = 16_384;

pub fn record_change(txn: &mut Transaction, op: &Op, outcome: &Outcome) {
    if op.is_change()
        && let Some(feed) = recording_feed(txn)
        && let Some((lease, changes)) = describe_change(txn, op, outcome)
    {
        let detail = detail_of(txn, outcome);
        let folder = folder_feeds::changed_folder(txn, outcome);
        append_changes(txn, feed, changes, lease, detail, folder.map(|_| Shared::Folder));
        if let (Op::Upload(Upload::Create { .. } | Upload::Setattr { .. }), Some(share)) = (op, folder) {
            folder_feeds::begin(txn, share);
        }
    }
}

/// Records a close under each name that the file has now.
pub(super) fn record_close(txn: &mut Transaction, ino: Ino) {
    if let Some(feed) = recording_feed(txn)
        && let Ok(inode) = txn.inode(ino)
    {
        // Record no rescan for a close. Readers that ignore closes would see it, and the write has already caused a
        // rescan.
        let mut changes = changes_of_inode(txn, ChangeKind::Close, &inode.attr);
        changes.retain(Option::is_some);
        append_changes(txn, feed, changes, covering_lease(&inode.attr), None, None);
    }
}

/// Tells feed readers to rescan, because some written files will get no close event.
pub fn record_rescan(txn: &mut Transaction) {
    let namespace = txn.ctx.namespace;
    if let Some(feed) = txn.rows.get::<FeedRow>(&feed_key(namespace)).filter(|feed| feed.index_from.is_none()) {
        append_changes(txn, feed, vec![None], Lease::Dir(Ino::root(namespace)), None, None);
    }
}

pub(super) fn recording_feed(txn: &mut Transaction) -> Option<FeedRow> {
    let key = feed::has_feed(txn).then(|| feed_key(txn.ctx.namespace))?;
    txn.rows.get::<FeedRow>(&key).filter(|feed| feed.index_from.is_none())
}

fn detail_of(txn: &mut Transaction, outcome: &Outcome) -> Option<Detail> {
    let ino = match outcome {
        _ if !txn.ctx.has(Feature::FeedDetails) => return None,
        Outcome::Removed(attr) if txn.ctx.is_restoring => return Some(Detail::DeletedByRestore(attr.ino)),
        Outcome::Entry(attr) | Outcome::Cloned { to: attr, .. } => attr.ino,
        Outcome::Renamed { moved, .. } => moved.ino,
        _ => return None,
    };
    let session = txn.ctx.by;
    let is_unclosed = writers::unclosed(txn, session, ino).is_some() || writers::is_full(&mut txn.rows, session);
    is_unclosed.then_some(Detail::Unclosed)
}

fn append_changes(
    txn: &mut Transaction,
    mut feed: FeedRow,
    changes: Vec<Option<Change>>,
    lease: Lease,
    detail: Option<Detail>,
    shared: Option<Shared>,
) {
    if let Some(Detail::DeletedByRestore(ino)) = detail {
        txn.rows.put(&feed::deleted_by_restore_key(ino), &());
    }
    let rescan = || Change::new(txn.ctx.time, ChangeKind::Rescan, FileKind::Dir, Bytes::new());
    let row =
        |change: Option<Change>| ChangeRow { detail, shared, ..new_row(txn, change.unwrap_or_else(rescan), lease) };
    let rows = Vec::from_iter(changes.into_iter().map(row));
    folder_feeds::copy_to_home(txn, &rows);
    for row in rows {
        append_row(txn, &mut feed, row);
    }
    txn.rows.put(&feed_key(txn.ctx.namespace), &feed);
}

pub(super) fn new_row(txn: &Transaction, change: Change, lease: Lease) -> ChangeRow {
    ChangeRow { change, logged: txn.ctx.now, lease, author: txn.ctx.author, detail: None, shared: None }
}

pub(super) fn append_row(txn: &mut Transaction, feed: &mut FeedRow, mut row: ChangeRow) {
    let hash = blake3::hash(&encode(&(feed.head, txn.ctx.at, &row.change)));
    let hash = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
    feed.head = FeedCursor::new(feed.head.number + 1, hash);
    row.change.cursor = feed.head;
    let row = row.encode();
    feed.bytes += row.len() as u64;
    txn.rows.put_bytes(&change_key(txn.ctx.namespace, feed.head.number), &row);
    if feed.head.number.is_multiple_of(TRIM_EVERY) {
        trim_feed(txn, feed);
    }
}

/// Drops the oldest changes that exceed the feed's size or age. A row's age is that of the next row, so that a reader's
/// cursor survives an idle month.
fn trim_feed(txn: &mut Transaction, feed: &mut FeedRow) {
    for number in feed.dropped + 1..feed.head.number.min(feed.dropped + TRIM_ROWS) {
        let next = txn.rows.get_bytes(&change_key(txn.ctx.namespace, number + 1)).expect("the feed has no gaps");
        if feed.bytes <= MAX_FEED_BYTES && txn.ctx.now < decode::<ChangeRow>(&next).logged.plus_ms(limits().history_ms)
        {
            return;
        }
        let key = change_key(txn.ctx.namespace, number);
        let row = txn.rows.get_bytes(&key).expect("the feed has no gaps");
        feed.bytes -= row.len() as u64;
        feed.dropped = number;
        decode::<ChangeRow>(&row).delete(&mut txn.rows, &key);
    }
}

/// The feed entries for an operation, and a lease that it invalidated. An entry is `None` if its paths cannot be given.
fn describe_change(txn: &mut Transaction, op: &Op, outcome: &Outcome) -> Option<(Lease, Vec<Option<Change>>)> {
    let mut named = |kind, attr: &Attr, dir: &Ino, name: &Name| change_at(txn, kind, attr, *dir, name.as_bytes());
    Some(match (op, outcome) {
        (
            Op::Upload(Upload::Create { dir, name, .. } | Upload::Link { dir, name, .. }),
            Outcome::Entry(attr) | Outcome::Renamed { moved: attr, .. },
        ) => (Lease::Dir(*dir), Vec::from_iter((attr.nlink > 0).then(|| named(ChangeKind::Create, attr, dir, name)))),
        (Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }), Outcome::Removed(attr)) => {
            (Lease::Dir(*dir), vec![named(ChangeKind::Delete, attr, dir, name)])
        }
        (Op::Upload(Upload::Rename { from_dir, from, to_dir, to, how }), Outcome::Renamed { moved, other }) => {
            let kind = match other {
                None => ChangeKind::Rename,
                Some(other) if other.ino == moved.ino => return None,
                Some(_) if *how == RenameHow::Exchange => ChangeKind::Exchange,
                Some(_) => ChangeKind::Replace,
            };
            let change = named(kind, moved, to_dir, to).and_then(|mut change| {
                change.from = Some(feed_names::path_of(txn, *from_dir, from.as_bytes())?);
                Some(change)
            });
            (Lease::Dir(*to_dir), vec![change])
        }
        (Op::Upload(upload), Outcome::Entry(attr) | Outcome::Cloned { to: attr, len: 1.. }) => {
            let kind = match upload {
                Upload::Write { .. } | Upload::Fallocate { .. } | Upload::Clone { .. } => ChangeKind::Write,
                Upload::Setattr { change, .. } if change.size.is_some() => ChangeKind::Write,
                _ => ChangeKind::Attributes,
            };
            (covering_lease(attr), changes_of_inode(txn, kind, attr))
        }
        _ => return None,
    })
}

fn changes_of_inode(txn: &mut Transaction, kind: ChangeKind, attr: &Attr) -> Vec<Option<Change>> {
    if attr.ino == Ino::root(txn.ctx.namespace) {
        return vec![Some(Change::new(txn.ctx.time, kind, attr.kind, Bytes::new()))];
    }
    let count = if attr.kind == FileKind::Dir { 1 } else { attr.nlink };
    if count > MAX_NAMES {
        return vec![None];
    }
    let names = feed_names::names_of(&mut txn.rows, attr.ino, count as usize);
    names.iter().map(|(dir, name)| change_at(txn, kind, attr, *dir, name)).collect()
}

fn change_at(txn: &mut Transaction, kind: ChangeKind, attr: &Attr, dir: Ino, name: &[u8]) -> Option<Change> {
    Some(Change::new(txn.ctx.time, kind, attr.kind, feed_names::path_of(txn, dir, name)?))
}
