//! Creates and renames entries by path, in whichever share holds them.

use super::{RemoteError, Tree, child, means_directory, no_directory};
use kfs_sys::text::printable;
use proto::message::{Attr, FileKind, NewInode, Op, Owner, Refusal, RenameHow, Upload, View};
use proto::{Ino, Name};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

impl Tree {
    /// The directory that the path's last name stands in, and that name.
    pub async fn parent(&self, path: &OsStr) -> Result<(Ino, Name), RemoteError> {
        let mut names = self.names(path)?;
        let Some(last) = names.pop() else {
            return Err(RemoteError::BadName { path: printable(path.as_bytes()), reason: "it is the root" });
        };
        let mut dir = self.root;
        for name in names {
            dir = self.entry(path, Op::View(View::Lookup { dir, name })).await?.ino;
        }
        Ok((dir, last))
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
        let tree = self.enter(path).await?;
        if !parents {
            let place = tree.parent(path).await?;
            return tree.create_dir(path, place, mode).await.map(|_| ());
        }
        let mut dir = tree.root;
        let names = tree.names(path)?;
        let last = names.len().saturating_sub(1);
        for (number, name) in names.into_iter().enumerate() {
            let place = (dir, name.clone());
            let mode = if number == last { mode } else { 0o777 & !umask() };
            let made = match tree.create_dir(path, place, mode).await {
                Err(RemoteError::Refused { refusal: Refusal::Exists, .. }) => {
                    tree.entry(path, Op::View(View::Lookup { dir, name })).await?
                }
                other => other?,
            };
            if made.kind != FileKind::Dir {
                return Err(RemoteError::Refused { path: printable(path.as_bytes()), refusal: Refusal::NotDirectory });
            }
            dir = made.ino;
        }
        Ok(())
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
