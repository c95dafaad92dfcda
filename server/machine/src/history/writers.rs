//! Tracks the files that mounts have written and not closed, in namespaces that have a feed.
//!
//! A write itself makes a file unclosed, so no reader sees the write first, and opening a file costs no request. Only
//! sessions that report their closes are tracked. Each has a row with its number of files, and a row for each file.

use super::{feed, feed_record};
use crate::features::Feature;
use crate::rows::{Key, Rows, Transaction, table};
use proto::message::{FeedRequest, FeedResponse, FileKind, Op, Outcome, UnclosedFile, Upload, WriteAt, WriteKind};
use proto::{Ino, LogTime, NamespaceId, Position, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The most unclosed files tracked per session; one report reads them all. Further files cause a rescan instead of a
/// close event.
pub const MAX_TRACKED: usize = if cfg!(test) { 64 } else { 4 * FeedRequest::MAX_FILES };

#[derive(Serialize, Deserialize)]
struct FileRow {
    ino: Ino,
    kind: WriteKind,
    since: LogTime,
    written: LogTime,
    /// The start of the record that executed the last write.
    at: Position,
}

/// The kind of write that `op` is about to make, if the session's writes are tracked.
pub fn classify(txn: &mut Transaction, op: &Op) -> Option<WriteKind> {
    let Op::Upload(upload) = op else { return None };
    if !txn.ctx.has(Feature::FeedDetails) || !feed::has_feed(txn) {
        return None;
    }
    count(&mut txn.rows, txn.ctx.by)?;
    let (ino, offset) = match upload {
        Upload::Create { new, .. } if new.kind == FileKind::File => return Some(WriteKind::Create),
        Upload::Write { ino, at: WriteAt::Offsets, pieces, .. } => {
            (ino, pieces.iter().map(|piece| piece.offset).min()?)
        }
        Upload::Write { .. } => return Some(WriteKind::Append),
        Upload::Setattr { ino, change } => (ino, change.size?),
        Upload::Fallocate { ino, offset, .. } | Upload::Clone { to: ino, to_offset: offset, .. } => (ino, *offset),
        _ => return None,
    };
    Some(if offset < txn.inode(*ino).ok()?.attr.size { WriteKind::Overwrite } else { WriteKind::Append })
}

/// Marks a file as unclosed after a successful operation. `kind` comes from [`classify`].
pub fn note_write(txn: &mut Transaction, kind: Option<WriteKind>, outcome: &Outcome) {
    let (Some(kind), Outcome::Entry(attr) | Outcome::Cloned { to: attr, .. }) = (kind, outcome) else { return };
    let (now, at) = (txn.ctx.now, Position { index: 0, ..txn.ctx.at });
    add(&mut txn.rows, txn.ctx.by, FileRow { ino: attr.ino, kind, since: now, written: now, at });
}

/// Executes [`FeedRequest::Writing`]. Also returns whether it has closed a file.
pub fn report(txn: &mut Transaction, writing: &[Ino], seen: Position) -> (FeedResponse, bool) {
    let (session, writing) = (txn.ctx.by, BTreeSet::from_iter(writing));
    // A report at its size limit lists only the lowest inode numbers, so higher inodes may still be open.
    let cutoff = writing.last().map(|last| **last).filter(|_| writing.len() >= FeedRequest::MAX_FILES);
    let is_writing = |ino: Ino| writing.contains(&ino) || cutoff.is_some_and(|cutoff| ino > cutoff);
    let (closed, left): (Vec<_>, Vec<_>) =
        files(&mut txn.rows, session).partition(|file| file.at <= seen && !is_writing(file.ino));
    for file in &closed {
        txn.rows.delete(&file_key(session, file.ino));
        feed_record::record_close(txn, file.ino);
    }
    if !closed.is_empty() && is_full(&mut txn.rows, session) {
        feed_record::record_rescan(txn);
    }
    txn.rows.put(&count_key(session), &left.len());
    let has_more = left.iter().any(|file| !is_writing(file.ino));
    (FeedResponse::Closed { has_more, has_feed: feed::has_feed(txn) }, !closed.is_empty())
}

/// Executes [`FeedRequest::Abandoned`]. Also returns whether it has recorded a rescan.
///
/// The kernel tells a mount of the last close only after close(2) has returned, so one of the files may be complete.
pub fn abandon(txn: &mut Transaction, open: &[Ino]) -> (FeedResponse, bool) {
    let (session, open) = (txn.ctx.by, BTreeSet::from_iter(open.iter().copied()));
    let (dropped, left): (Vec<Ino>, Vec<Ino>) =
        files(&mut txn.rows, session).map(|file| file.ino).partition(|ino| open.contains(ino));
    if dropped.is_empty() {
        return (FeedResponse::Files(dropped), false);
    }
    let needs_rescan = is_full(&mut txn.rows, session) || dropped.iter().any(|ino| txn.rows.exists(*ino));
    dropped.iter().for_each(|ino| txn.rows.delete(&file_key(session, *ino)));
    txn.rows.put(&count_key(session), &left.len());
    if needs_rescan {
        feed_record::record_rescan(txn);
    }
    (FeedResponse::Files(dropped), needs_rescan)
}

/// Executes [`FeedRequest::AbandonedExcept`]. Also returns whether it has recorded a rescan.
pub fn abandon_except(txn: &mut Transaction, writing: &[Ino], only_empty: bool) -> (FeedResponse, bool) {
    let writing = BTreeSet::from_iter(writing);
    let mut doubtful = Vec::from_iter(files(&mut txn.rows, txn.ctx.by).map(|file| file.ino));
    doubtful.retain(|ino| !writing.contains(ino));
    if only_empty {
        doubtful.retain(|ino| txn.inode(*ino).is_ok_and(|inode| inode.attr.size == 0));
    }
    let (_, has_recorded) = abandon(txn, &doubtful);
    (FeedResponse::Files(Vec::new()), has_recorded)
}

/// Records a close for each file of a session that ends cleanly. Returns whether there were any.
pub fn log_out(txn: &mut Transaction) -> bool {
    let files = take(&mut txn.rows, txn.ctx.by).unwrap_or_default();
    files.iter().for_each(|file| feed_record::record_close(txn, file.ino));
    if files.len() == MAX_TRACKED {
        feed_record::record_rescan(txn);
    }
    !files.is_empty()
}

/// Passes unclosed files to a successor. Tracking starts at once, because it replays offline writes before its first
/// report.
pub fn inherit(rows: &mut Rows, predecessor: SessionId, successor: SessionId) {
    let Some(files) = take(rows, predecessor) else { return };
    let count = count(rows, successor).unwrap_or(0);
    rows.put(&count_key(successor), &count);
    files.into_iter().for_each(|file| add(rows, successor, file));
}

/// Stops tracking a session that has no successor. Returns its namespace if it left unclosed files, which may be
/// incomplete.
pub fn forget(rows: &mut Rows, session: SessionId) -> Option<NamespaceId> {
    take(rows, session)?.into_iter().find(|file| rows.exists(file.ino)).map(|file| file.ino.namespace())
}

pub(super) fn is_full(rows: &mut Rows, session: SessionId) -> bool {
    count(rows, session) == Some(MAX_TRACKED)
}

pub(super) fn unclosed(txn: &mut Transaction, session: SessionId, ino: Ino) -> Option<UnclosedFile> {
    let file: FileRow = txn.rows.get(&file_key(session, ino))?;
    let [age_ms, idle_ms] = [file.since, file.written].map(|time| txn.ctx.now.0.saturating_sub(time.0));
    Some(UnclosedFile::new(file.kind, age_ms, idle_ms))
}

fn add(rows: &mut Rows, session: SessionId, mut file: FileRow) {
    let key = file_key(session, file.ino);
    match rows.get::<FileRow>(&key) {
        Some(known) if known.kind >= file.kind => (file.kind, file.since) = (known.kind, known.since),
        Some(_) => {}
        None => {
            let Some(count) = count(rows, session).filter(|count| *count < MAX_TRACKED) else { return };
            rows.put(&count_key(session), &(count + 1));
        }
    }
    rows.put(&key, &file);
}

/// Deletes a session's rows. `None` if it reports no closes.
fn take(rows: &mut Rows, session: SessionId) -> Option<Vec<FileRow>> {
    count(rows, session)?;
    rows.delete(&count_key(session));
    let files = Vec::from_iter(files(rows, session));
    files.iter().for_each(|file| rows.delete(&file_key(session, file.ino)));
    Some(files)
}

fn count(rows: &mut Rows, session: SessionId) -> Option<usize> {
    rows.get(&count_key(session))
}

fn files(rows: &mut Rows, session: SessionId) -> impl Iterator<Item = FileRow> + use<> {
    rows.list::<FileRow>(&files_prefix(session).done(), MAX_TRACKED).into_iter().map(|(_, file)| file)
}

fn count_key(session: SessionId) -> Vec<u8> {
    Key::new(table::WRITER).bytes(&session.0).done()
}

fn files_prefix(session: SessionId) -> Key {
    Key::new(table::WRITER).bytes(&session.0).bytes(b"f")
}

fn file_key(session: SessionId, ino: Ino) -> Vec<u8> {
    files_prefix(session).u64(ino.0).done()
}
