//! Finds the mark before the removals that emptied a directory.
//!
//! The last mark that shows a directory can fall in the middle of `rm -r`. *Ended* names, those that were deleted or
//! renamed, tell which marks precede a removal. So the search lists each directory once, however many marks there are.
//! It then confirms its choice in the directories that have changed since: the chosen mark shows everything that a
//! later one does.

use super::deleted::{self, each_former};
use super::renames::previous_mark;
use super::{is_internal, versions};
use crate::error::{self, Result};
use crate::remote::{RemoteError, Tree, Visited, pipeline, walk};
use indicatif::ProgressBar;
use proto::message::{Attr, FileKind, Listing, Mark, MarkId, Op, Version, View};
use proto::{Ino, Name, Position, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;

/// Removals at most this many seconds apart belong to one deletion. After a longer pause, the earlier ones may have been
/// meant, so undelete only names them.
const MAX_GAP_SECS: i64 = 5;
/// The longest time from emptying a share to removing its folder. An interrupted sync removes the folder late.
const MAX_FOLDER_GAP_SECS: i64 = 3600;
/// The most versions of a share's root to search. It may have had many since the deletion.
const MAX_STATES: usize = 256;

/// The share before the removals that last emptied it, if those belong to the removal of its folder after the home's
/// mark `linked`. Otherwise the share as it is now.
pub async fn mark_in_share(share: &Tree, path: &OsStr, linked: Mark) -> Result<Mark> {
    let now = share.session.mark_now().await?;
    let mut emptied = None;
    for state in versions::of_path(share, path).await?.iter().rev().take(MAX_STATES) {
        if is_empty(&share.at(state.first), path, share.root).await? {
            emptied = Some(state.first);
        } else if emptied.is_some() || state.first.time < linked.time {
            break;
        }
    }
    let Some(emptied) = emptied.filter(|mark| linked.until.secs - mark.time.secs <= MAX_FOLDER_GAP_SECS) else {
        return Ok(now);
    };
    let Some(last) = previous_mark(share, path, emptied).await? else { return Ok(now) };
    let root = share.at(last).resolve(path).await?;
    mark_before(share, path, root, last, &ProgressBar::hidden()).await
}

/// If the directory is empty because of a removal: the last mark before that ended, and the directory then.
pub async fn last_filled(tree: &Tree, path: &OsStr, dir: Ino) -> Result<Option<Version>> {
    if !is_empty(tree, path, dir).await? {
        return Ok(None);
    }
    let last = deleted::Directory::only(path, dir).former_names(tree, None).await?.before_last_deletion();
    let Some(last) = last.filter(|mark| mark.id != MarkId::LEGACY) else { return Ok(None) };
    Ok(tree.at(last).linked_inode(path, dir).await?.map(|attr| Version::new(last, last, attr)))
}

async fn is_empty(tree: &Tree, path: &OsStr, dir: Ino) -> Result<bool> {
    let first = View::Readdir { dir, after: None, limit: 1 };
    Ok(tree.ask::<Listing>(path, Op::View(first)).await?.entries.is_empty())
}

/// Finds the mark before the removals, going back from `last` for as long as the directory only lost entries. `top` is
/// the directory as `last` shows it.
pub async fn mark_before(tree: &Tree, path: &OsStr, top: Attr, last: Mark, progress: &ProgressBar) -> Result<Mark> {
    if !is_within_gap(last.time, last) {
        return Ok(last);
    }
    let mut search =
        Search { tree, path, progress, dirs: BTreeMap::new(), removals: BTreeMap::new(), written: Position::default() };
    // The marks that precede a removal of this deletion.
    let (mut marks, mut earliest, mut unlisted) = (BTreeMap::new(), last, vec![(top, last)]);
    loop {
        search.list(std::mem::take(&mut unlisted)).await?;
        search.read_ended(earliest).await?;
        let mut has_grown = false;
        while let Some(Removals { mark, directories, .. }) = search.next_removals(earliest).await? {
            unlisted.extend(directories.into_iter().map(|attr| (attr, mark)));
            marks.insert(mark.at, mark);
            earliest = std::cmp::min_by_key(earliest, mark, |mark| mark.at);
            has_grown = true;
        }
        if !has_grown {
            break;
        }
    }
    // A binary search that starts with the likeliest result.
    let marks = Vec::from_iter(marks.into_values().filter(|mark| search.written < mark.at));
    let (mut open, mut probe) = (0..marks.len(), 0);
    while !open.is_empty() {
        open = if search.only_shrank_since(marks[probe]).await? { open.start..probe } else { probe + 1..open.end };
        probe = open.start.midpoint(open.end);
    }
    Ok(marks.get(open.start).copied().unwrap_or(last))
}

struct Search<'a> {
    tree: &'a Tree,
    /// For error messages.
    path: &'a OsStr,
    progress: &'a ProgressBar,
    dirs: BTreeMap<Ino, Directory>,
    /// The removals that are not yet known to belong to this deletion, by the position of the mark before them.
    removals: BTreeMap<Position, Removals>,
    /// The position of the last write to any file. An earlier mark would lack that write.
    written: Position,
}

