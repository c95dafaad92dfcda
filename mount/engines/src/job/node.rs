//! Lists and changes single entries, on the local disk or in the remote tree.

use super::plan::{Attributes, Facts, Kind};
use crate::error::{self, Context, Error, Result, bail, ensure};
use crate::remote::listings::{Listings, list};
use crate::remote::place::{is_link_target, lookup, may_link_to_share};
use crate::remote::{Child, Entry, RemoteError, Tree, names};
use crate::report::{Reporter, vanished};
use kfs_base::escape::shown;
use proto::message::{Attr, AttrChange, Delete, Expected, Extension, FileKind, Guard, Op, Refusal, Relocate, Upload};
use proto::{Ino, Name, Time};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

#[derive(Clone)]
pub enum Node {
    Local(Rc<Metadata>),
    Remote(Rc<Entry>),
    /// A shared folder whose share is not open yet.
    Folder(Rc<Child>),
}

#[derive(Clone)]
pub struct Source {
    pub node: Node,
    /// A remote entry has another path if a symlink was followed.
    pub path: PathBuf,
    /// Which of the command's sources it belongs to.
    pub origin: usize,
    /// The command names it.
    pub is_named: bool,
    /// The [`Node::identity`] of each directory above, if symlinks are followed.
    pub ancestors: Vec<(u64, u64)>,
}

/// An inode of the target, usually a directory. A local one is reached by its path.
#[derive(Clone)]
pub enum Place {
    Local,
    Remote(Tree, Ino),
}

/// The precondition that the server checks before it removes an entry.
#[derive(Clone, Copy)]
pub enum Check<'a> {
    /// The entry's directory, and the entry if it is one, are still at their paths.
    Path,
    /// In addition, a file is still the listed version.
    Version,
    /// This move of a folder into a share is still running. Its steps do not have the paths of their entries.
    Relocation(Option<&'a Relocate>),
}

#[derive(Default)]
pub(super) struct Listing {
    pub entries: BTreeMap<OsString, Node>,
    pub is_complete: bool,
}

impl From<Entry> for Node {
    fn from(entry: Entry) -> Node {
        Node::Remote(Rc::new(entry))
    }
}

impl From<Child> for Node {
    fn from(child: Child) -> Node {
        if child.folder.is_some() { Node::Folder(Rc::new(child)) } else { child.listed.into() }
    }
}

impl From<Metadata> for Node {
    fn from(meta: Metadata) -> Node {
        Node::Local(Rc::new(meta))
    }
}

impl Node {
    /// Tells a shared folder from a symlink.
    pub async fn identify(listed: Entry) -> Result<Node, RemoteError> {
        let folder = listed.tree.folder_of(&listed.path, &listed.attr).await?;
        Ok(Child { listed, folder }.into())
    }

    /// Fails for a share that this user cannot open.
    pub async fn open(self) -> Result<Node, RemoteError> {
        let Node::Folder(child) = self else { return Ok(self) };
        Ok(Rc::unwrap_or_clone(child).open().await?.into())
    }

    /// The remote entry. For a folder that is not open, this is its link.
    pub fn entry(&self) -> Option<&Entry> {
        match self {
            Node::Local(_) => None,
            Node::Remote(entry) => Some(entry),
            Node::Folder(child) => Some(&child.listed),
        }
    }

    /// Whether this is a plain symlink to a share, such as the folder of a share that was given away.
    pub(super) async fn links_to_share(&self) -> Result<bool, RemoteError> {
        let Node::Remote(link) = self else { return Ok(false) };
        Ok(may_link_to_share(&link.attr) && is_link_target(&link.tree.readlink(link.attr.ino).await?))
    }

    pub fn place(&self) -> Place {
        self.entry().map_or(Place::Local, |entry| Place::Remote(entry.tree.clone(), entry.attr.ino))
    }

    pub fn identity(&self) -> (u64, u64) {
        match self {
            Node::Local(meta) => (meta.dev(), meta.ino()),
            Node::Remote(entry) => (0, entry.attr.ino.0),
            Node::Folder(child) => (0, child.closed_attr().ino.0),
        }
    }

    pub fn size(&self) -> u64 {
        self.entry().map_or_else(|| self.facts().bytes, |entry| entry.attr.size)
    }

    pub fn facts(&self) -> Facts {
        let Entry { tree, attr, .. } = match self {
            Node::Local(meta) => return local_facts(meta),
            Node::Remote(entry) => &**entry,
            Node::Folder(child) => &child.listed,
        };
        let kind = match attr.kind {
            _ if matches!(self, Node::Folder(_)) => Kind::Dir,
            FileKind::Dir => Kind::Dir,
            FileKind::File => Kind::File,
            FileKind::Symlink => Kind::Symlink,
            _ => Kind::Special,
        };
        Facts { kind, mode: attr.mode, mtime: attr.mtime, bytes: attr.allocated, is_top: attr.ino == tree.root }
    }

