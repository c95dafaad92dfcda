//! Lists the versions of a path and the names removed from a directory, in pages of bounded work.

use super::past::{self, after_versions};
use super::{authors, end_of, history_key, history_prefix, marks, original_key, snapshots};
use crate::kv::Kv;
use crate::rows::{
    DirentRow, InodeRow, Key, Transaction, decode, dirent_key, inode_key, next_position, prefix_end, table,
};
use proto::message::{Attr, Cursor, FileKind, FormerEntry, HistoryResponse, Mark, MarkId, Refusal, Version};
use proto::{Ino, Name, Position};

/// Path components that one page of versions looks up; also the deepest path.
const LOOKUPS_PER_PAGE: usize = 2048;
/// Versions or names that one page examines.
const PAGE: usize = 128;
/// Table, directory and hash precede the name in a directory entry's key.
const NAME_OFFSET: usize = 17;

/// Lists one page of a path's versions. It skips from each mark to the next mark at which a row on the path has
/// changed.
pub fn versions(txn: &mut Transaction, path: &[Name], from: Position) -> Result<HistoryResponse, Refusal> {
    if path.len() >= LOOKUPS_PER_PAGE {
        return Err(Refusal::TooLarge);
    }
    let snapshots = snapshots::snapshot_marks(txn);
    let from = Position { partition: txn.ctx.at.partition, ..from }.max(txn.membership().first_mark);
    let (mut versions, mut next) = (Vec::new(), Some(from));
    for _ in 0..PAGE.min(LOOKUPS_PER_PAGE / (path.len() + 1)) {
        let Some(mut first) = next.take().and_then(|from| marks::first_mark_from(txn, from)) else { break };
        let (inode, entries, until) = resolve_path(txn, path, first.at);
        next = until.map(next_position);
        let Some(inode) = inode else { continue };
        let last = marks::last_mark_until(txn, until.unwrap_or(txn.ctx.at), &snapshots).unwrap_or(first);
        if first.id == MarkId::LEGACY && last.id != MarkId::LEGACY {
            first = txn.timeline().start.and_then(|start| marks::first_mark_from(txn, start)).unwrap_or(last);
        }
        if is_restorable(txn, &inode.attr, &first) {
            let mut version = Version::new(first, last, inode.attr.clone());
            version.authors = authors::version_authors(&mut txn.rows, &inode, &entries);
            versions.push(version);
        }
    }
    Ok(HistoryResponse::Versions { versions, next })
}

/// Resolves a path at a position. Returns its inode, the entries along it, and the last position at which both are
/// unchanged.
fn resolve_path(
    txn: &mut Transaction,
    path: &[Name],
    at: Position,
) -> (Option<InodeRow>, Vec<DirentRow>, Option<Position>) {
    let root = Ino::root(txn.ctx.namespace);
    let (mut past, mut until) = (past::past(txn, at), None::<Position>);
    let mut get = |key: Vec<u8>| {
        let (value, end) = past.get_until(&key);
        until = until.into_iter().chain(end).min();
        value
    };
    let mut entries = Vec::new();
    let ino = path.iter().try_fold(root, |dir, name| {
        entries.push(decode::<DirentRow>(&get(dirent_key(dir, &Cursor::of(name)))?));
        entries.last().map(|entry| entry.ino)
    });
    let inode = ino.and_then(|ino| get(inode_key(ino))).map(|value| decode(&value));
    (inode, entries, until)
}

fn is_restorable(txn: &mut Transaction, attr: &Attr, mark: &Mark) -> bool {
    mark.id != MarkId::LEGACY
        || attr.kind != FileKind::Dir && past::in_past(txn, mark.at, |past| past::is_complete(past, attr.ino))
}

