//! Splits a page of the feed into the things that can each become an event.

use bytes::Bytes;
use kfs_engines::remote::hide_paths;
use kfs_engines::watch::{Arrival, arrivals, is_hidden};
use proto::message::{Change, ChangeKind, FeedCursor, FileKind};
use std::collections::BTreeSet;

pub struct Item {
    pub kind: ItemKind,
    pub path: Bytes,
}

pub enum ItemKind {
    Appeared(FileKind),
    Vanished(FileKind),
    DirMovedFrom(Bytes),
    Exchanged,
    /// The file under this name has been deleted, renamed or replaced.
    FileLeft,
    /// A write to a file that is still open.
    Modified,
    Arrived(Arrival, FeedCursor),
}

/// Splits changes into two lists of items. The second has the contents of directories that appear in the first, because
/// watchers need time to add watches there.
pub fn in_two_rounds<'a>(changes: impl Iterator<Item = &'a Change>) -> [Vec<Item>; 2] {
    let (mut rounds, mut new_dirs) = ([Vec::new(), Vec::new()], BTreeSet::<Bytes>::new());
    for item in without_early_writes(changes.flat_map(items).collect()) {
        let is_new = |end: usize| item.path[end] == b'/' && new_dirs.contains(&item.path[..end]);
        let is_inside = matches!(item.kind, ItemKind::Arrived(Arrival::Tree, _)) || (0..item.path.len()).any(is_new);
        if matches!(item.kind, ItemKind::Appeared(FileKind::Dir) | ItemKind::DirMovedFrom(_)) {
            new_dirs.insert(item.path.clone());
        }
        rounds[usize::from(is_inside)].push(item);
    }
    rounds
}

/// Drops each write whose path has a later write or close.
fn without_early_writes(items: Vec<Item>) -> impl Iterator<Item = Item> {
    let mut written = BTreeSet::new();
    let is_kept = |item: &Item| match item.kind {
        ItemKind::Modified => written.insert(item.path.clone()),
        ItemKind::Arrived(Arrival::Written, _) => {
            written.insert(item.path.clone());
            true
        }
        _ => true,
    };
    Vec::from_iter(items.into_iter().rev().filter(is_kept)).into_iter().rev()
}

fn items(change: &Change) -> Vec<Item> {
    let mut all = Vec::new();
    if change.file_kind != FileKind::Dir {
        let loses_path = matches!(change.kind, ChangeKind::Delete | ChangeKind::Replace | ChangeKind::Exchange);
        let left = change.from.iter().chain(loses_path.then_some(&change.path));
        all.extend(left.map(|path| (ItemKind::FileLeft, path.clone())));
    }
    if change.kind == ChangeKind::Write && change.is_unclosed && !is_hidden(&change.path) {
        all.push((ItemKind::Modified, change.path.clone()));
    }
    if let Some(Change { kind, file_kind, path, from, .. }) = hide_paths(change.clone(), is_hidden) {
        // A file that replaces another is reported by its close alone.
        let appears = matches!(kind, ChangeKind::Create | ChangeKind::Rename)
            || matches!(kind, ChangeKind::Write | ChangeKind::Replace) && file_kind != FileKind::File;
        match (kind, from) {
            (ChangeKind::Exchange, Some(from)) => all.extend([from, path].map(|path| (ItemKind::Exchanged, path))),
            (ChangeKind::Delete, _) => all.push((ItemKind::Vanished(file_kind), path)),
            (_, Some(from)) if file_kind == FileKind::Dir && !is_hidden(&path) => {
                all.push((ItemKind::DirMovedFrom(from), path));
            }
            (_, from) => {
                all.extend(from.map(|from| (ItemKind::Vanished(file_kind), from)));
                all.extend((appears && !is_hidden(&path)).then_some((ItemKind::Appeared(file_kind), path)));
            }
        }
    }
    all.extend(arrivals(change).into_iter().map(|(arrival, path)| (ItemKind::Arrived(arrival, change.cursor), path)));
    all.into_iter().map(|(kind, path)| Item { kind, path }).collect()
}
