//! Finds the name that a path had before it, or a directory above it, was renamed.
//!
//! A path that existed at a mark always means itself there, so write-and-rename saves keep one list of versions.

use super::identity::Relatives;
use super::{created, is_internal};
use crate::remote::{RemoteError, Tree, child};
use proto::Time;
use proto::message::{Attr, FileKind, Listed, Mark, MarkId, Version, When};
use std::ffi::{OsStr, OsString};

/// A file that is deleted and created again within this time counts as saved. The server does not link the two inodes
/// before machine version 5, or if a save frees the name first.
const MAX_SAVE_SECS: i64 = 5;

/// Keeps only the versions of the last file or directory at `path`, and drops unrelated ones such as an earlier `New
/// Folder`.
pub async fn retain_related(
    tree: &Tree,
    path: &OsStr,
    relatives: &Relatives,
    versions: &mut Vec<Version>,
) -> Result<(), RemoteError> {
    let Some(renamed) = versions.last().map(|version| tree.at(version.last)) else { return Ok(()) };
    for index in (1..versions.len()).rev() {
        let (old, new) = (&versions[index - 1], &versions[index]);
        let is_related = relatives.is_same_file(old.attr.ino, new.attr.ino)
            || [old, new].iter().all(|version| version.attr.kind != FileKind::Dir)
                && !relatives.has_other_link(old.attr.ino, new.attr.ino)
                && (new.first.time.secs - old.last.until.secs <= MAX_SAVE_SECS
                    || previous_mark(tree, path, new.first).await? == Some(old.last))
                && renamed.linked_inode(path, old.attr.ino).await?.is_none();
        if !is_related {
            versions.drain(..index);
            break;
        }
    }
    Ok(())
}

/// If a rename made `path` appear with `version`: the path before that, and the last mark that shows it.
/// `covered` is a mark whose version the caller has already.
pub async fn former_path(
    tree: &Tree,
    path: &OsStr,
    version: &Version,
    covered: Option<Mark>,
) -> Result<Option<(OsString, Mark)>, RemoteError> {
    let Some(previous) = previous_mark(tree, path, version.first).await? else { return Ok(None) };
    if covered.is_some_and(|covered| covered.id == previous.id) {
        return Ok(None);
    }
    let (before, after) = (tree.at(previous), tree.at(version.first));
    if created::is_new(&before, &after, path, &version.attr).await? || before.find(path).await?.is_some() {
        return Ok(None);
    }
    let (root, names) = (tree.root_path(path)?, tree.names(path)?);
    for depth in (1..=names.len()).rev() {
        let ancestor = names[..depth].iter().fold(root.clone(), |dir, name| child(&dir, name));
        let Some(moved) = after.find(&ancestor).await? else { break };
        let Some(old) = before.linked_inode(path, moved.ino).await? else { continue };
        if before.find(&ancestor).await?.is_some_and(|same| same.ino == moved.ino) {
            break;
        }
        let Some(former) = path_of(&before, &root, old).await? else { break };
        let former = names[depth..].iter().fold(former, |dir, name| child(&dir, name));
        return Ok(before.find(&former).await?.map(|_| (former, previous)));
    }
    Ok(None)
}

/// A path of an inode below `root`. `None` for temporary files, purged directories and hard links in several directories.
pub async fn path_of(tree: &Tree, root: &OsStr, mut attr: Attr) -> Result<Option<OsString>, RemoteError> {
    let mut names = Vec::new();
    while attr.ino != tree.root {
        let Some(parent) = attr.parent else { return Ok(None) };
        let Some(dir) = tree.linked_inode(root, parent).await? else { return Ok(None) };
        let mut found = None;
        let visit = |entry: Listed| {
            if entry.attr.ino == attr.ino && !is_internal(&entry.name) {
                found = Some(entry.name);
            }
        };
        tree.scan(parent, visit).await?;
        let Some(name) = found else { return Ok(None) };
        names.push(name);
        attr = dir;
    }
    Ok(Some(names.iter().rev().fold(root.to_owned(), |dir, name| child(&dir, name))))
}

/// The last complete mark before `mark`. Thinning and expiry leave gaps between ids.
pub async fn previous_mark(tree: &Tree, path: &OsStr, mark: Mark) -> Result<Option<Mark>, RemoteError> {
    let Some(id) = mark.id.0.checked_sub(1).filter(|id| *id > 0) else { return Ok(None) };
    let millis = mark.time.secs.saturating_mul(1000).saturating_add(i64::from(mark.time.nanos / 1_000_000));
    for when in [When::Mark(MarkId(id)), When::Time(Time::from_millis(millis.saturating_sub(1)))] {
        let found = tree.session.find_mark(when).await.map_err(RemoteError::call(path))?;
        if found.is_some_and(|found| found.at < mark.at) {
            return Ok(found);
        }
    }
    let snapshots = tree.session.snapshots().await.map_err(RemoteError::call(path))?;
    Ok(snapshots.into_iter().map(|snapshot| snapshot.mark).rfind(|found| found.at < mark.at))
}
