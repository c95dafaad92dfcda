//! Removes a file or a tree, deepest first.
//!
//! An entry that stays or fails keeps the directories above it, and the rest is removed. Of a share inside the tree,
//! only the link is removed.

use super::place::{linked_path, may_link_to_share};
use super::{RemoteError, Tree, Visited, child, walk};
use indicatif::ProgressBar;
use kfs_sys::text::shown;
use proto::message::{Attr, Delete, FileKind, Listed, Op, View};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub struct Removal<S> {
    pub recursive: bool,
    pub dry_run: bool,
    /// Gets each entry's path and attributes, and whether it is a directory or a link to a share. With a selection,
    /// the removal enters a share that it starts at.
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
    /// A link to the share with this escaped path.
    Link(String),
    /// A link to a share that the selection would have searched.
    SkippedShare,
    Failed(RemoteError),
}

struct Step {
    path: OsString,
    attr: Box<Attr>,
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

    /// The failures of single entries go to `report`.
    pub async fn remove_with<S: Fn(&Path, &Attr, bool) -> Selection>(
        &self,
        path: &OsStr,
        removal: &Removal<S>,
        progress: &ProgressBar,
        mut report: impl FnMut(&OsStr, Removed),
    ) -> Result<(), RemoteError> {
        if path.as_bytes().split(|b| *b == b'/').rfind(|part| !part.is_empty()) == Some(b".") {
            let reason = "`.` cannot be removed; give the directory's name";
            return Err(RemoteError::BadName { path: shown(path), reason });
        }
        let (tree, top) = self.first_step(path, removal.select.is_some()).await?;
        if top.attr.kind == FileKind::Dir && !removal.recursive {
            return Err(RemoteError::IsDirectory { path: shown(path) });
        }
        let mut steps = vec![top];
        let mut levels = BTreeMap::<usize, Vec<Step>>::new();
        let mut kept_dirs = BTreeSet::<PathBuf>::new();
        loop {
            let note = |step: Progress| {
                if let Progress::Kept(path) | Progress::Done(path, Removed::Failed(_) | Removed::SkippedShare) = &step {
                    kept_dirs.extend(Path::new(path).ancestors().skip(1).map(Path::to_owned));
                }
                match step {
                    Progress::Done(path, removed) => report(&path, removed),
                    Progress::Kept(_) => {}
                    Progress::Postponed(step) => {
                        progress.inc_length(1);
                        levels.entry(Path::new(&step.path).iter().count()).or_default().push(step);
                    }
                }
                Ok(())
            };
            walk(steps, progress, |step| tree.try_step(step, removal), note).await?;
            let Some((_, deepest)) = levels.pop_last() else { return Ok(()) };
            steps = deepest.into_iter().filter(|dir| !kept_dirs.contains(Path::new(&dir.path))).collect();
        }
    }

    async fn first_step(&self, path: &OsStr, enters_share: bool) -> Result<(Tree, Step), RemoteError> {
        let tree = if enters_share { self.enter(path).await? } else { self.enter_parent(path).await? };
        let (place, attr) = if enters_share && tree.names(path)?.is_empty() {
            (None, tree.resolve(path).await?)
        } else {
            let (dir, name) = tree.parent(path).await?;
            let lookup = View::Lookup { dir, name: name.clone() };
            (Some((dir, name)), tree.entry(path, Op::View(lookup)).await?)
        };
        Ok((tree, Step { path: path.to_owned(), attr: Box::new(attr), place, is_emptied: false }))
    }

    /// Fails only if all other steps would fail too.
    async fn try_step<S: Fn(&Path, &Attr, bool) -> Selection>(
        &self,
        step: Step,
        removal: &Removal<S>,
    ) -> Result<Visited<Step, Progress>, RemoteError> {
        let path = step.path.clone();
        match self.run_step(step, removal).await {
            // Another client was faster.
            Err(RemoteError::NotFound { .. }) => Ok(Visited::leaf(None)),
            Err(error @ RemoteError::Refused { .. }) => {
                Ok(Visited::leaf(Some(Progress::Done(path, Removed::Failed(error)))))
            }
            result => result,
        }
    }

    async fn run_step<S: Fn(&Path, &Attr, bool) -> Selection>(
        &self,
        step: Step,
        removal: &Removal<S>,
    ) -> Result<Visited<Step, Progress>, RemoteError> {
        let is_dir = step.attr.kind == FileKind::Dir;
        let share = match may_link_to_share(&step.attr) {
            // A link that cannot be decrypted must still be removable.
            true => self.readlink(step.attr.ino).await.ok().and_then(|target| linked_path(&target)),
            false => None,
        };
        let select = |select: &S| select(step.path.as_ref(), &step.attr, is_dir || share.is_some());
        let selection = removal.select.as_ref().map_or(Selection::Remove, select);
        if is_dir && !step.is_emptied && selection != Selection::Keep {
            let mut children = Vec::new();
            let add = |Listed { name, attr, .. }| {
                let path = child(&step.path, &name);
                children.push(Step { path, attr: attr.into(), place: Some((step.attr.ino, name)), is_emptied: false });
            };
            self.scan(step.attr.ino, add).await?;
            return Ok(Visited { output: Some(Progress::Postponed(Step { is_emptied: true, ..step })), children });
        }
        let Some((dir, name)) = step.place.filter(|_| selection == Selection::Remove) else {
            return Ok(Visited::leaf(Some(match share.filter(|_| selection == Selection::Search) {
                Some(_) => Progress::Done(step.path, Removed::SkippedShare),
                None => Progress::Kept(step.path),
            })));
        };
        if !removal.dry_run {
            let delete = if is_dir { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } };
            self.call(&step.path, Op::Delete(delete)).await?;
        }
        let removed = if is_dir { Removed::Dir } else { share.map_or(Removed::File, Removed::Link) };
        Ok(Visited::leaf(Some(Progress::Done(step.path, removed))))
    }
}