    /// Deletes this file or empty directory from `dir`. False if it is gone already.
    pub(super) async fn remove(&self, dir: &Place, path: &Path, check: Check<'_>) -> Result<bool> {
        let removed = match (self, dir) {
            (Node::Remote(entry), Place::Remote(tree, dir)) => {
                remove_remote(&entry.attr, tree, (*dir, name_of(path)?), path.as_os_str(), check).await
            }
            (Node::Folder(child), Place::Remote(_, dir)) => child.remove((*dir, name_of(path)?)).await,
            _ => return self.remove_local(path).with_context(|| format!("cannot delete {}", shown(path))),
        };
        match removed {
            Err(RemoteError::NotFound { .. }) => Ok(false),
            removed => Ok(removed.map(|()| true)?),
        }
    }

    fn remove_local(&self, path: &Path) -> Result<bool> {
        let now = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            now => local_facts(&now?),
        };
        // Some filesystems have no stable inode numbers, so this compares what an edit changes.
        let listed = self.facts();
        ensure!(now.is_dir() && listed.is_dir() || now.is_unchanged(&listed), "it has changed during the command");
        (if now.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) })?;
        Ok(true)
    }
}

impl Facts {
    /// Whether a local file still is what it was in an earlier listing.
    pub fn is_unchanged(&self, listed: &Facts) -> bool {
        (self.kind, self.bytes, self.mtime) == (listed.kind, listed.bytes, listed.mtime)
    }
}

impl Source {
    pub fn named(node: Node, path: &Path, origin: usize) -> Source {
        Source { node, path: path.to_owned(), origin, is_named: true, ancestors: Vec::new() }
    }

    pub fn child(&self, name: &OsStr, node: Node) -> Source {
        Source { is_named: false, path: self.path.join(name), ..Source::named(node, "".as_ref(), self.origin) }
    }

    /// The source that a save has put in this one's place, if that explains `error`. A local source is opened by its path.
    pub(super) async fn successor(&self, error: &Error) -> Result<Option<Source>> {
        let Some(entry) = self.node.entry() else { return Ok(None) };
        if error.kind() != error::Kind::NotFound {
            return Ok(None);
        }
        Ok(entry.successor().await?.map(|entry| Source { node: entry.into(), ..self.clone() }))
    }

    /// Marks the failure of an entry that was removed after it was listed.
    pub async fn unless_vanished<T>(&self, result: Result<T>) -> Result<T> {
        let Err(error) = result else { return result };
        let is_gone = match self.node.entry() {
            _ if self.is_named || error.kind().is_connection_failure() => false,
            None => self.path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound),
            Some(Entry { tree, path, .. }) => !tree.is_past() && matches!(Box::pin(tree.find(path)).await, Ok(None)),
        };
        if !is_gone {
            return Err(error);
        }
        Err(vanished(error, &self.path, self.node.facts().is_dir()))
    }
}

impl Place {
    pub fn ino(&self) -> Option<Ino> {
        if let Place::Remote(_, ino) = self { Some(*ino) } else { None }
    }

    /// The tree, directory and name of the remote entry at `path`, which is in this directory.
    pub fn slot(&self, path: &Path) -> Result<(&Tree, Ino, Name)> {
        let Place::Remote(tree, dir) = self else { bail!("{} is not remote", shown(path)) };
        Ok((tree, *dir, name_of(path)?))
    }

    /// The entry at `path`, which is in this directory.
    pub async fn find(&self, path: &Path) -> Result<Option<Node>> {
        let Place::Remote(tree, dir) = self else { return Ok(path.symlink_metadata().ok().map(Node::from)) };
        let found = lookup(&tree.session, *dir, &name_of(path)?).await.map_err(RemoteError::call(path.as_os_str()))?;
        let Some(attr) = found else { return Ok(None) };
        Ok(Some(Node::identify(Entry { tree: tree.clone(), path: path.into(), attr }).await?))
    }

    /// Lists about `limit` entries of the directory at `path`. Local lookups are cheap, so only `usize::MAX` lists there.
    pub(super) async fn list(&self, path: &Path, limit: usize, kept: Option<&Listings>) -> Result<Listing> {
        let Place::Remote(tree, dir) = self else {
            let is_complete = limit == usize::MAX;
            let mut entries = BTreeMap::new();
            for entry in is_complete.then(|| fs::read_dir(path)).transpose()?.into_iter().flatten() {
                let entry = entry?;
                match entry.metadata() {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    meta => drop(entries.insert(entry.file_name(), meta?.into())),
                }
            }
            return Ok(Listing { entries, is_complete });
        };
        let (listed, is_complete) = list(kept, tree, path.as_os_str(), *dir, limit).await?;
        let children = tree.classify(path.as_os_str(), listed).await?.into_iter();
        let entries = children.map(|(name, child)| (OsStr::from_bytes(name.as_bytes()).to_owned(), child.into()));
        Ok(Listing { entries: entries.collect(), is_complete })
    }

