//! Finds what a path in a share was before its folder was shared.
//!
//! That history is in the home of the user who shared the folder, so no other user's session can read it.

use super::renames::path_of;
use super::versions::{self, NamedVersion};
use super::when::HOME_ID_PREFIX;
use crate::error::Result;
use crate::remote::{Tree, child, moved_name};
use crate::report::Reporter;
use kfs_base::escape::shown;
use proto::Ino;
use proto::message::{FileKind, HistoryRequest, Mark, MarkId, ShareInfo, When};
use std::ffi::{OsStr, OsString};
use std::path::Path;

/// Turns the id at the start of `text` from `@N` into `@home.N` if it is from before sharing. A share numbers its
/// versions separately.
pub fn qualify(text: String, is_before_sharing: bool) -> String {
    if is_before_sharing { text.replacen('@', HOME_ID_PREFIX, 1) } else { text }
}

/// The path's versions before and after its folder was shared, oldest first. `tree` holds the path now.
pub async fn all_versions(home: &Tree, tree: &Tree, path: &OsStr) -> Result<Vec<NamedVersion>> {
    let mut all = versions(home, tree, path).await?;
    all.extend(versions::list(tree, path).await?);
    Ok(all)
}

/// The path's versions from before its folder was shared, oldest first. Empty if `share` is the home itself.
pub async fn versions(home: &Tree, share: &Tree, path: &OsStr) -> Result<Vec<NamedVersion>> {
    if !share.root.namespace().is_share() {
        return Ok(Vec::new());
    }
    let (former, until) = former_path(home, share, path).await?;
    let (mut found, is_root) = (versions::list(home, &former).await?, share.names(path)?.is_empty());
    found.retain(|named| is_original(named, is_root, until));
    Ok(found)
}

/// The home's tree at `mark`, rooted so that it resolves the share's `paths`. `None` if it lacks the first path.
///
/// Files outside the original folder were never meant to be shared, so only an id from [`versions`] selects them.
pub async fn open(
    home: &Tree,
    share: &Tree,
    paths: &[OsString],
    mark: Mark,
    is_id: bool,
    reporter: &dyn Reporter,
) -> Result<Option<Tree>> {
    let Some(path) = paths.first() else { return Ok(None) };
    let (past, mut folder, mut inside) = (home.at(mark), None, None);
    if let Some(origin) = origin_of(home, share).await?
        && let Some(name) = folder_path(home, origin, mark).await?
    {
        let tree = past.rooted_at(&share.root_path(path)?, origin)?;
        (folder, inside) = (Some(name), tree.find(path).await?.map(|attr| (attr.ino, tree)));
    }
    if paths.len() == 1
        && (is_id || inside.is_none())
        && let Some(NamedVersion { path: name, version }) = version_at(home, share, path, mark).await?
        && (is_id || folder.is_some_and(|folder| Path::new(&name).starts_with(folder)))
        && inside.as_ref().is_none_or(|(ino, _)| *ino != version.attr.ino)
    {
        reporter.notice(format!("{} was named {} in that version", shown(path), shown(name)));
        return Ok(Some(past.rooted_at(path, version.attr.ino)?));
    }
    Ok(inside.map(|(_, tree)| tree))
}

async fn version_at(home: &Tree, share: &Tree, path: &OsStr, mark: Mark) -> Result<Option<NamedVersion>> {
    // Set a mark, because the path may have been renamed since the last one.
    share.session.mark_now().await?;
    let ((former, until), is_root) = (former_path(home, share, path).await?, share.names(path)?.is_empty());
    Ok(versions::at_mark(home, &former, mark).await?.filter(|named| is_original(named, is_root, until)))
}

/// Whether a version is from before sharing. The link to the share is not, nor anything else that took the path later.
fn is_original(NamedVersion { version, .. }: &NamedVersion, is_root: bool, until: Option<Mark>) -> bool {
    (!is_root || version.attr.kind == FileKind::Dir) && until.is_none_or(|until| version.first.at <= until.at)
}

/// The path of a share's original folder at `mark`, if it existed and was not shared yet.
pub async fn folder_path(home: &Tree, origin: Ino, mark: Mark) -> Result<Option<OsString>> {
    // Version-1 history cannot list directories.
    if origin.namespace() != home.root.namespace() || mark.id == MarkId::LEGACY {
        return Ok(None);
    }
    let (past, root) = (home.at(mark), OsStr::new("/"));
    let Some(folder) = past.linked_inode(root, origin).await? else { return Ok(None) };
    Ok(path_of(&past, root, folder).await?)
}

/// The hidden path of the original folder, if `kfs share` has replaced it but not removed it.
pub async fn leftover(home: &Tree, share: &ShareInfo) -> Result<Option<OsString>> {
    let root = OsStr::new("/");
    if share.is_committed
        && share.origin.namespace() == home.root.namespace()
        && let Some(parent) = home.linked_inode(root, share.origin).await?.and_then(|folder| folder.parent)
        && let Some(parent) = home.linked_inode(root, parent).await?
        && let Some(dir) = path_of(home, root, parent).await?
    {
        let path = child(&dir, &moved_name(share.namespace));
        return Ok(home.find(&path).await?.map(|_| path));
    }
    Ok(None)
}

/// The path in the home before sharing, and the last mark that is known to show the folder there.
pub(crate) async fn former_path(home: &Tree, share: &Tree, path: &OsStr) -> Result<(OsString, Option<Mark>)> {
    let path = versions::first_path(share, path).await?;
    // A share's history starts with its finished copy, just before the folder is replaced.
    if let Some(origin) = origin_of(home, share).await?
        && let start = share.session.manage(HistoryRequest::Usage).await?.oldest
        && let Some(mark) = home.session.find_mark(When::Time(start)).await?
        && let Some(folder) = folder_path(home, origin, mark).await?
    {
        return Ok((share.names(&path)?.iter().fold(folder, |dir, name| child(&dir, name)), Some(mark)));
    }
    Ok((path, None))
}

/// The folder that the share was made from, if it was this user's.
pub async fn origin_of(home: &Tree, share: &Tree) -> Result<Option<Ino>> {
    let info = home.session.shares().await?.into_iter().find(|info| info.namespace == share.root.namespace());
    Ok(info.map(|info| info.origin).filter(|origin| origin.namespace() == home.root.namespace()))
}
