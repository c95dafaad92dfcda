//! Deletes the names that a restore's source lacks. This runs first, because it frees quota.

use super::entry::Restorer;
use super::progress::Progress;
use crate::history::compare::children;
use crate::history::is_internal;
use crate::remote::{RemoteError, Visited, child, gather};
use proto::message::{Attr, Delete, FileKind, Mark, Op};
use proto::{Ino, Name};
use std::cmp::Reverse;
use std::ffi::{OsStr, OsString};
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

    pub fn contains(&self, path: impl AsRef<Path>) -> bool {
        path.as_ref().starts_with(&self.path)
    }

    fn depth(&self) -> usize {
        Path::new(&self.path).components().count()
    }
}

enum Outcome {
    Emptied,
    Skipped,
    Folder,
}

/// Deletes the entries that the source lacks: all of them, if there is no `old`. Returns the emptied directories that
/// stay for now, because they contain a shared folder.
pub async fn run(
    restorer: &Restorer<'_>,
    path: &OsStr,
    place: Option<(Ino, Name)>,
    old: Option<(Mark, Attr)>,
    progress: &Progress<'_>,
) -> Result<Vec<Candidate>, RemoteError> {
    let Some(current) = restorer.live.at(restorer.undo).find(path).await? else { return Ok(Vec::new()) };
    let (mark, old) = old.unzip();
    let mark = mark.unwrap_or(restorer.undo);
    let prune = |candidate: Candidate| async move {
        if restorer.is_folder(&candidate.path, mark, candidate.old.as_ref(), Some(&candidate.current)).await? {
            return Ok(Visited::leaf(Some((candidate, Outcome::Folder))));
        }
        let Some(children) = progress.check(visit(restorer, mark, &candidate).await)? else {
            return Ok(Visited::leaf(Some((candidate, Outcome::Skipped))));
        };
        let is_emptied = candidate.current.kind == FileKind::Dir && candidate.is_surplus();
        Ok::<_, RemoteError>(Visited { output: is_emptied.then_some((candidate, Outcome::Emptied)), children })
    };
    let (mut emptied, mut skipped, mut folders) = (Vec::new(), Vec::new(), Vec::new());
    let top = Candidate { path: path.to_owned(), place, current, old };
    progress.expect(1);
    for (candidate, outcome) in gather(vec![top], &progress.bar, prune).await? {
        match outcome {
            Outcome::Emptied => emptied.push(candidate),
            Outcome::Skipped => skipped.push(candidate.path),
            Outcome::Folder => folders.push(candidate.path),
        }
    }
    emptied.retain(|dir| !skipped.iter().any(|path| dir.contains(path)));
    let (kept, emptied) = emptied.into_iter().partition(|dir| folders.iter().any(|path| dir.contains(path)));
    remove_directories(restorer, emptied, progress).await?;
    Ok(kept)
}

/// Removes emptied directories, deepest first.
pub async fn remove_directories(
    restorer: &Restorer<'_>,
    mut emptied: Vec<Candidate>,
    progress: &Progress<'_>,
) -> Result<(), RemoteError> {
    emptied.sort_by_cached_key(|dir| Reverse(dir.depth()));
    for level in emptied.chunk_by(|a, b| a.depth() == b.depth()) {
        let remove = async |candidate: &Candidate| {
            let Some((dir, name)) = candidate.place.clone() else { return Ok(()) };
            restorer.live.call(&candidate.path, Op::Delete(Delete::Rmdir { dir, name })).await.map(drop)
        };
        progress.record_all(level.iter().map(remove)).await?;
    }
    Ok(())
}

/// Deletes a surplus file, or returns the candidates in a directory.
async fn visit(restorer: &Restorer<'_>, source: Mark, candidate: &Candidate) -> Result<Vec<Candidate>, RemoteError> {
    let (live, Candidate { path, current, .. }) = (restorer.live, candidate);
    if current.kind != FileKind::Dir {
        if let Some((dir, name)) = candidate.place.clone().filter(|_| candidate.is_surplus()) {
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
