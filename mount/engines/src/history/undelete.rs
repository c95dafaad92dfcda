//! Chooses what `kfs undelete` brings back, and from which marks.

mod command;
mod order;
mod refill;
mod remaining;
mod turn;

pub use command::{Options, run};
pub use refill::refill;

use super::deleted::Directory;
use super::restore::Source;
use super::{emptying, versions};
use crate::error::{self, Error, Result, bail, ensure};
use crate::remote::place::may_link_to_share;
use crate::remote::{Fetch, RemoteError, Tree, names, path_of};
use crate::report::{Reporter, Work};
use indicatif::ProgressBar;
use kfs_base::escape::{quoted, shown};
use proto::message::{Attr, FileKind, Version};
use std::collections::BTreeMap;
use std::ffi::OsStr;

/// Fails if `path` is below a deleted shared folder. There the home's history has only the files from before sharing.
async fn refuse_below_deleted_folder(tree: &Tree, path: &OsStr) -> Result<()> {
    if tree.root.namespace().is_share() {
        return Ok(());
    }
    let mut parents = names(path)?;
    parents.pop();
    let descend =
        async |tree: &Tree| tree.descend(tree.root, &parents, Fetch::Attributes).await.map_err(RemoteError::call(path));
    let mut depth = parents.len() - descend(tree).await?.missing;
    while depth < parents.len() {
        depth += 1;
        let Some(Version { last, mut attr, .. }) = versions::of_path(tree, &path_of(&parents[..depth])).await?.pop()
        else {
            break;
        };
        let past = tree.at(last);
        // The last mark that shows a directory is also the last for the names that it shows below it.
        if attr.kind == FileKind::Dir {
            let found = descend(&past).await?;
            depth = depth.max(parents.len() - found.missing);
            attr = found.last.unwrap_or(attr);
        }
        if may_link_to_share(&attr) {
            let link = path_of(&parents[..depth]);
            ensure!(
                past.folder_of(&link, &attr).await?.is_none(),
                "{} was in a shared folder that is gone; run `kfs undelete {}` first",
                shown(path),
                quoted(&link)
            );
        }
    }
    Ok(())
}

/// The state of a path before it was deleted or emptied. `None` for an existing directory that is to be refilled.
pub async fn find_source(tree: &Tree, path: &OsStr, refills: bool, reporter: &dyn Reporter) -> Result<Option<Source>> {
    let find = async { error::ok(tree.find(path).await?) };
    let (current, deleted) = tokio::try_join!(find, last_version(tree, path))?;
    let progress = reporter.progress(Work::Entries("searching"));
    let advice = match (current, deleted) {
        (None, Some(version)) => return Ok(Some(source_of(tree, path, version, &progress).await?)),
        (None, None) => return Err(versions::not_in_history(tree, path).await),
        (Some(Attr { kind: FileKind::Dir, .. }), _) if refills => return Ok(None),
        (Some(Attr { kind: FileKind::Dir, ino, mode, uid, gid, rights, .. }), _) => {
            if let Some(version) = emptying::last_filled(tree, path, ino).await? {
                let Source { mark, attr, .. } = source_of(tree, path, version, &progress).await?;
                // The directory itself was not deleted, so its permissions stay.
                return Ok(Some(Source::new(mark, Attr { mode, uid, gid, rights, ..attr })));
            }
            "`kfs undelete -r` brings back what was deleted in it"
        }
        (Some(_), _) => "see `kfs versions` and `kfs restore`",
    };
    bail!("{} exists, and undelete never overwrites; {advice}", shown(path))
}

async fn last_version(tree: &Tree, path: &OsStr) -> Result<Option<Version>> {
    let names = tree.names(path)?;
    let Some((name, parents)) = names.split_last() else { return Ok(None) };
    // The name may have been deleted before its directory was renamed.
    let in_parent = async { Directory::open(tree, path, parents).await?.former_names(tree, Some(name)).await };
    let (mut at_path, in_parent) = tokio::try_join!(versions::of_path(tree, path), in_parent)?;
    let in_parent = in_parent.deleted(&BTreeMap::new()).into_iter().map(|(_, version)| version);
    Ok(at_path.pop().into_iter().chain(in_parent).max_by_key(|version| version.last.at))
}

/// Puts the advice after the cause, because a retry fails again until the user has removed that.
pub(super) fn unfinished(error: Error, path: &OsStr) -> Error {
    let advice = format!("{} is not fully restored (retry with `kfs undelete -r`)", shown(path));
    error.with_advice(advice)
}

/// The state to undelete. For a directory, that is the state before the removals that emptied it.
pub(super) async fn source_of(tree: &Tree, path: &OsStr, version: Version, progress: &ProgressBar) -> Result<Source> {
    let Version { last, attr, .. } = version;
    if attr.kind != FileKind::Dir {
        return Ok(Source::new(last, attr));
    }
    let directory = tree.rooted_at(path, attr.ino)?;
    let mark = Box::pin(emptying::mark_before(tree, path, attr, last, progress)).await?;
    Ok(Source::new(mark, directory.at(mark).resolve(path).await?))
}
