//! Compares two states of the tree by their metadata. Only files of different namespaces are downloaded.

use crate::remote::place::device_number;
use crate::remote::session::SessionError;
use crate::remote::{Child, Entry, RemoteError, Tree, Visited, child, walk};
use crate::report::{Reporter, Work};
use futures_util::future::try_join_all;
use proto::Name;
use proto::message::{Attr, FileKind, Refusal};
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
    pub before: Option<Entry>,
    pub after: Option<Entry>,
}

/// Reports the changes at and below `top` in name order, each with its newest attributes. Does not enter added or deleted
/// directories.
pub async fn changes(
    top: Pair,
    reporter: &dyn Reporter,
    mut report: impl FnMut(&OsStr, Change, &Attr) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let visit = |pair: Pair| async move {
        let (change, entry) = match (&pair.before, &pair.after) {
            (None, None) => return Ok(Visited::leaf(None)),
            (None, Some(after)) => (Some(Change::Added), after),
            (Some(before), None) => (Some(Change::Deleted), before),
            (Some(before), Some(after)) => ((!is_same(before, after).await?).then_some(Change::Modified), after),
        };
        let is_dir = |entry: &Option<Entry>| entry.as_ref().is_some_and(Entry::is_dir);
        let children = if is_dir(&pair.before) && is_dir(&pair.after) { pair.children().await? } else { Vec::new() };
        anyhow::Ok(Visited { output: change.map(|change| (pair.path.clone(), change, entry.attr.clone())), children })
    };
    let progress = reporter.progress(Work::Entries("comparing"));
    walk(vec![top], &progress, visit, |(path, change, attr)| progress.suspend(|| report(&path, change, &attr))).await
}

impl Pair {
    pub async fn open(old: &Tree, new: &Tree, path: &OsStr) -> Result<Pair, RemoteError> {
        let (before, after) = tokio::try_join!(find(old, path), find(new, path))?;
        Ok(Pair { path: path.to_owned(), before, after })
    }

    /// The entries of either side in name order, without internal names and untouched files.
    pub async fn children(&self) -> anyhow::Result<Vec<Pair>> {
        let (mut before, mut after) = tokio::try_join!(list(self.before.as_ref()), list(self.after.as_ref()))?;
        let is_untouched = |name: &Name| {
            let [old, new] = [&before, &after].map(|side| side.get(name).map(|child| &child.listed.attr));
            old.is_some_and(|attr| attr.kind == FileKind::File) && old == new
        };
        let names = before.keys().chain(after.keys()).filter(|name| !super::is_internal(name) && !is_untouched(name));
        let names = BTreeSet::from_iter(names.cloned());
        let pair = |name: Name| {
            let path = child(&self.path, &name);
            let [old, new] = [before.remove(&name), after.remove(&name)];
            async move { Ok::<_, RemoteError>(Pair { path, before: open(old).await?, after: open(new).await? }) }
        };
        Ok(try_join_all(names.into_iter().map(pair)).await?)
    }
}

/// The entry at `path`, in whichever share holds it.
pub async fn find(tree: &Tree, path: &OsStr) -> Result<Option<Entry>, RemoteError> {
    match tree.open(path).await {
        Err(RemoteError::NotFound { .. } | RemoteError::Refused { refusal: Refusal::NotDirectory, .. }) => Ok(None),
        found => found.map(Some),
    }
}

async fn list(entry: Option<&Entry>) -> anyhow::Result<BTreeMap<Name, Child>> {
    let Some(dir) = entry.filter(|entry| entry.is_dir()) else { return Ok(BTreeMap::new()) };
    Ok(dir.children().await?.into_iter().collect())
}

async fn open(child: Option<Child>) -> Result<Option<Entry>, RemoteError> {
    let Some(child) = child else { return Ok(None) };
    child.open().await.map(Some)
}

/// The entries of a directory; none for anything else.
pub async fn children(tree: &Tree, attr: Option<&Attr>) -> Result<BTreeMap<Name, Attr>, RemoteError> {
    match attr {
        Some(attr) if attr.kind == FileKind::Dir => tree.entries(attr.ino).await,
        _ => Ok(BTreeMap::new()),
    }
}

/// Whether two entries have the same type, content, mode, owner and ACL.
pub async fn is_same(old: &Entry, new: &Entry) -> Result<bool, RemoteError> {
    let (a, b) = (&old.attr, &new.attr);
    Ok((a.mode, a.uid, a.gid, &a.rights) == (b.mode, b.uid, b.gid, &b.rights)
        && same_content(&new.path, (&old.tree, a), (&new.tree, b)).await?)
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
