//! Compares two states of the tree by their metadata. Only files of different namespaces are downloaded.

use crate::remote::place::{device_number, may_link_to_share, unfollowed_warning};
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, Tree, Visited, child, walk};
use crate::report::{Reporter, Work};
use proto::Name;
use proto::message::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

/// A page of extents carries the content of a file up to about this size.
pub const SMALL_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Added,
    Deleted,
    /// Content, type, mode, owner or ACL.
    Modified,
}

/// One path in two states of the tree.
pub struct Pair {
    pub path: OsString,
    pub before: Option<Attr>,
    pub after: Option<Attr>,
}

/// Reports the changes at and below `top` in name order, each with its newest attributes. Does not enter added or deleted
/// directories.
pub async fn changes(
    (old, new): (&Tree, &Tree),
    top: Pair,
    reporter: &dyn Reporter,
    mut report: impl FnMut(&OsStr, Change, &Attr) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let visit = |pair: Pair| async move {
        let (change, attr) = match (&pair.before, &pair.after) {
            (None, None) => return Ok(Visited::leaf(None)),
            (None, Some(after)) => (Some(Change::Added), after),
            (Some(before), None) => (Some(Change::Deleted), before),
            (Some(before), Some(after)) => {
                let is_same =
                    same_access(before, after) && same_content(&pair.path, (old, before), (new, after)).await?;
                ((!is_same).then_some(Change::Modified), after)
            }
        };
        let tree = if pair.after.is_some() { new } else { old };
        if may_link_to_share(attr)
            && let Some(warning) = unfollowed_warning(&tree.readlink(attr.ino).await?)
        {
            reporter.notice(warning);
        }
        let is_dir = |attr: &Option<Attr>| attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Dir);
        let children =
            if is_dir(&pair.before) && is_dir(&pair.after) { pair.children(old, new).await? } else { Vec::new() };
        anyhow::Ok(Visited { output: change.map(|change| (pair.path.clone(), change, attr.clone())), children })
    };
    let progress = reporter.progress(Work::Entries("comparing"));
    walk(vec![top], &progress, visit, |(path, change, attr)| progress.suspend(|| report(&path, change, &attr))).await
}

impl Pair {
    /// The entries of either side in name order, without internal names and untouched files.
    pub async fn children(&self, old: &Tree, new: &Tree) -> Result<Vec<Pair>, RemoteError> {
        let (mut before, mut after) =
            tokio::try_join!(children(old, self.before.as_ref()), children(new, self.after.as_ref()))?;
        let is_untouched = |name: &Name| {
            before.get(name).is_some_and(|attr| attr.kind == FileKind::File && after.get(name) == Some(attr))
        };
        let names = before.keys().chain(after.keys()).filter(|name| !super::is_internal(name) && !is_untouched(name));
        let names = BTreeSet::from_iter(names.cloned());
        let pair =
            |name| Pair { path: child(&self.path, &name), before: before.remove(&name), after: after.remove(&name) };
        Ok(names.into_iter().map(pair).collect())
    }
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
            let _reservation = old.reserve(a.allocated.min(SMALL_BYTES)).await;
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
    let _reservation = tree.reserve(attr.allocated).await;
    let (mut bytes, mut holes) = (Box::new(blake3::Hasher::new()), Box::new(blake3::Hasher::new()));
    let (mut next, mut end) = (Some(0), 0_u64);
    while let Some(from) = next {
        let page = tree.extents(path, attr.ino, from).await?;
        next = page.next;
        let hash = |offset: u64, content: &[u8]| {
            if offset != end {
                holes.update(&end.to_le_bytes()).update(&offset.to_le_bytes());
            }
            bytes.update(content);
            end = offset + content.len() as u64;
            Ok::<_, SessionError>(())
        };
        // Many files are compared at once, so each reads little ahead.
        let read = tree.session.reader(2..=2).read_page((&page.extents, &page.payload), |all| all, hash);
        read.await.map_err(RemoteError::call(path))?;
    }
    Ok([bytes.finalize(), holes.finalize()])
}
