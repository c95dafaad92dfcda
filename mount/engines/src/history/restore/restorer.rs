//! Selects and restores single entries for a job.
//!
//! A file is rebuilt from references to its old chunks, so no content moves. The server does that in one step where it can.
//! Unless that step fills a free name, the file starts under a temporary one. A checked rename then replaces the current
//! file atomically, unless that has changed.
//!
//! Each namespace has its own chunks and keys, so a source in another one is copied.

use super::{Leftovers, Target};
use crate::error::{Context, Error, Hint, Kind, Result, ensure, message};
use crate::history::compare::{permissions, public_sources, remote, same_content, spare_internal};
use crate::job::plan::Attributes;
use crate::job::{Carrier, Copied, Extra, Fate, Node, Place, Selection, Source, Step};
use crate::remote::session::SessionError;
use crate::remote::{Entry, RemoteError, Tree, disarmed};
use indicatif::ProgressBar;
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{
    Assumptions, Attr, Delete, Expected, Extension, FileKind, Guard, Mark, NewInode, Op, Refusal, RenameHow, Upload,
    View,
};
use proto::{Ino, Name, Position};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::rc::Rc;
use tokio::sync::OnceCell;

/// A page of extents carries the content of a file up to about this size.
const SMALL_BYTES: u64 = 64 << 10;

/// The live inode that all names of a hard-linked file get.
type SharedInode = Rc<OnceCell<Ino>>;

pub struct Restorer<'a> {
    live: &'a Tree,
    leftovers: &'a Leftovers,
    /// The tree before the restore.
    undo: Mark,
    /// By the source's inode and version.
    links: RefCell<BTreeMap<(Ino, Position), SharedInode>>,
}

impl Selection for Restorer<'_> {
    async fn sources(&self, dir: &Source, _: &Path) -> Result<Vec<(OsString, Option<Source>)>> {
        public_sources(dir).await
    }

    fn fate(&self, extra: Extra<'_>) -> Fate {
        if extra.is_nested { Fate::Delete } else { spare_internal(extra) }
    }

    /// Of several inodes with a hard-linked file's content, only one stays.
    async fn is_equal(&self, source: &Source, path: &Path, target: &Node) -> Result<bool> {
        let [old, current] = [&source.node, target].map(remote);
        if !same_content(path.as_os_str(), (&old.tree, &old.attr), (&current.tree, &current.attr)).await? {
            return Ok(false);
        }
        Ok(*self.inode_for(&old.attr).get_or_init(async || current.attr.ino).await == current.attr.ino)
    }

    fn is_outdated(&self, source: &Node, target: &Node) -> bool {
        let [old, current] = [source, target].map(|node| &remote(node).attr);
        old.has_xattrs || current.has_xattrs || permissions(old) != permissions(current)
    }
}

impl Carrier for Restorer<'_> {
    async fn create_dir(&self, step: &Step, _: u32) -> Result<Place> {
        let (dir, name) = self.replaceable(step)?;
        if replaced(step).is_some() {
            self.checked(step, Op::Delete(Delete::Unlink { dir, name: name.clone() })).await?;
        }
        Ok(Place::Remote(self.live.clone(), self.create(step, dir, name).await?.ino))
    }

    async fn copy(&self, step: &Step, progress: &ProgressBar) -> Result<Copied> {
        let old = source(step);
        let inode = self.inode_for(&old.attr);
        let mut is_first = false;
        let first = inode.get_or_try_init(|| {
            is_first = true;
            self.file(step)
        });
        let ino = *first.await?;
        if !is_first {
            let link = async |dir, name| self.change(old, Upload::Link { ino, dir, name }, step.name_guards()?).await;
            self.replace(step, link).await?;
        }
        progress.inc(old.attr.allocated);
        Ok(Copied::Bytes(old.attr.size))
    }

    async fn adjust(&self, step: &Step, _: Attributes) -> Result<()> {
        let old = source(step);
        let listed = step.ends.target.as_ref().map(|node| &remote(node).attr);
        let ino = match step.own_dir() {
            Some(Place::Remote(_, ino)) => *ino,
            _ => listed.context("nothing to adjust")?.ino,
        };
        let current = self.live.entry(&old.path, Op::View(View::Getattr { ino })).await?;
        // The old size would truncate a later write.
        ensure!(old.is_dir() || listed.is_some_and(|listed| listed.version == current.version), conflict(step));
        Ok(self.copy_attributes(old, &current, false, &step.attribute_guards()?).await?)
    }

    fn explain(&self, error: Error) -> Error {
        explain(error)
    }
}

