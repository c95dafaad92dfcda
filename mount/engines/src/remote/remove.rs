//! Removes a file or a tree, deepest first.
//!
//! An entry that stays or fails keeps the directories above it, and the rest is removed. Like a mount point, a shared
//! folder with members is emptied, but stays.

use super::{Child, Entry, RemoteError, Tree, Visited, names, walk};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::message::{Attr, Delete, Listing, Op, Refusal, SessionOp, View};
use proto::{Ino, Name, NamespaceId};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub struct Removal<S> {
    pub recursive: bool,
    pub dry_run: bool,
    /// Gets each entry's path and attributes, and whether it is a directory.
    pub select: Option<S>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    Remove,
    Keep,
    /// Keeps a directory, but selects among its entries.
    Search,
}

/// What has happened to one entry.
pub enum Removed {
    File,
    Dir,
    Failed(RemoteError),
}

struct Step {
    child: Box<Child>,
    /// `None` for the root of the home or of a share.
    place: Option<(Ino, Name)>,
    /// The directory's entries have been handled.
    is_emptied: bool,
}

enum Progress {
    Done(OsString, Removed),
    Kept(OsString),
    Postponed(Step),
}

impl Tree {
    /// Removes a file, or with `recursive` a tree. Fails at the end if any entry has failed.
    pub async fn remove(&self, path: &OsStr, recursive: bool) -> Result<(), RemoteError> {
        let removal = Removal::<fn(&Path, &Attr, bool) -> Selection> { recursive, dry_run: false, select: None };
        let mut failure = None;
        let report = |_: &OsStr, removed| {
            if let Removed::Failed(error) = removed {
                failure.get_or_insert(error);
            }
        };
        self.remove_with(path, &removal, &ProgressBar::hidden(), report).await?;
        failure.map_or(Ok(()), Err)
    }

    /// Removes a file or an empty directory.
    pub async fn remove_entry(&self, path: &OsStr) -> Result<(), RemoteError> {
        refuse_dot(path)?;
        let (child, place) = self.child_at(path).await?;
        child.remove(place).await
    }

    /// The failures of single entries go to `report`.
    pub async fn remove_with<S: Fn(&Path, &Attr, bool) -> Selection>(
        &self,
        path: &OsStr,
        removal: &Removal<S>,
        progress: &ProgressBar,
        mut report: impl FnMut(&OsStr, Removed),
    ) -> Result<(), RemoteError> {
        refuse_dot(path)?;
        let top = self.first_step(path, removal.select.is_some()).await?;
        if top.child.is_dir() && !removal.recursive {
            return Err(RemoteError::IsDirectory { path: shown(path) });
        }
        let named_share = (top.place.is_none() && removal.select.is_none()).then_some(top.child.listed.tree.root);
        let mut steps = vec![top];
        let mut levels = BTreeMap::<usize, Vec<Step>>::new();
        let mut kept_dirs = BTreeSet::<PathBuf>::new();
        loop {
            let note = |step: Progress| {
                if let Progress::Kept(path) | Progress::Done(path, Removed::Failed(_)) = &step {
                    kept_dirs.extend(Path::new(path).ancestors().skip(1).map(Path::to_owned));
                }
                match step {
                    Progress::Done(path, removed) => report(&path, removed),
                    Progress::Kept(_) => {}
                    Progress::Postponed(step) => {
                        progress.inc_length(1);
                        levels.entry(Path::new(&step.child.listed.path).iter().count()).or_default().push(step);
                    }
                }
                Ok(())
            };
            walk(steps, progress, |step| step.attempt(removal), note).await?;
            let Some((_, deepest)) = levels.pop_last() else { break };
            steps = deepest.into_iter().filter(|dir| !kept_dirs.contains(Path::new(&dir.child.listed.path))).collect();
        }
        let Some(root) = named_share else { return Ok(()) };
        self.refuse_members(path, root.namespace()).await?;
        Err(RemoteError::BadName {
            path: shown(path),
            reason: "only `kfs unshare --delete` removes a share's own path",
        })
    }

    async fn first_step(&self, path: &OsStr, is_selective: bool) -> Result<Step, RemoteError> {
        let (child, place) = match self.child_at(path).await {
            Ok((child, place)) => (child, Some(place)),
            Err(RemoteError::OutsideShares { .. }) => (self.open(path).await?.into(), None),
            Err(_) if is_selective && names(path)?.is_empty() => (self.open(path).await?.into(), None),
            Err(error) => return Err(error),
        };
        Ok(Step { child: Box::new(child), place, is_emptied: false })
    }

