//! Lists the versions of a path, including those under its former names.

use super::identity::{Relatives, last_path};
use super::renames::{former_path, retain_related};
use super::when::local_time;
use crate::error::{Error, Kind, message};
use crate::remote::{RemoteError, Tree};
use futures_util::future::{join, try_join_all};
use kfs_base::escape::shown;
use proto::Position;
use proto::message::{FileKind, HistoryRequest, Mark, Version};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

/// The most renames that one listing follows.
const MAX_RENAMES: usize = 256;
const GAPS_IN_FLIGHT: usize = 32;

/// A version, and the path that it had.
pub struct NamedVersion {
    pub path: OsString,
    pub version: Version,
}

/// Lists a path's versions, oldest first. Changes of attributes or names alone make no version.
pub async fn list(tree: &Tree, path: &OsStr) -> Result<Vec<NamedVersion>, RemoteError> {
    let mut all = under_all_names(tree, path).await?;
    let content = |named: &NamedVersion| (named.version.attr.ino, named.version.attr.version);
    let newest = all.last().map(content);
    all.dedup_by(|later, kept| {
        // A version that was replaced right after a rename keeps its former path.
        let is_brief = later.version.attr.kind != FileKind::Dir
            && later.version.first.id == later.version.last.id
            && Some(content(later)) != newest;
        let is_same = content(later) == content(kept);
        if is_same && kept.path == path {
            kept.version.last = later.version.last;
        } else if is_same && !is_brief {
            std::mem::swap(later, kept);
        }
        is_same
    });
    Ok(all)
}

/// The version of the path that `mark` shows, under any name.
pub async fn at_mark(tree: &Tree, path: &OsStr, mark: Mark) -> Result<Option<NamedVersion>, RemoteError> {
    let all = under_all_names(tree, path).await?;
    Ok(all.into_iter().find(|named| (named.version.first.at..=named.version.last.at).contains(&mark.at)))
}

/// The oldest known path of the file or directory at `path`.
pub async fn first_path(tree: &Tree, path: &OsStr) -> Result<OsString, RemoteError> {
    Ok(under_all_names(tree, path).await?.into_iter().next().map_or_else(|| path.to_owned(), |first| first.path))
}

/// Like [`list`], but a version appears once for each of its names.
pub(crate) async fn under_all_names(tree: &Tree, path: &OsStr) -> Result<Vec<NamedVersion>, RemoteError> {
    let mut relatives = Relatives::default();
    let mut all = follow_renames(tree, path, None, &mut relatives).await?;
    // Marks do not reveal a rename if the file was also saved or deleted between them, so follow its earlier inodes
    // too.
    let mut visited = BTreeSet::new();
    for _ in 0..MAX_RENAMES {
        visited.extend(all.iter().map(|named| named.version.attr.ino));
        let missing = relatives.predecessors(&visited).into_iter().rfind(|relative| relative.shown_by.is_some());
        let Some(missing) = missing else { break };
        if let Some(former) = last_path(tree, path, &missing).await? {
            let earlier = follow_renames(tree, &former, missing.shown_by, &mut relatives).await?;
            all.extend(earlier.into_iter().filter(|named| !visited.contains(&named.version.attr.ino)));
        }
        visited.insert(missing.ino);
    }
    all.sort_by_key(|named| named.version.first.at);
    Ok(all)
}

/// The versions of `path`, or of what had it at `until`, and those under the former names that marks show.
async fn follow_renames(
    tree: &Tree,
    path: &OsStr,
    until: Option<Mark>,
    relatives: &mut Relatives,
) -> Result<Vec<NamedVersion>, RemoteError> {
    // Each search covers the marks at which the later name did not exist.
    let mut searches = vec![(path.to_owned(), None::<Mark>, until)];
    let (mut all, mut renames) = (Vec::new(), 0);
    while let Some((path, mut after, until)) = searches.pop() {
        let mut versions = of_path(tree, &path).await?;
        let mut inodes =
            Vec::from_iter(versions.iter().filter(|it| it.attr.kind != FileKind::Dir).map(|it| it.attr.ino));
        if let Some(until) = until {
            relatives.load(&tree.session, std::mem::take(&mut inodes)).await.map_err(RemoteError::call(&path))?;
            versions.retain(|version| version.first.at <= until.at);
            retain_related(tree, &path, relatives, &mut versions).await?;
        }
        let mut gaps = Vec::new();
        for mut version in versions {
            let is_covered = |mark: Mark| after.is_some_and(|after| mark.at <= after.at);
            if is_covered(version.last) {
                continue;
            }
            version.last = until.filter(|until| until.at < version.last.at).unwrap_or(version.last);
            if is_covered(version.first) {
                version.first = version.last;
            } else if after.is_none_or(|after| after.id.0 + 1 < version.first.id.0) {
                gaps.push((after, version.clone()));
            }
            after = Some(version.last);
            all.push(NamedVersion { path: path.clone(), version });
        }
        let (loaded, found) = join(relatives.load(&tree.session, inodes), former_paths(tree, &path, &gaps)).await;
        loaded.map_err(RemoteError::call(&path))?;
        for (found, (after, _)) in found?.into_iter().zip(gaps) {
            if let Some((former, last)) = found.filter(|_| renames < MAX_RENAMES) {
                searches.push((former, after, Some(last)));
                renames += 1;
            }
        }
    }
    Ok(all)
}

/// Calls [`former_path`] for each version that follows a gap in the mark ids. In thinned history, most versions do.
async fn former_paths(
    tree: &Tree,
    path: &OsStr,
    gaps: &[(Option<Mark>, Version)],
) -> Result<Vec<Option<(OsString, Mark)>>, RemoteError> {
    let mut found = Vec::new();
    for gaps in gaps.chunks(GAPS_IN_FLIGHT) {
        let checks = Vec::from_iter(gaps.iter().map(|(after, version)| former_path(tree, path, version, *after)));
        found.extend(try_join_all(checks).await?);
    }
    Ok(found)
}

/// The server's list for exactly this path.
pub async fn of_path(tree: &Tree, path: &OsStr) -> Result<Vec<Version>, RemoteError> {
    let (mut all, mut position) = (Vec::new(), Some(Position::default()));
    while let Some(from) = position {
        let (versions, next) = tree.versions(path, from).await?;
        all.extend(versions);
        position = next;
    }
    Ok(all)
}

/// The error for a path without versions.
pub async fn not_in_history(tree: &Tree, path: &OsStr) -> Error {
    match tree.session.manage(HistoryRequest::Usage).await {
        Ok(usage) => {
            message!("{}: no such file or directory in the history since {}", shown(path), local_time(usage.oldest))
                .with_kind(Kind::NotFound)
        }
        Err(error) => error.into(),
    }
}
