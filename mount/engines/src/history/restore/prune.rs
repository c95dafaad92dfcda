//! Deletes the names that a restore's source lacks. This runs first, because it frees quota.

use super::entry::{Entry, Restorer};
use super::progress::Progress;
use crate::history::compare::children;
use crate::history::is_internal;
use crate::remote::{RemoteError, Visited, child, walk};
use proto::message::{Attr, Delete, FileKind, Mark, Op};
use proto::{Ino, Name};
use std::cmp::Reverse;
use std::ffi::OsString;
use std::path::Path;

/// An entry of the tree before the restore, which may have to be deleted.
pub struct Candidate {
    path: OsString,
    place: Option<(Ino, Name)>,
    current: Attr,
    old: Option<Attr>,
}

impl Candidate {
    /// Whether the entry must be deleted: the source lacks it, or has a file in place of this directory.
    fn is_surplus(&self) -> bool {
        self.old.as_ref().is_none_or(|old| self.current.kind == FileKind::Dir && old.kind != FileKind::Dir)
    }

    fn depth(&self) -> usize {
        Path::new(&self.path).components().count()
    }
}

/// Deletes the entries that the source lacks. Returns the directories that stay because they contain a link to a share.
pub async fn run(restorer: &Restorer<'_>, top: &Entry, progress: &Progress<'_>) -> Result<Vec<Candidate>, RemoteError> {
    let Some(current) = restorer.live.at(restorer.undo).find(&top.path).await? else { return Ok(Vec::new()) };
    let root = Candidate { path: top.path.clone(), place: top.place.clone(), current, old: Some(top.old.clone()) };
    let prune = |candidate: Candidate| async move {
        let Some(children) = progress.check(visit(restorer, top.mark, &candidate).await)? else {
            return Ok(Visited::leaf(Some((candidate, true))));
        };
        let is_emptied = candidate.current.kind == FileKind::Dir && candidate.is_surplus();
        Ok::<_, RemoteError>(Visited { output: is_emptied.then_some((candidate, false)), children })
    };
    let (mut emptied, mut skipped) = (Vec::new(), Vec::new());
    let note = |(candidate, is_skipped): (Candidate, bool)| {
        match is_skipped {
            true => skipped.push(candidate.path),
            false => emptied.push(candidate),
        }
        Ok(())
    };
    progress.expect(1);
    walk(vec![root], &progress.bar, prune, note).await?;
    emptied.retain(|dir| !skipped.iter().any(|kept| Path::new(kept).starts_with(&dir.path)));
    remove_directories(restorer, emptied, progress).await
}

/// Removes emptied directories, deepest first. Returns those that stay because they contain a link to a share.
pub async fn remove_directories(
    restorer: &Restorer<'_>,
    dirs: Vec<Candidate>,
    progress: &Progress<'_>,
) -> Result<Vec<Candidate>, RemoteError> {
    let (kept, mut emptied): (Vec<_>, Vec<_>) = dirs.into_iter().partition(|dir| restorer.links.keeps(&dir.path));
    emptied.sort_by_cached_key(|dir| Reverse(dir.depth()));
    for level in emptied.chunk_by(|a, b| a.depth() == b.depth()) {
        let remove = async |candidate: &Candidate| {
            let Some((dir, name)) = candidate.place.clone() else { return Ok(()) };
            restorer.live.call(&candidate.path, Op::Delete(Delete::Rmdir { dir, name })).await.map(drop)
        };
        progress.record_all(level.iter().map(remove)).await?;
    }
    Ok(kept)
}

/// Deletes a surplus file, or returns the candidates in a directory.
async fn visit(restorer: &Restorer<'_>, source: Mark, candidate: &Candidate) -> Result<Vec<Candidate>, RemoteError> {
    let (live, Candidate { path, current, .. }) = (restorer.live, candidate);
    if current.kind != FileKind::Dir {
        if live.is_share_link(current).await? {
            restorer.links.spare(path, live.readlink(current.ino).await?);
        } else if let Some((dir, name)) = candidate.place.clone().filter(|_| candidate.is_surplus()) {
            restorer.checked(path, Some(current), Op::Delete(Delete::Unlink { dir, name })).await?;
        }
        return Ok(Vec::new());
    }
    let (undo, past) = (live.at(restorer.undo), restorer.past(source));
    let (entries, mut old) = tokio::try_join!(undo.entries(current.ino), children(&past, candidate.old.as_ref()))?;
    let entries = entries.into_iter().filter(|(name, _)| candidate.is_surplus() || !is_internal(name));
    let candidates = entries.map(|(name, attr)| Candidate {
        path: child(path, &name),
        old: old.remove(&name),
        place: Some((current.ino, name)),
        current: attr,
    });
    Ok(candidates.filter(|entry| entry.current.kind == FileKind::Dir || entry.is_surplus()).collect())
}
