//! Creates and renames entries by path, in whichever share holds them.

use super::place::SHARED;
use super::tree::{Descent, Fetch};
use super::{Child, RemoteError, Tree, child, means_directory, names, no_directory, path_of};
use kfs_base::escape::printable;
use proto::message::{Attr, FileKind, Guard, NewInode, Op, Owner, Refusal, RenameHow, Upload, View};
use proto::{Ino, Name};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// A name that an entry can get.
pub struct Destination {
    pub tree: Tree,
    pub dir: Ino,
    pub name: Name,
    /// The entry that has the name now.
    pub existing: Option<Attr>,
}

/// An entry, its directory and name, and the place that it is to get.
pub struct Move {
    pub source: Child,
    pub from: (Ino, Name),
    pub to: Destination,
}

/// The end of a path, which starts in the existing directory `parent`.
pub struct MissingDirs {
    pub tree: Tree,
    parent: Ino,
    names: Vec<Name>,
}

impl Tree {
    /// The directory that the path's last name stands in, and that name.
    pub async fn parent(&self, path: &OsStr) -> Result<(Ino, Name), RemoteError> {
        let mut names = self.names(path)?;
        let last = names.pop().ok_or_else(|| is_root(path))?;
        let found = self.descend(self.root, &names, Fetch::Attributes).await.map_err(self.error_at(path))?;
        found.ensure_found(0).map_err(self.error_at(path))?;
        Ok((found.ino(self.root), last))
    }

    /// Finds the place for an entry at `path`, in whichever share holds it. `None` for the root of a home or share.
    pub async fn destination(&self, path: &OsStr) -> Result<Option<Destination>, RemoteError> {
        let (tree, found) = self.reach(path, &names(path)?, Fetch::Attributes).await?;
        tree.destination_after(path, found).await
    }

    /// [`Tree::destination`] that does not follow the last name, even if it is a link to a share.
    pub(super) async fn last_name(&self, path: &OsStr) -> Result<Destination, RemoteError> {
        let names = names(path)?;
        let (_, above) = names.split_last().ok_or_else(|| is_root(path))?;
        let (tree, found) = self.reach_through(path, &names, above, Fetch::Attributes).await?;
        tree.destination_after(path, found).await?.ok_or_else(|| is_root(path))
    }

    async fn destination_after(self, path: &OsStr, found: Descent) -> Result<Option<Destination>, RemoteError> {
        let Some(name) = self.names(path)?.pop() else { return Ok(None) };
        found.ensure_found(1).map_err(RemoteError::call(path))?;
        let (dir, existing) = match found.last {
            _ if found.missing > 0 => (found.ino(self.root), None),
            Some(Attr { parent: Some(dir), .. }) => (dir, found.last),
            _ => (self.parent(path).await?.0, found.last),
        };
        Ok(Some(Destination { tree: self, dir, name, existing }))
    }

    /// Creates a directory that belongs to the namespace's owner.
    pub async fn create_dir(&self, path: &OsStr, (dir, name): (Ino, Name), mode: u32) -> Result<Attr, RemoteError> {
        self.create_dir_if(path, (dir, name), mode, self.guard_parent(path, dir)?).await
    }

    async fn create_dir_if(
        &self,
        path: &OsStr,
        (dir, name): (Ino, Name),
        mode: u32,
        guards: Vec<Guard>,
    ) -> Result<Attr, RemoteError> {
        let create = Op::Upload(Upload::Create { dir, name, new: new_inode(FileKind::Dir, mode) });
        self.session.ask_if(create, None, guards).await.map_err(RemoteError::call(path))
    }

    /// Creates a directory with `mode`. With `parents`, also creates missing ancestors, with 0o777 minus the umask.
    pub async fn mkdir(&self, path: &OsStr, parents: bool, mode: u32) -> Result<(), RemoteError> {
        if parents {
            return self.missing_dirs(path).await?.create(path, mode).await;
        }
        let Destination { tree, dir, name, .. } = self.destination(path).await?.ok_or_else(|| is_root(path))?;
        tree.create_dir(path, (dir, name), mode).await.map(drop)
    }

    /// The directories of `path` that do not exist yet.
    pub async fn missing_dirs(&self, path: &OsStr) -> Result<MissingDirs, RemoteError> {
        let mut names = names(path)?;
        let (tree, found) = self.reach(path, &names, Fetch::Attributes).await?;
        if !found.is_in_directory() {
            return Err(not_a_directory(path));
        }
        // A real /Shared would hide the shares that arrive later, and take the files that are meant for them.
        let is_in_home = tree.root == Ino::root(tree.root.namespace()) && !tree.root.namespace().is_share();
        if is_in_home && found.missing == names.len() && names.len() > 1 && names[0].as_bytes() == SHARED.as_bytes() {
            return Err(RemoteError::NotFound { path: printable(path.as_bytes()) });
        }
        Ok(MissingDirs { parent: found.ino(tree.root), tree, names: names.split_off(names.len() - found.missing) })
    }