    /// The server checks this only for the shares in the home's partition.
    async fn refuse_members(&self, path: &OsStr, id: NamespaceId) -> Result<(), RemoteError> {
        let shares = Box::pin(self.session.shares()).await.map_err(RemoteError::call(path))?;
        match shares.iter().any(|share| share.namespace == id && share.keeps_folder()) {
            true => Err(RemoteError::HasMembers { path: shown(path) }),
            false => Ok(()),
        }
    }
}

impl Child {
    /// Removes a file or an empty directory from its directory.
    pub async fn remove(&self, (dir, name): (Ino, Name)) -> Result<(), RemoteError> {
        let Entry { tree, path, .. } = &self.listed;
        if let Some(share) = self.folder {
            Box::pin(self.check_folder(share)).await?;
        }
        let delete = if self.listed.is_dir() { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } };
        tree.call(path, Op::Delete(delete)).await.map(drop)
    }

    /// Fails unless the folder is empty and has no members.
    async fn check_folder(&self, id: NamespaceId) -> Result<(), RemoteError> {
        let Entry { tree, path, .. } = &self.listed;
        let share = tree.enter_share(path, id, 0).await?;
        // Callers wait only for the home's changes to become durable.
        share.call(path, Op::Session(SessionOp::Sync)).await?;
        let first = View::Readdir { dir: share.root, after: None, limit: 1 };
        if !share.ask::<Listing>(path, Op::View(first)).await?.entries.is_empty() {
            return Err(RemoteError::Refused { path: shown(path), refusal: Refusal::NotEmpty });
        }
        tree.refuse_members(path, id).await
    }
}

impl Step {
    /// Fails only if all other steps would fail too.
    async fn attempt<S: Fn(&Path, &Attr, bool) -> Selection>(
        self,
        removal: &Removal<S>,
    ) -> Result<Visited<Step, Progress>, RemoteError> {
        let path = self.child.listed.path.clone();
        match self.run(removal).await {
            // Another client was faster.
            Err(RemoteError::NotFound { .. }) => Ok(Visited::leaf(None)),
            Err(
                error
                @ (RemoteError::Refused { .. } | RemoteError::HasMembers { .. } | RemoteError::LockedShare { .. }),
            ) => Ok(Visited::leaf(Some(Progress::Done(path, Removed::Failed(error))))),
            result => result,
        }
    }

    async fn run<S: Fn(&Path, &Attr, bool) -> Selection>(
        self,
        removal: &Removal<S>,
    ) -> Result<Visited<Step, Progress>, RemoteError> {
        let is_dir = self.child.is_dir();
        let path = self.child.listed.path.clone();
        let select = |select: &S| select(path.as_ref(), &self.child.listed.attr, is_dir);
        let selection = removal.select.as_ref().map_or(Selection::Remove, select);
        if is_dir && !self.is_emptied && selection != Selection::Keep {
            let Entry { tree, attr, .. } = Child::clone(&self.child).open().await?;
            let mut entries = Vec::new();
            tree.scan(attr.ino, |entry| entries.push(entry)).await?;
            let step =
                |(name, child)| Step { child: Box::new(child), place: Some((attr.ino, name)), is_emptied: false };
            let children = tree.classify(&path, entries).await?.into_iter().map(step).collect();
            return Ok(Visited { output: Some(Progress::Postponed(Step { is_emptied: true, ..self })), children });
        }
        let Some(place) = self.place.filter(|_| selection == Selection::Remove) else {
            return Ok(Visited::leaf(Some(Progress::Kept(path))));
        };
        match self.child.folder {
            _ if !removal.dry_run => self.child.remove(place).await?,
            Some(share) => self.child.listed.tree.refuse_members(&path, share).await?,
            None => {}
        }
        Ok(Visited::leaf(Some(Progress::Done(path, if is_dir { Removed::Dir } else { Removed::File }))))
    }
}

fn refuse_dot(path: &OsStr) -> Result<(), RemoteError> {
    if path.as_bytes().split(|b| *b == b'/').rfind(|part| !part.is_empty()) == Some(b".") {
        return Err(RemoteError::BadName {
            path: shown(path),
            reason: "`.` cannot be removed; give the directory's name",
        });
    }
    Ok(())
}
