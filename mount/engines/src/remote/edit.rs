//! Creates and renames entries by path, in whichever share holds them.

use super::place::SHARED;
use super::tree::Fetch;
use super::{RemoteError, Tree, child, means_directory, names, no_directory};
use kfs_sys::text::printable;
use proto::message::{Attr, FileKind, NewInode, Op, Owner, Refusal, RenameHow, Upload, View};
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
        let Some(name) = tree.names(path)?.pop() else { return Ok(None) };
        found.ensure_found(1).map_err(RemoteError::call(path))?;
        let (dir, existing) = match found.last {
            _ if found.missing > 0 => (found.ino(tree.root), None),
            Some(Attr { parent: Some(dir), .. }) => (dir, found.last),
            _ => (tree.parent(path).await?.0, found.last),
        };
        Ok(Some(Destination { tree, dir, name, existing }))
    }

    /// Creates a directory that belongs to the namespace's owner.
    pub async fn create_dir(&self, path: &OsStr, place: (Ino, Name), mode: u32) -> Result<Attr, RemoteError> {
        self.create_empty(path, place, FileKind::Dir, mode).await
    }

    pub(crate) async fn create_empty(
        &self,
        path: &OsStr,
        (dir, name): (Ino, Name),
        kind: FileKind,
        mode: u32,
    ) -> Result<Attr, RemoteError> {
        let (uid, gid) = (Owner::Namespace, Owner::Namespace);
        let new = NewInode { kind, mode, umask: 0, uid, gid, rdev: 0, target: None, ino: None, reserved: false };
        self.entry(path, Op::Upload(Upload::Create { dir, name, new })).await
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

    /// Renames like `mv`: if `to` is a directory, the entry moves into it. Returns the new path.
    pub async fn rename(&self, from: &OsStr, to: &OsStr) -> Result<OsString, RemoteError> {
        let (source, target) = tokio::try_join!(self.enter_parent(from), self.enter(to))?;
        if source.root != target.root {
            return Err(RemoteError::CrossShare { path: printable(from.as_bytes()) });
        }
        let (from_dir, from_name) = source.parent(from).await?;
        let ((to_dir, to_name), new_path) = match target.resolve(to).await {
            Ok(attr) if attr.kind == FileKind::Dir => ((attr.ino, from_name.clone()), child(to, &from_name)),
            Ok(_) | Err(RemoteError::NotFound { .. })
                if means_directory(to) && source.resolve(from).await?.kind != FileKind::Dir =>
            {
                return Err(no_directory(to));
            }
            Ok(_) | Err(RemoteError::NotFound { .. }) => (target.parent(to).await?, to.to_owned()),
            Err(error) => return Err(error),
        };
        let how = RenameHow::Replace;
        let rename = Upload::Rename { from_dir, from: from_name, to_dir, to: to_name, how };
        match source.call(from, Op::Upload(rename)).await {
            Err(RemoteError::Refused { path, refusal: Refusal::Invalid }) => Err(RemoteError::IntoItself { path }),
            // These errors concern the destination.
            Err(RemoteError::Refused { refusal: refusal @ (Refusal::NotDirectory | Refusal::NotEmpty), .. }) => {
                Err(RemoteError::Refused { path: printable(to.as_bytes()), refusal })
            }
            done => done.map(|_| new_path),
        }
    }
}

impl MissingDirs {
    /// The last directory gets `mode`. Another client may create them at the same time.
    pub async fn create(&self, path: &OsStr, mode: u32) -> Result<(), RemoteError> {
        let mut dir = self.parent;
        for (number, name) in (1..).zip(&self.names) {
            let mode = if number == self.names.len() { mode } else { 0o777 & !umask() };
            let made = match self.tree.create_dir(path, (dir, name.clone()), mode).await {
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

fn is_root(path: &OsStr) -> RemoteError {
    RemoteError::BadName { path: printable(path.as_bytes()), reason: "it is the root" }
}

fn not_a_directory(path: &OsStr) -> RemoteError {
    RemoteError::Refused { path: printable(path.as_bytes()), refusal: Refusal::NotDirectory }
}

/// The process's file mode creation mask.
pub fn umask() -> u32 {
    // Prefer /proc: umask(2) clears the mask for a moment, also for the files that other threads create.
    let status = std::fs::read("/proc/thread-self/status").unwrap_or_default();
    let parse = |line: &str| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok();
    if let Some(umask) = String::from_utf8_lossy(&status).lines().find_map(parse) {
        return umask;
    }
    let umask = rustix::process::umask(rustix::fs::Mode::empty());
    rustix::process::umask(umask);
    umask.bits()
}