struct Directory {
    /// The last mark that shows the directory. `attr` is from that mark.
    mark: Mark,
    attr: Attr,
    /// The latest ctime of the directory and its files.
    changed: Time,
    /// The entries that had ended by `mark`, once they are read.
    ended: Option<Vec<Ended>>,
}

struct Ended {
    name: Name,
    /// The last mark that shows the entry, and its attributes then.
    mark: Mark,
    attr: Attr,
}

/// The removals between one mark and the next.
struct Removals {
    mark: Mark,
    parents: BTreeSet<Ino>,
    directories: Vec<Attr>,
}

impl Search<'_> {
    /// Adds these directories and those below them.
    async fn list(&mut self, tops: Vec<(Attr, Mark)>) -> Result<()> {
        let tree = self.tree;
        let visit = |(attr, mark): (Attr, Mark)| async move {
            let (mut children, mut changed, mut written) = (Vec::new(), attr.ctime, Position::default());
            tree.at(mark)
                .scan(attr.ino, |entry| match entry.attr {
                    _ if is_internal(&entry.name) => {}
                    attr if attr.kind == FileKind::Dir => children.push((attr, mark)),
                    attr => (changed, written) = (changed.max(attr.ctime), written.max(attr.version)),
                })
                .await?;
            error::ok(Visited { output: Some((Directory { mark, attr, changed, ended: None }, written)), children })
        };
        let add = |(dir, written): (Directory, Position)| {
            self.written = self.written.max(written);
            // A renamed directory is found twice.
            if self.dirs.get(&dir.attr.ino).is_none_or(|known| known.mark.at < dir.mark.at) {
                self.dirs.insert(dir.attr.ino, dir);
            }
            Ok(())
        };
        self.progress.inc_length(tops.len() as u64);
        walk(tops, self.progress, visit, add).await
    }

    /// Reads the ended names of the directories whose entries have changed since shortly before `earliest`.
    async fn read_ended(&mut self, earliest: Mark) -> Result<()> {
        let is_recent = |dir: &Attr| dir.version >= earliest.at || is_within_gap(dir.ctime, earliest);
        let unread = self.dirs.values().filter(|dir| dir.ended.is_none() && dir.attr.version > self.written);
        let listings = pipeline(unread.filter(|dir| is_recent(&dir.attr)).map(|dir| self.ended_in(dir))).await?;
        for (ino, ended) in listings {
            for Ended { mark, attr, .. } in &ended {
                let new = Removals { mark: *mark, parents: BTreeSet::new(), directories: Vec::new() };
                let removals = self.removals.entry(mark.at).or_insert(new);
                removals.parents.insert(ino);
                match attr.kind {
                    FileKind::Dir => removals.directories.push(attr.clone()),
                    _ => self.written = self.written.max(attr.version),
                }
            }
            self.dirs.entry(ino).and_modify(|dir| dir.ended = Some(ended));
        }
        Ok(())
    }

    async fn ended_in(&self, dir: &Directory) -> Result<(Ino, Vec<Ended>)> {
        let (ino, mut ended) = (dir.attr.ino, Vec::new());
        let mut add = |name: Name, mark: Mark, attr: Attr| {
            if (self.written..dir.mark.at).contains(&mark.at) && mark.id != MarkId::LEGACY && !is_internal(&name) {
                ended.push(Ended { name, mark, attr });
            }
        };
        each_former(self.tree, ino, None, |entry| add(entry.name, entry.version.last, entry.version.attr)).await?;
        Ok((ino, ended))
    }

    /// Takes the latest removals, if they belong to the deletion that is known to go back to `earliest`.
    async fn next_removals(&mut self, earliest: Mark) -> Result<Option<Removals>> {
        let Some(latest) = self.removals.last_entry().filter(|latest| self.written < *latest.key()) else {
            return Ok(None);
        };
        if !is_within_gap(latest.get().mark.until, earliest) {
            // Removals can go on for a minute without a mark. The parents' ctimes show when the removals ended.
            let (tree, path) = (&self.tree.at(earliest), self.path);
            let read = |&ino: &Ino| async move { error::ok(tree.linked_inode(path, ino).await?) };
            let parents = pipeline(latest.get().parents.iter().map(read)).await?;
            if !parents.iter().flatten().any(|dir| is_within_gap(dir.ctime, earliest)) {
                return Ok(None);
            }
        }
        Ok(Some(latest.remove()))
    }

    async fn only_shrank_since(&self, mark: Mark) -> Result<bool> {
        let has_changed =
            |dir: &&Directory| mark.at < dir.mark.at && (dir.attr.version >= mark.at || dir.changed >= mark.time);
        let checks = self.dirs.values().filter(has_changed).map(|dir| self.had_everything(mark, dir));
        Ok(!pipeline(checks).await?.contains(&false))
    }

    /// Whether `mark` shows the directory with every entry that it had later. `written` covers their content.
    async fn had_everything(&self, mark: Mark, dir: &Directory) -> Result<bool> {
        let (ino, past, last) = (dir.attr.ino, self.tree.at(mark), self.tree.at(dir.mark));
        let (Some(old), Some(entries), remaining) =
            tokio::try_join!(past.linked_inode(self.path, ino), self.entries_at(mark, ino), last.entries(ino))?
        else {
            return Ok(false);
        };
        // Ended entries come without their ACL.
        let is_same = |old: &Attr, new: &Attr| {
            (old.ino, old.mode, old.uid, old.gid) == (new.ino, new.mode, new.uid, new.gid)
                && (new.rights.is_none() || old.rights == new.rights)
        };
        let ended = dir.ended.iter().flatten().filter(|entry| mark.at < entry.mark.at);
        let mut later = ended.map(|entry| (&entry.name, &entry.attr)).chain(&remaining);
        Ok(is_same(&old, &dir.attr)
            && later.all(|(name, new)| is_internal(name) || entries.get(name).is_some_and(|old| is_same(old, new))))
    }

    /// `None` if the mark does not show the directory.
    async fn entries_at(&self, mark: Mark, dir: Ino) -> Result<Option<BTreeMap<Name, Attr>>, RemoteError> {
        match self.tree.at(mark).entries(dir).await {
            Err(RemoteError::NotFound { .. } | RemoteError::Expired { .. }) => Ok(None),
            entries => entries.map(Some),
        }
    }
}

/// Whether `time` is at most [`MAX_GAP_SECS`] before the first change after `mark`.
fn is_within_gap(time: Time, mark: Mark) -> bool {
    mark.until.secs.saturating_sub(time.secs) <= MAX_GAP_SECS
}