    /// Finds both ends of a rename to exactly `to`. The server would treat a folder at either end as a file.
    pub async fn plan_move(&self, from: &OsStr, to: &OsStr) -> Result<Move, RemoteError> {
        let (source, place) = tokio::join!(self.child_at(from), self.last_name(to));
        if let Err(RemoteError::OutsideShares { path }) = source {
            return Err(RemoteError::BadName { path, reason: "a share cannot be moved; copy it with `kfs cp -r`" });
        }
        let ((source, from), place) = (source?, place?);
        if let Some(old) = place.existing.as_ref().filter(|old| old.ino != source.listed.attr.ino) {
            if place.tree.folder_of(to, old).await?.is_some() {
                let refusal = if source.is_dir() { Refusal::Exists } else { Refusal::IsDirectory };
                return Err(RemoteError::Refused { path: printable(to.as_bytes()), refusal });
            }
            if source.is_dir() && old.kind != FileKind::Dir {
                return Err(not_a_directory(to));
            }
        }
        Ok(Move { source, from, to: place })
    }

    /// Renames like `mv`, within one namespace: if `to` is a directory, the entry moves into it. Returns the new path.
    pub async fn rename(&self, from: &OsStr, to: &OsStr) -> Result<OsString, RemoteError> {
        let is_into = self.kind_at(to).await? == Some(FileKind::Dir);
        let new_path = names(from)?.pop().filter(|_| is_into).map_or(to.to_owned(), |name| child(to, &name));
        Box::pin(self.plan_move(from, &new_path)).await?.rename(&new_path).await?;
        Ok(new_path)
    }
}

impl Move {
    /// The guards for both ends. `to` is the path that the move was planned for.
    pub fn guards(&self, to: &OsStr) -> Result<Vec<Guard>, RemoteError> {
        let source = &self.source.listed;
        let mut guards = source.tree.guard_parent(&source.path, self.from.0)?;
        let mut for_target = self.to.tree.guard_parent(to, self.to.dir)?;
        for_target.retain(|guard| !guards.contains(guard));
        guards.append(&mut for_target);
        Ok(guards)
    }

    /// Carries out the move within one namespace. `to` is the path that it was planned for.
    pub async fn rename(self, to: &OsStr) -> Result<(), RemoteError> {
        let guards = self.guards(to)?;
        let Move { source, from: (from_dir, from_name), to: place } = self;
        let from = &source.listed.path;
        if means_directory(to) && !source.is_dir() {
            return Err(no_directory(to));
        }
        if from_dir.namespace() != place.dir.namespace() {
            return Err(RemoteError::CrossShare { path: printable(from.as_bytes()) });
        }
        let how = RenameHow::Replace;
        let rename = Upload::Rename { from_dir, from: from_name, to_dir: place.dir, to: place.name, how };
        match place.tree.change(from, Op::Upload(rename), None, guards).await {
            Err(RemoteError::Refused { path, refusal: Refusal::Invalid }) => Err(RemoteError::IntoItself { path }),
            // These errors concern the destination.
            Err(RemoteError::Refused { refusal: refusal @ (Refusal::NotDirectory | Refusal::NotEmpty), .. }) => {
                Err(RemoteError::Refused { path: printable(to.as_bytes()), refusal })
            }
            done => done.map(drop),
        }
    }
}

impl MissingDirs {
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// The last directory gets `mode`. Another client may create them at the same time.
    pub async fn create(&self, path: &OsStr, mode: u32) -> Result<(), RemoteError> {
        let mut dir = self.parent;
        let all = names(path)?;
        let existing = all.len() - self.names.len();
        for (number, name) in (1..).zip(&self.names) {
            let mode = if number == self.names.len() { mode } else { 0o777 & !umask() };
            let guards = self.tree.guard_parent(&path_of(&all[..existing + number]), dir)?;
            let made = match self.tree.create_dir_if(path, (dir, name.clone()), mode, guards).await {
                Err(RemoteError::Refused { refusal: Refusal::Exists, .. }) => {
                    self.tree.entry(path, Op::View(View::Lookup { dir, name: name.clone() })).await?
                }
                other => other?,
            };
            if made.kind != FileKind::Dir {
                return Err(not_a_directory(path));
            }
            dir = made.ino;
        }
        Ok(())
    }
}

/// Describes a new inode that belongs to the namespace's owner.
pub fn new_inode(kind: FileKind, mode: u32) -> NewInode {
    let (uid, gid) = (Owner::Namespace, Owner::Namespace);
    NewInode { kind, mode, umask: 0, uid, gid, rdev: 0, target: None, ino: None, reserved: false }
}

fn is_root(path: &OsStr) -> RemoteError {
    RemoteError::BadName { path: printable(path.as_bytes()), reason: "it is the root" }
}

fn not_a_directory(path: &OsStr) -> RemoteError {
    RemoteError::Refused { path: printable(path.as_bytes()), refusal: Refusal::NotDirectory }
}

/// The process's file mode creation mask.
pub fn umask() -> u32 {
    // Prefer /proc: umask(2) clears the mask for a moment, also for the files that other threads create.
    if let Some(umask) = kfs_sys::process::own_status().ok().and_then(|status| status.umask) {
        return umask;
    }
    let umask = rustix::process::umask(rustix::fs::Mode::empty());
    rustix::process::umask(umask);
    umask.bits()
}
