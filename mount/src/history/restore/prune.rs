//! Deletes the names that a restore's source lacks. This runs first, because it frees quota.

use super::entry::{Entry, Restorer};
use super::progress::Progress;
use super::schedule::ENTRIES_IN_FLIGHT;
use crate::history::compare::children;
use crate::history::is_internal;
use crate::remote::{RemoteError, child};
use futures_util::stream::{FuturesUnordered, StreamExt};
use proto::message::{Attr, Delete, FileKind, Mark, Op};
use proto::{Ino, Name};
use std::cmp::Reverse;
use std::ffi::OsString;
use std::path::Path;

/// A name in the undo state.
pub struct Candidate {
    path: OsString,
    place: Option<(Ino, Name)>,
    current: Attr,
    old: Option<Attr>,
}

impl Candidate {
    /// A directory must also go where the source has a file.
    fn is_surplus(&self) -> bool {
        self.old.as_ref().is_none_or(|old| self.current.kind == FileKind::Dir && old.kind != FileKind::Dir)
    }

    fn depth(&self) -> usize {
        Path::new(&self.path).components().count()
    }
}

/// Returns the surplus directories that still contain a link to a share.
pub async fn run(
    restorer: &Restorer<'_>,
    top: &Entry,
    progress: &mut Progress<'_>,
) -> Result<Vec<Candidate>, RemoteError> {
    let Some(current) = restorer.live.at(restorer.undo).find(&top.path).await? else { return Ok(Vec::new()) };
    let mut queue =
        vec![Candidate { path: top.path.clone(), place: top.place.clone(), current, old: Some(top.old.clone()) }];
    let (mut running, mut emptied, mut skipped) = (FuturesUnordered::new(), Vec::new(), Vec::new());
    loop {
        while running.len() < ENTRIES_IN_FLIGHT
            && let Some(candidate) = queue.pop()
        {
            progress.expect(1);
            running.push(async move { (visit(restorer, top.mark, &candidate).await, candidate) });
        }
        let Some((result, candidate)) = running.next().await else { break };
        match progress.record(result)? {
            Some(children) => queue.extend(children),
            None => skipped.push(candidate.path.clone()),
        }
        if candidate.current.kind == FileKind::Dir && candidate.is_surplus() {
            emptied.push(candidate);
        }
    }
    emptied.retain(|dir| !skipped.iter().any(|kept| Path::new(kept).starts_with(&dir.path)));
    remove_directories(restorer, emptied, progress).await
}

/// Returns those that a link to a share keeps.
pub async fn remove_directories(
    restorer: &Restorer<'_>,
    dirs: Vec<Candidate>,
    progress: &mut Progress<'_>,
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
