//! Finds the place at which a restore starts, and recreates its missing parents.

use super::{Entry, Source};
use crate::error::{Result, ensure};
use crate::history::deleted::Directory;
use crate::remote::place::{is_link_target, may_link_to_share};
use crate::remote::session::SessionError;
use crate::remote::{Fetch, RemoteError, Tree, disarmed, names, new_inode, no_directory, path_of, pipeline};
use kfs_base::escape::shown;
use proto::message::{Attr, FileKind, NewInode, Op, Refusal, Upload, View};
use proto::{Ino, Name};
use std::ffi::{OsStr, OsString};

/// The directory and name of `path`, if that directory exists.
///
/// Fails if `path` crosses a link to a deleted or inaccessible share. The caller has already followed any working link.
pub async fn existing_place(live: &Tree, path: &OsStr) -> Result<Option<(Ino, Name)>> {
    let mut below_root = live.names(path)?;
    let found = live.descend(live.root, &below_root, Fetch::Attributes).await.map_err(RemoteError::call(path))?;
    if let Some(link) = found.last.as_ref().filter(|attr| may_link_to_share(attr)) {
        let all = names(path)?;
        ensure!(
            !is_link_target(&live.readlink(link.ino).await?),
            "{} links to a share that you no longer have; remove the link with `kfs rm`, then try again",
            shown(path_of(&all[..all.len() - found.missing]))
        );
    }
    let Some(name) = below_root.pop() else { return Ok(None) };
    Ok(match found.missing {
        0 => match found.last.and_then(|attr| attr.parent) {
            Some(dir) => Some((dir, name)),
            None => Some(live.parent(path).await?),
        },
        1 if found.is_in_directory() => Some((found.ino(live.root), name)),
        _ => None,
    })
}

/// The entry for `path`, after recreating its missing parents.
pub async fn top_entry(live: &Tree, path: &OsStr, source: Source) -> Result<Entry> {
    let mut parents = live.names(path)?;
    let name = parents.pop();
    let descend = async { live.descend(live.root, &parents, Fetch::Attributes).await.map_err(RemoteError::call(path)) };
    let (found, current) = tokio::try_join!(descend, live.find(path))?;
    ensure!(found.is_in_directory(), RemoteError::call(path)(SessionError::Refused(Refusal::NotDirectory)));
    let mut dir = found.ino(live.root);
    if found.missing > 0 {
        let past = source.original.as_ref().unwrap_or(live).at(source.mark);
        let missing = Box::pin(missing_parents(live, &past, path, found.missing)).await?;
        dir = Box::pin(recreate(live, &past, dir, missing)).await?;
    }
    let place = name.map(|name| (dir, name));
    Ok(Entry { path: path_of(&names(path)?), place, mark: source.mark, old: source.attr, current })
}

/// A directory to recreate.
struct Parent {
    path: OsString,
    name: Name,
    old: Attr,
}

/// The last `count` parents of `path` as `past` shows them, outermost first.
async fn missing_parents(live: &Tree, past: &Tree, path: &OsStr, count: usize) -> Result<Vec<Parent>> {
    let mut parents = names(path)?;
    parents.pop();
    let parent_path = path_of(&parents);
    // A deleted directory had another path then if one above it has been renamed since.
    let find_deleted = async {
        match past.entrance() == live.entrance() {
            true => Directory::along(live, path, &live.names(&parent_path)?).await,
            false => Ok(Vec::new()),
        }
    };
    let find_by_path = async {
        match past.entries_along(&past.names(&parent_path)?).await {
            // `resolve` below explains a refusal.
            Err(SessionError::Refused(_)) => Ok(Vec::new()),
            entries => entries.map_err(RemoteError::call(path)),
        }
    };
    let (deleted, by_path) = tokio::try_join!(find_deleted, find_by_path)?;
    let find = async |depth: usize| {
        let path = path_of(&parents[..depth]);
        let predecessor = match deleted.get(depth - live.entrance().1) {
            Some(dir) => dir.predecessor_in(past).await?,
            None => None,
        };
        let at_path = depth.checked_sub(past.entrance().1 + 1).and_then(|index| by_path.get(index));
        let old = match predecessor.or_else(|| at_path.cloned()) {
            Some(old) => old,
            None => past.resolve(&path).await?,
        };
        ensure!(old.kind == FileKind::Dir, no_directory(&path));
        Ok((depth, Parent { path, name: parents[depth - 1].clone(), old }))
    };
    let mut found = pipeline((parents.len() - count + 1..=parents.len()).map(&find)).await?;
    found.sort_by_key(|(depth, _)| *depth);
    Ok(found.into_iter().map(|(_, parent)| parent).collect())
}

/// Creates each directory in the one before it, and returns the last. Another restore may create them at the same time.
async fn recreate(live: &Tree, past: &Tree, mut dir: Ino, missing: Vec<Parent>) -> Result<Ino> {
    let mut created = Vec::new();
    for parent in missing {
        let Attr { mode, uid, gid, rdev, .. } = disarmed(&parent.old, dir);
        let new = NewInode { uid, gid, rdev, ..new_inode(FileKind::Dir, mode) };
        let name = parent.name.clone();
        let guards = live.guard_parent(&parent.path, dir)?;
        let reply = live.session.ask_if::<Attr>(Op::Upload(Upload::Create { dir, name, new }), None, guards).await;
        match reply.map_err(RemoteError::call(&parent.path)) {
            Err(RemoteError::Refused { refusal: Refusal::Exists, .. }) => {
                let existing = live.entry(&parent.path, Op::View(View::Lookup { dir, name: parent.name })).await?;
                ensure!(existing.kind == FileKind::Dir, no_directory(&parent.path));
                dir = existing.ino;
            }
            copy => {
                let copy = copy?;
                dir = copy.ino;
                created.push((parent, copy));
            }
        }
    }
    let copy_attributes = async |(Parent { path, old, .. }, copy): (Parent, Attr)| {
        for change in past.attribute_changes(&path, &old, (live, &copy), false).await? {
            live.change(&path, Op::Upload(change), None, live.guard(&path, copy.ino)?).await?;
        }
        Ok(())
    };
    pipeline(created.into_iter().map(&copy_attributes)).await?;
    Ok(dir)
}