/// One page of the names that were deleted from `dir` and do not exist now.
pub fn deleted(txn: &mut Transaction, dir: Ino, after_name: Option<&Name>) -> Result<HistoryResponse, Refusal> {
    txn.dir(dir)?;
    let (snapshots, partition) = (snapshots::snapshot_marks(txn), txn.ctx.at.partition);
    let all = history_prefix(txn.ctx.namespace, &Key::new(table::DIRENT).u64(dir.0).done()).done();
    let from =
        after_name.map_or(all.clone(), |name| after_versions(txn.ctx.namespace, &dirent_key(dir, &Cursor::of(name))));
    // Each name's last entry, with its end.
    let mut ended: Vec<(Name, Vec<u8>, Position)> = Vec::new();
    let (mut next, mut scanned) = (None, 0);
    scan_ended(txn, &from, &prefix_end(&all), &mut |stored, value| {
        let name = &original_key(stored).unwrap_or_default()[NAME_OFFSET..];
        scanned += 1;
        if ended.pop_if(|(last, ..)| last.as_bytes() == name).is_none() && scanned > PAGE {
            next = ended.last().map(|(name, ..)| name.clone());
            return false;
        }
        ended.push((Name::new(name).expect("a stored name is a name"), value.to_vec(), end_of(stored, partition)));
        true
    });
    ended.retain(|(name, ..)| txn.rows.dirent(dir, name).is_none());
    let entries = ended
        .into_iter()
        .filter_map(|(name, dirent, end)| former_entry(txn, name, &decode(&dirent), end, &snapshots))
        .filter(|entry| !entry.was_renamed)
        .map(|entry| (entry.name, entry.version))
        .collect();
    Ok(HistoryResponse::Deleted { entries, next })
}

/// One page of the entries that were deleted from `dir` or renamed, optionally only for `name`.
pub fn former(
    txn: &mut Transaction,
    dir: Ino,
    name: Option<&Name>,
    cursor: Option<&(Name, Position)>,
) -> Result<HistoryResponse, Refusal> {
    let (namespace, partition) = (txn.ctx.namespace, txn.ctx.at.partition);
    if dir.namespace() != namespace {
        return Err(Refusal::NotPermitted);
    }
    let key = |name: &Name| dirent_key(dir, &Cursor::of(name));
    let prefix = history_prefix(namespace, &name.map_or(Key::new(table::DIRENT).u64(dir.0).done(), key)).done();
    let to = name.map_or(prefix_end(&prefix), |name| after_versions(namespace, &key(name)));
    let from = cursor.map_or(prefix, |(name, end)| history_key(namespace, &key(name), next_position(*end)));
    let mut ended: Vec<(Name, DirentRow, Position)> = Vec::new();
    scan_ended(txn, &from, &to, &mut |stored, value| {
        let name =
            Name::new(&original_key(stored).unwrap_or_default()[NAME_OFFSET..]).expect("a stored name is a name");
        ended.push((name, decode(value), end_of(stored, partition)));
        ended.len() < PAGE
    });
    let next = ended.get(PAGE - 1).map(|(name, _, end)| (name.clone(), *end));
    let snapshots = snapshots::snapshot_marks(txn);
    let entries = ended.into_iter().filter_map(|(name, dirent, end)| former_entry(txn, name, &dirent, end, &snapshots));
    Ok(HistoryResponse::Former { entries: entries.collect(), next })
}

/// Scans history rows, without those that ended before the requester's membership. Such a row cannot even end a page,
/// because the cursor would name it.
fn scan_ended(txn: &mut Transaction, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
    let start = txn.membership().first_mark;
    txn.rows.scan(from, to, &mut |stored, value| end_of(stored, start.partition) < start || visit(stored, value));
}

/// Describes a removed directory entry. Returns `None` if no mark shows it.
fn former_entry(
    txn: &mut Transaction,
    name: Name,
    dirent: &DirentRow,
    end: Position,
    snapshots: &[Mark],
) -> Option<FormerEntry> {
    let start = txn.membership().first_mark;
    let mark =
        marks::last_mark_until(txn, end, snapshots).filter(|mark| dirent.begin.at < mark.at && start <= mark.at)?;
    let later = marks::first_mark_from(txn, next_position(end)).map_or(txn.ctx.at, |mark| mark.at);
    let mut attr_at = |at| past::past(txn, at).get(&inode_key(dirent.ino)).map(|value| decode::<InodeRow>(&value).attr);
    let attr = attr_at(mark.at)?;
    let was_renamed =
        attr_at(later).is_some_and(|later| later.kind == FileKind::Dir || later.nlink >= attr.nlink.max(1));
    let mut version = Version::new(mark, mark, attr);
    version.authors.deleted_by = authors::author_named(&mut txn.rows, dirent.deleted_by);
    is_restorable(txn, &version.attr, &mark).then(|| FormerEntry::new(name, version, was_renamed))
}
