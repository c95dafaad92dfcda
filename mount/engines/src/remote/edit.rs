//! Creates, renames and removes entries by path, in whichever share holds them.

use super::place::{linked_path, may_link_to_share};
use super::{RemoteError, Tree, Visited, means_directory, no_directory, walk};
use indicatif::ProgressBar;
use kfs_sys::text::printable;
use proto::message::{Attr, Delete, FileKind, Listed, NewInode, Op, Owner, Refusal, RenameHow, Upload, View};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// A step of `rm -r`.
enum Removal {
    Delete(Delete),
    /// Deletes a symlink that may lead to a share.
    Link(Ino, Delete),
    /// Empties the directory `ino`, which `rmdir` removes later.
    Empty {
        ino: Ino,
        depth: usize,
        rmdir: Delete,
    },
}

impl Removal {
    fn of(dir: Ino, name: Name, attr: &Attr, depth: usize) -> Removal {
        match attr.kind {
            FileKind::Dir => Removal::Empty { ino: attr.ino, depth, rmdir: Delete::Rmdir { dir, name } },
            _ if may_link_to_share(attr) => Removal::Link(attr.ino, Delete::Unlink { dir, name }),
            _ => Removal::Delete(Delete::Unlink { dir, name }),
        }
    }
}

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
    pub async fn create_dir(&self, path: &OsStr, (dir, name): (Ino, Name), mode: u32) -> Result<Attr, RemoteError> {
        let (kind, uid, gid) = (FileKind::Dir, Owner::Namespace, Owner::Namespace);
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

    /// Renames like `mv`: if `to` is a directory, the entry moves into it.
    pub async fn rename(&self, from: &OsStr, to: &OsStr) -> Result<(), RemoteError> {
        let (source, target) = tokio::try_join!(self.enter_parent(from), self.enter(to))?;
        if source.root != target.root {
            return Err(RemoteError::CrossShare { path: printable(from.as_bytes()) });
        }
        let (from_dir, from_name) = source.parent(from).await?;
        let (to_dir, to_name) = match target.resolve(to).await {
            Ok(attr) if attr.kind == FileKind::Dir => (attr.ino, from_name.clone()),
            Ok(_) | Err(RemoteError::NotFound { .. })
                if means_directory(to) && source.resolve(from).await?.kind != FileKind::Dir =>
            {
                return Err(no_directory(to));
            }
            Ok(_) | Err(RemoteError::NotFound { .. }) => target.parent(to).await?,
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
            done => done.map(drop),
        }
    }

    /// `rm`: with `recursive` directories too, deepest first.
    pub async fn remove(&self, path: &OsStr, recursive: bool) -> Result<(), RemoteError> {
        self.remove_with_progress(path, recursive, &ProgressBar::hidden(), &drop).await
    }

    /// Removes a link to a share without entering it, and passes the share's escaped path to `on_share_link`.
    pub async fn remove_with_progress(
        &self,
        path: &OsStr,
        recursive: bool,
        progress: &ProgressBar,
        on_share_link: &(dyn Fn(String) + Sync),
    ) -> Result<(), RemoteError> {
        if path.as_bytes().split(|b| *b == b'/').rfind(|part| !part.is_empty()) == Some(b".") {
            let reason = "`.` cannot be removed; give the directory's name";
            return Err(RemoteError::BadName { path: printable(path.as_bytes()), reason });
        }
        let tree = self.enter_parent(path).await?;
        let (dir, name) = tree.parent(path).await?;
        let attr = tree.entry(path, Op::View(View::Lookup { dir, name: name.clone() })).await?;
        if attr.kind == FileKind::Dir && !recursive {
            return Err(RemoteError::IsDirectory { path: printable(path.as_bytes()) });
        }
        let mut steps = vec![Removal::of(dir, name, &attr, 0)];
        let mut levels = BTreeMap::<usize, Vec<Removal>>::new();
        loop {
            let postpone = |(depth, rmdir)| {
                progress.inc_length(1);
                levels.entry(depth).or_default().push(Removal::Delete(rmdir));
                Ok(())
            };
            walk(steps, progress, |step| tree.remove_step(path, step, on_share_link), postpone).await?;
            let Some((_, deepest)) = levels.pop_last() else { return Ok(()) };
            steps = deepest;
        }
    }

    async fn remove_step(
        &self,
        path: &OsStr,
        step: Removal,
        on_share_link: &(dyn Fn(String) + Sync),
    ) -> Result<Visited<Removal, (usize, Delete)>, RemoteError> {
        let (dir, depth, rmdir) = match step {
            Removal::Delete(delete) => return self.call(path, Op::Delete(delete)).await.map(|_| Visited::leaf(None)),
            Removal::Link(ino, unlink) => {
                // A link that cannot be decrypted must still be removable.
                let share = self.readlink(ino).await.ok().and_then(|target| linked_path(&target));
                self.call(path, Op::Delete(unlink)).await?;
                share.into_iter().for_each(on_share_link);
                return Ok(Visited::leaf(None));
            }
            Removal::Empty { ino, depth, rmdir } => (ino, depth, rmdir),
        };
        let mut children = Vec::new();
        let add = |Listed { name, attr, .. }| children.push(Removal::of(dir, name, &attr, depth + 1));
        self.scan(dir, add).await?;
        Ok(Visited { output: Some((depth, rmdir)), children })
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