impl<'a> Restorer<'a> {
    pub fn new(Target { live, leftovers, .. }: Target<'a>, undo: Mark) -> Restorer<'a> {
        Restorer { live, leftovers, undo, links: RefCell::default() }
    }

    fn inode_for(&self, old: &Attr) -> SharedInode {
        if old.nlink <= 1 {
            return SharedInode::default();
        }
        Rc::clone(self.links.borrow_mut().entry((old.ino, old.version)).or_default())
    }

    /// Builds a new inode for anything but a directory.
    async fn file(&self, step: &Step) -> Result<Ino> {
        let old = source(step);
        if replaced(step).is_none()
            && let Some(copy) = self.copy_on_server(step, self.replaceable(step)?).await?
        {
            return Ok(copy.ino);
        }
        let build = async |dir, name: Name| {
            if replaced(step).is_some()
                && let Some(copy) = self.copy_on_server(step, (dir, name.clone())).await?
            {
                return Ok(copy);
            }
            let Entry { tree: past, path, attr } = old;
            let downloaded = if self.is_foreign(old) { u64::MAX } else { SMALL_BYTES };
            let _reservation = self.live.reserve(attr.allocated.min(downloaded)).await;
            let copy = self.create(step, dir, name).await?;
            let mut next = (attr.allocated > 0).then_some(0);
            let content = past.session.file_source();
            while let Some(from) = next {
                let page = past.extents(path, attr.ino, from).await?;
                next = page.next;
                let copied = past
                    .copy_page(
                        (page, &content),
                        (&self.live.session, copy.ino),
                        &Assumptions::default(),
                        None,
                        &ProgressBar::hidden(),
                    )
                    .await;
                copied.map_err(RemoteError::call(path))?;
            }
            self.copy_attributes(old, &copy, attr.allocated > 0, &[]).await?;
            Ok(copy)
        };
        self.replace(step, build).await
    }

    /// Creates the complete file with one request. `None` if the server cannot, and has created nothing.
    async fn copy_on_server(&self, step: &Step, (dir, name): (Ino, Name)) -> Result<Option<Attr>, RemoteError> {
        let old = source(step);
        if old.attr.kind != FileKind::File || old.attr.has_xattrs || self.is_foreign(old) {
            return Ok(None);
        }
        let create = Op::Upload(Upload::Create { dir, name, new: new_inode(&old.attr, None) });
        let restore = Extension::Restore { mark: mark_of(old), ino: old.attr.ino };
        match self.live.session.ask_if(create, Some(restore), step.name_guards()?).await {
            // Fall back to separate requests, which also tell an expired mark from a deleted directory.
            Err(SessionError::Refused(Refusal::TooLarge | Refusal::Stale)) => Ok(None),
            copy => copy.map(Some).map_err(RemoteError::call(&old.path)),
        }
    }

    /// Lets `build` make an inode under a temporary name, and renames that to the entry's name.
    async fn replace(
        &self,
        step: &Step,
        build: impl AsyncFnOnce(Ino, Name) -> Result<Attr, RemoteError>,
    ) -> Result<Ino> {
        let (dir, to) = self.replaceable(step)?;
        let from = self.leftovers.temporary_name(&self.live.session, dir, &to);
        let replaced = async {
            let built = build(dir, from.clone()).await?;
            let rename = Upload::Rename { from_dir: dir, from: from.clone(), to_dir: dir, to, how: RenameHow::Replace };
            self.checked(step, Op::Upload(rename)).await?;
            Ok(built.ino)
        };
        let replaced = replaced.await;
        match &replaced {
            Ok(_) => self.leftovers.renamed(&from),
            Err(RemoteError::Failed { .. }) => {}
            // Delete the temporary file now, because the next file may need its quota.
            Err(_) => self.leftovers.discard(&self.live.session, dir, [&from]).await,
        }
        Ok(replaced?)
    }

    /// The entry's directory and name. Fails if the undo mark does not show what is there now.
    fn replaceable(&self, step: &Step) -> Result<(Ino, Name)> {
        ensure!(replaced(step).is_none_or(|current| current.version < self.undo.at), conflict(step));
        let (_, dir, name) = step.dir().context("the root cannot be replaced")?.slot(&step.path)?;
        Ok((dir, name))
    }

    async fn create(&self, step: &Step, dir: Ino, name: Name) -> Result<Attr, RemoteError> {
        let old = source(step);
        let Attr { ino, kind, .. } = old.attr;
        let target = match kind {
            FileKind::Symlink => {
                // The share has another key than a source from before sharing.
                let target = old.tree.readlink(ino).await?;
                Some(self.live.session.encrypt(ValuePurpose::SymlinkTarget, &target))
            }
            _ => None,
        };
        let create = Upload::Create { dir, name, new: new_inode(&disarmed(&old.attr, dir), target) };
        if kind == FileKind::Dir || self.is_foreign(old) {
            return self.change(old, create, step.name_guards()?).await;
        }
        let created = self.live.session.continue_file(Op::Upload(create), mark_of(old), ino, step.name_guards()?).await;
        created.map_err(RemoteError::call(&old.path))
    }

    /// Gives `to` the old extended attributes, ACLs, owner, mode, size and times. `is_outdated` says that writes have
    /// changed `to`.
    async fn copy_attributes(
        &self,
        old: &Entry,
        to: &Attr,
        is_outdated: bool,
        guards: &[Guard],
    ) -> Result<(), RemoteError> {
        // Do not widen access to the share's top directory: it enforces the restrictions of the folder's former
        // parents.
        let opens_share = self.is_foreign(old)
            && to.ino == self.live.root
            && (old.attr.mode & !to.mode & 0o077 != 0 || old.attr.uid != to.uid);
        let Attr { mode, uid, gid, rights, .. } = if opens_share { to } else { &old.attr }.clone();
        let wanted = &Attr { mode, uid, gid, rights, ..old.attr.clone() };
        for change in old.tree.attribute_changes(&old.path, wanted, (self.live, to), is_outdated).await? {
            self.change(old, change, guards.to_vec()).await?;
        }
        Ok(())
    }

    fn is_foreign(&self, old: &Entry) -> bool {
        old.attr.ino.namespace() != self.live.root.namespace()
    }

    async fn change(&self, old: &Entry, upload: Upload, guards: Vec<Guard>) -> Result<Attr, RemoteError> {
        self.live.session.ask_if(Op::Upload(upload), None, guards).await.map_err(RemoteError::call(&old.path))
    }

    /// Runs a rename or a deletion only if its target is still as planned.
    async fn checked(&self, step: &Step, op: Op) -> Result<(), RemoteError> {
        let unchanged = Extension::Checked(Expected::of(replaced(step)));
        self.live.change(step.path.as_os_str(), op, Some(unchanged), step.name_guards()?).await.map(drop)
    }
}

/// Whether all other entries of the restore would fail too.
pub fn is_fatal(error: &Error) -> bool {
    matches!(error.kind(), Kind::Expired | Kind::Refused(Refusal::NotPermitted | Refusal::NoSpace))
}

/// Words a conflict on one entry.
pub fn explain(error: Error) -> Error {
    let Some(path) = error.path() else { return error };
    match error.kind() {
        Kind::NotFound | Kind::Changed | Kind::Refused(Refusal::Conflict | Refusal::Exists | Refusal::NotEmpty) => {
            message!("skipped {path}: it changed during the restore")
        }
        Kind::Refused(Refusal::IsDirectory) => {
            message!("skipped {path}: it is now a directory").with_hint(Hint::ReplaceDirectory)
        }
        _ => error,
    }
}

fn conflict(step: &Step) -> RemoteError {
    RemoteError::call(step.path.as_os_str())(SessionError::Refused(Refusal::Conflict))
}

fn source(step: &Step) -> &Entry {
    remote(&step.input().node)
}

fn replaced(step: &Step) -> Option<&Attr> {
    step.replaced().and(step.ends.target.as_ref()).map(|node| &remote(node).attr)
}

fn mark_of(old: &Entry) -> Mark {
    old.tree.mark().expect("a source is in the past")
}

fn new_inode(&Attr { kind, mode, uid, gid, rdev, .. }: &Attr, target: Option<SealedValue>) -> NewInode {
    NewInode { kind, mode, umask: 0, uid, gid, rdev, target, ino: None, reserved: false }
}