    /// Creates `path` in this directory, or accepts the one that another job has just made. Also returns whether it is new.
    pub async fn create_dir(&self, path: &Path, mode: u32) -> Result<(Node, bool)> {
        let created = match self {
            Place::Local => fs::DirBuilder::new()
                .mode(mode)
                .create(path)
                .and_then(|()| path.symlink_metadata().map(Node::from))
                .with_context(|| format!("cannot create {}", shown(path))),
            Place::Remote(tree, dir) => match tree.create_dir(path.as_os_str(), (*dir, name_of(path)?), mode).await {
                Ok(attr) => Ok(Entry { tree: tree.clone(), path: path.into(), attr }.into()),
                Err(error @ RemoteError::Refused { refusal: Refusal::Exists, .. }) => Err(error.into()),
                Err(error) => return Err(error.into()),
            },
        };
        let Err(error) = created else { return created.map(|dir| (dir, true)) };
        if matches!(self, Place::Local) {
            super::ensure_spelled(path)?;
        }
        let existing = self.find(path).await?.filter(|node| node.facts().is_dir()).ok_or(error)?;
        Ok((existing.open().await?, false))
    }

    /// Changes this inode, which is at `path`. A remote one needs the guards of its step.
    pub async fn set(
        &self,
        path: &Path,
        guards: Vec<Guard>,
        Attributes { mode, mtime }: Attributes,
        reporter: &dyn Reporter,
    ) -> Result<()> {
        if let Place::Remote(tree, ino) = self {
            let change = AttrChange { mode, mtime, ..AttrChange::default() };
            if change != AttrChange::default() {
                let set = Op::Upload(Upload::Setattr { ino: *ino, change });
                tree.change(path.as_os_str(), set, None, guards).await.map_err(as_changed)?;
            }
            return Ok(());
        }
        // Some filesystems have no modes.
        if let Some(mode) = mode
            && let Err(error) = fs::set_permissions(path, fs::Permissions::from_mode(mode))
        {
            reporter.notice(format!("warning: cannot give {} the mode {mode:o}: {error}", shown(path)));
        }
        let Some(mtime) = mtime else { return Ok(()) };
        let set = rustix::fs::utimensat(CWD, path, &only_mtime(mtime), AtFlags::SYMLINK_NOFOLLOW);
        set.map_err(std::io::Error::from).with_context(|| format!("cannot write {}", shown(path)))
    }
}

async fn remove_remote(
    listed: &Attr,
    tree: &Tree,
    (dir, name): (Ino, Name),
    path: &OsStr,
    check: Check<'_>,
) -> Result<(), RemoteError> {
    let is_dir = listed.kind == FileKind::Dir;
    let mut modifier = None;
    let guards = match check {
        Check::Relocation(step) => {
            modifier = step.cloned().map(Extension::Relocate);
            Vec::new()
        }
        _ if is_dir => tree.guard(path, listed.ino)?,
        Check::Path => tree.guard_parent(path, dir)?,
        Check::Version => {
            // After a restore or a move, a program may still write to the file. The server then keeps that write.
            if tree.is_past() {
                modifier = Some(Extension::Checked(Expected::of(Some(listed))));
            }
            let mut guards = tree.guard_parent(path, dir)?;
            guards.push(Guard::content_and_mtime(dir, name.clone(), listed));
            guards
        }
    };
    let delete = if is_dir { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } };
    tree.change(path, Op::Delete(delete), modifier, guards).await.map(drop).map_err(as_changed)
}

/// Words the refusal by a guard on a file's version.
fn as_changed(error: RemoteError) -> RemoteError {
    match error {
        RemoteError::Refused { path, refusal: Refusal::Conflict } => RemoteError::Changed { path },
        error => error,
    }
}

pub fn mtime_of(meta: &Metadata) -> Time {
    Time { secs: meta.mtime(), nanos: meta.mtime_nsec() as u32 }
}

/// Sets the modification time and leaves the access time.
pub fn only_mtime(mtime: Time) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: mtime.secs, tv_nsec: mtime.nanos.into() },
    }
}

fn local_facts(meta: &Metadata) -> Facts {
    let kind = match meta.file_type() {
        kind if kind.is_dir() => Kind::Dir,
        kind if kind.is_file() => Kind::File,
        kind if kind.is_symlink() => Kind::Symlink,
        _ => Kind::Special,
    };
    Facts {
        kind,
        mode: meta.mode() & 0o7777,
        mtime: mtime_of(meta),
        bytes: if kind == Kind::File { meta.len() } else { 0 },
        is_top: false,
    }
}

fn name_of(path: &Path) -> Result<Name> {
    names(path.file_name().unwrap_or_default())?.pop().with_context(|| format!("{} has no name", shown(path)))
}
