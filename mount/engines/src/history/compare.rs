//! Compares two states of the tree by their metadata. Only files of different namespaces are downloaded.

use crate::error::Result;
use crate::job::plan::{Action, Existing, Extras, Policy};
use crate::job::{Extra, Fate, Job, Node, Selection, Source, Step, Top};
use crate::remote::place::device_number;
use crate::remote::session::SessionError;
use crate::remote::{Entry, RemoteError, Tree};
use crate::report::{Failures, Reporter};
use proto::Name;
use proto::message::{Attr, FileKind, Refusal};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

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

/// Selects all but internal names.
struct Comparison;

/// Reports the changes at and below `top` in name order, each with its newest attributes. Does not enter added or deleted
/// directories.
pub async fn changes(
    top: Pair,
    reporter: &dyn Reporter,
    mut report: impl FnMut(&OsStr, Change, &Attr) -> Result<()>,
) -> Result<()> {
    let policy = Policy {
        existing: Existing::Update,
        extras: Extras::DeleteFirst,
        is_exact: true,
        is_shallow: true,
        ..Policy::default()
    };
    let report = |Step { path, ends, .. }: Step| match (&ends.target, &ends.source) {
        (None, Some(after)) => report(path.as_os_str(), Change::Added, &remote(&after.node).attr),
        (Some(_), Some(after)) => report(path.as_os_str(), Change::Modified, &remote(&after.node).attr),
        (Some(before), None) => report(path.as_os_str(), Change::Deleted, &remote(before).attr),
        (None, None) => Ok(()),
    };
    top.survey(policy, reporter, report).await
}

impl Pair {
    pub async fn open(old: &Tree, new: &Tree, path: &OsStr) -> Result<Pair, RemoteError> {
        let (before, after) = tokio::try_join!(find(old, path), find(new, path))?;
        Ok(Pair { path: path.to_owned(), before, after })
    }

    /// Reports the steps that would turn `before` into `after`, except for times and extended attributes.
    pub(super) async fn survey(
        self,
        policy: Policy,
        reporter: &dyn Reporter,
        mut report: impl FnMut(Step) -> Result<()>,
    ) -> Result<()> {
        let sources = Vec::from_iter(self.after.map(|after| Source::named(after.into(), self.path.as_ref(), 0)));
        let target = self.before.map(Node::from);
        // A top without a directory would count as a root, which is never deleted. Any place serves, as nothing runs.
        let dir = target.as_ref().map(Node::place);
        let top = Top { path: self.path.into(), dir, target, sources, origin: 0 };
        let report = |step: Step| match (step.action, &step.ends.target) {
            (Action::Equal | Action::Skip | Action::Spare, _) => Ok(()),
            (Action::Merge, Some(dir)) if !Comparison.is_outdated(&step.input().node, dir) => Ok(()),
            _ => report(step),
        };
        let failures = Failures::new(reporter);
        Box::pin(Job::new(policy, reporter, &failures).survey(vec![top], &Comparison, report)).await?;
        failures.finish()
    }
}

impl Selection for Comparison {
    async fn sources(&self, dir: &Source, _: &Path) -> Result<Vec<(OsString, Option<Source>)>> {
        public_sources(dir).await
    }

    fn fate(&self, extra: Extra<'_>) -> Fate {
        spare_internal(extra)
    }

    async fn is_equal(&self, source: &Source, path: &Path, target: &Node) -> Result<bool> {
        let [new, old] = [&source.node, target].map(remote);
        Ok(!self.is_outdated(&source.node, target)
            && same_content(path.as_os_str(), (&old.tree, &old.attr), (&new.tree, &new.attr)).await?)
    }

    fn is_outdated(&self, source: &Node, target: &Node) -> bool {
        permissions(&remote(source).attr) != permissions(&remote(target).attr)
    }
}

/// A directory's entries, without internal names.
pub(super) async fn public_sources(dir: &Source) -> Result<Vec<(OsString, Option<Source>)>> {
    let children = remote(&dir.node).children().await?.into_iter().filter(|(name, _)| !super::is_internal(name));
    let sources = children.map(|(name, child)| {
        let name = OsStr::from_bytes(name.as_bytes());
        (name.to_owned(), Some(dir.child(name, child.into())))
    });
    Ok(sources.collect())
}

pub(super) fn spare_internal(extra: Extra<'_>) -> Fate {
    let name = extra.path.file_name().and_then(|name| Name::new(name.as_bytes()).ok());
    if name.is_some_and(|name| super::is_internal(&name)) { Fate::Spare } else { Fate::Delete }
}

pub(super) fn remote(node: &Node) -> &Entry {
    node.entry().expect("history has only remote entries")
}

pub(super) fn permissions(attr: &Attr) -> impl PartialEq {
    (attr.mode, attr.uid, attr.gid, &attr.rights)
}

/// The entry at `path`, in whichever share holds it.
pub async fn find(tree: &Tree, path: &OsStr) -> Result<Option<Entry>, RemoteError> {
    match tree.open(path).await {
        Err(RemoteError::NotFound { .. } | RemoteError::Refused { refusal: Refusal::NotDirectory, .. }) => Ok(None),
        found => found.map(Some),
    }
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
                let (a, b) = tokio::try_join!(old.layout(path, a.ino, from), new.layout(path, b.ino, from))?;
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
    // Many files are compared at once, so each reads little ahead.
    let mut reader = tree.session.reader(2..=2);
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
        let read = reader.read_page((&page.extents, &page.payload), |all| all, hash);
        read.await.map_err(RemoteError::call(path))?;
    }
    Ok([bytes.finalize(), holes.finalize()])
}
