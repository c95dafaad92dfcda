//! Compares two states of the tree by their metadata. Only files of different namespaces are downloaded.

use crate::remote::place::device_number;
use crate::remote::{RemoteError, Tree, child};
use futures_util::TryStreamExt;
use proto::Name;
use proto::message::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Unchanged,
    Added,
    Deleted,
    /// Content, type, mode, owner or ACL.
    Modified,
}

/// Visits `path` and everything below it in name order, with its newest attributes. Does not enter added or deleted
/// directories.
pub async fn walk(
    old: &Tree,
    new: &Tree,
    path: &OsStr,
    mut visit: impl FnMut(&OsStr, Change, &Attr) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut left = vec![(path.to_owned(), old.find(path).await?, new.find(path).await?)];
    while let Some((path, before, after)) = left.pop() {
        match (before, after) {
            (None, None) => {}
            (None, Some(after)) => visit(&path, Change::Added, &after)?,
            (Some(before), None) => visit(&path, Change::Deleted, &before)?,
            (Some(before), Some(after)) => {
                let is_same =
                    same_access(&before, &after) && same_content(&path, (old, &before), (new, &after)).await?;
                visit(&path, if is_same { Change::Unchanged } else { Change::Modified }, &after)?;
                if (before.kind, after.kind) == (FileKind::Dir, FileKind::Dir) {
                    let (mut before, mut after) = tokio::try_join!(old.entries(before.ino), new.entries(after.ino))?;
                    let names: BTreeSet<_> = before.keys().chain(after.keys()).cloned().collect();
                    for name in names.iter().rev().filter(|name| !super::is_internal(name)) {
                        left.push((child(&path, name), before.remove(name), after.remove(name)));
                    }
                }
            }
        }
    }
    Ok(())
}

/// The entries of a directory; none for anything else.
pub async fn children(tree: &Tree, attr: Option<&Attr>) -> Result<BTreeMap<Name, Attr>, RemoteError> {
    match attr {
        Some(attr) if attr.kind == FileKind::Dir => tree.entries(attr.ino).await,
        _ => Ok(BTreeMap::new()),
    }
}

pub fn same_access(a: &Attr, b: &Attr) -> bool {
    (a.mode, a.uid, a.gid, &a.rights) == (b.mode, b.uid, b.gid, &b.rights)
}

/// Whether two inodes have the same type and stored content. Equal bytes that were written twice count as different.
pub async fn same_content(
    path: &OsStr,
    (old, a): (&Tree, &Attr),
    (new, b): (&Tree, &Attr),
) -> Result<bool, RemoteError> {
    match a.kind {
        _ if (a.kind, a.size, a.allocated, device_number(a)) != (b.kind, b.size, b.allocated, device_number(b)) => {
            Ok(false)
        }
        _ if (a.ino, a.version) == (b.ino, b.version) => Ok(true),
        FileKind::Symlink => Ok(old.readlink(a.ino).await? == new.readlink(b.ino).await?),
        FileKind::File if a.ino.namespace() != b.ino.namespace() => {
            Ok(content_hash(old, path, a).await? == content_hash(new, path, b).await?)
        }
        FileKind::File => {
            let mut next = Some(0);
            while let Some(from) = next {
                let (a, b) = tokio::try_join!(old.extents(path, a.ino, from), new.extents(path, b.ino, from))?;
                if a.extents != b.extents || a.next != b.next {
                    return Ok(false);
                }
                next = a.next;
            }
            Ok(true)
        }
        _ => Ok(true),
    }
}

/// The hashes of a file's stored bytes and of where its holes are.
async fn content_hash(tree: &Tree, path: &OsStr, attr: &Attr) -> Result<[blake3::Hash; 2], RemoteError> {
    let (mut bytes, mut holes) = (Box::new(blake3::Hasher::new()), Box::new(blake3::Hasher::new()));
    let (mut next, mut end) = (Some(0), 0_u64);
    while let Some(from) = next {
        let page = tree.extents(path, attr.ino, from).await?;
        next = page.next;
        let mut contents = std::pin::pin!(tree.contents(page));
        while let Some((offset, content)) = contents.try_next().await.map_err(RemoteError::call(path))? {
            if offset != end {
                holes.update(&end.to_le_bytes()).update(&offset.to_le_bytes());
            }
            bytes.update(&content);
            end = offset + content.len() as u64;
        }
    }
    Ok([bytes.finalize(), holes.finalize()])
}
