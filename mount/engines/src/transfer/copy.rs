//! Remote copies. `kfs cp` refuses a copy that would overwrite a source before any file changes, and runs the others.

use super::run::{Direction, Transfer};
use crate::error::{Result, ensure, message};
use crate::job::plan::Action;
use crate::job::{Copied, Node, Place, Step};
use crate::remote::git_marker::{self, GIT_MARKER};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::Ino;
use proto::message::FileKind;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The named sources that hold a git project and no marker, by their targets.
pub(super) type Projects = BTreeMap<PathBuf, OsString>;

/// By inode, because several paths lead into a share.
type Sources = BTreeMap<Ino, OsString>;

impl Transfer<'_> {
    pub(super) async fn copy_file(&self, step: &Step, progress: &ProgressBar) -> Result<Copied> {
        let source = step.input().node.entry().expect("both ends are remote");
        let (uploader, target) = self.target(step, &step.source.expect("a copy has a source"))?;
        let is_one_request =
            source.attr.kind == FileKind::File && source.attr.ino.namespace() == target.dir.namespace();
        let _slot = if is_one_request { None } else { Some(self.slot().await) };
        let copied = match source.attr.kind {
            FileKind::Symlink => uploader.symlink(&target, &source.tree.readlink(source.attr.ino).await?).await,
            _ => self.with_space(step, async || uploader.copy(source, &target, progress).await).await,
        };
        self.published(step, copied)
    }

    /// Checks a plan between remote trees, and keeps it from deleting its own sources.
    pub(super) fn check_copies(&self, steps: &mut [Step]) -> Result<()> {
        if self.direction != Direction::Copy {
            return Ok(());
        }
        let ino = |node: &Node| node.entry().map(|entry| entry.attr.ino);
        let mut original: Option<PathBuf> = None;
        for step in steps.iter_mut().filter(|step| step.action == Action::Delete) {
            if original.as_ref().is_some_and(|above| step.path.starts_with(above)) {
                step.action = Action::Spare;
            } else if step.ends.target.as_ref().and_then(ino).is_some_and(|ino| self.originals.borrow().contains(&ino))
            {
                step.action = Action::Spare;
                original = Some(step.path.clone());
            }
        }

        self.drop_overlapping(steps);

        let copies = || steps.iter().filter(|step| is_copy(step));
        let entries = || copies().filter_map(|step| step.input().node.entry());
        let named = || copies().filter(|step| step.input().is_named);
        let mut parents = named().filter_map(|step| inode(step.dir().or(step.own_dir())?));
        // An old version of a parent can hold a folder that is a share now.
        let may_be_private = self.is_before_sharing
            || !parents.all(is_shared) && entries().any(|source| source.tree.is_past() && !is_shared(source.attr.ino));
        ensure!(
            !(may_be_private && targets(steps).any(is_shared)),
            "that version is from before the folder was shared, so a copy could publish private files; choose a \
             target outside all shares, or use `kfs restore`"
        );
        Ok(())
    }

    /// Fails for each named target whose copy would change a source, and leaves it out of the plan.
    fn drop_overlapping(&self, steps: &mut [Step]) {
        let mut trees = trees(steps);
        // A source that is dropped for its own target is in no other's way.
        for tree in &mut trees {
            self.drop_if_changing(tree, &live_sources(tree));
        }
        let sources = trees.iter().flat_map(|tree| live_sources(tree)).collect();
        for tree in &mut trees {
            self.drop_if_changing(tree, &sources);
        }
    }

    fn drop_if_changing(&self, tree: &mut [Step], sources: &Sources) {
        let Some(source) = targets(tree).find_map(|target| sources.get(&target)) else { return };
        self.job.failures.add(message!(
            "cannot copy a source onto or into itself: {} is on both sides; choose another target",
            shown(&**source)
        ));
        for step in tree {
            step.action = Action::Spare;
            step.source = None;
        }
    }

    /// Makes `kfs sync --gitignore` follow a project into a share. The next run of a mirror would delete the marker.
    pub(super) async fn find_projects(&mut self, steps: &[Step]) -> Result<()> {
        if self.direction != Direction::Copy || self.options.delete {
            return Ok(());
        }
        for (index, top) in steps.iter().enumerate().filter(|(_, step)| step.has_dir_source()) {
            let Some(source) = top.ends.source.as_ref().filter(|source| source.is_named) else { continue };
            let inside = || steps[index..].iter().map_while(|step| step.path.strip_prefix(&top.path).ok());
            let is_project = inside().filter_map(Path::file_name).any(|name| name == ".git" || name == ".gitignore");
            if is_project && !inside().any(|path| path == Path::new(GIT_MARKER)) {
                self.projects.insert(top.path.clone(), source.node.entry().expect("it is remote").path.clone());
            }
            if let Some(dir) = top.own_dir() {
                self.job.failures.check(self.carry_git_marker(&top.path, dir).await)?;
            }
        }
        Ok(())
    }

    pub(super) async fn carry_git_marker(&self, path: &Path, dir: &Place) -> Result<()> {
        if let Some(from) = self.projects.get(path).filter(|_| inode(dir).is_some_and(is_shared))
            && Box::pin(git_marker::carry(self.home, from, path.as_os_str())).await?
        {
            self.job.reporter.notice(git_marker::notice(path.as_os_str()));
        }
        Ok(())
    }
}

/// Splits a plan into the steps of each outermost target.
fn trees(mut steps: &mut [Step]) -> Vec<&mut [Step]> {
    let mut trees = Vec::new();
    while let Some(top) = steps.first() {
        let count = steps.iter().take_while(|step| step.path.starts_with(&top.path)).count();
        trees.extend(steps.split_off_mut(..count));
    }
    trees
}

fn is_copy(step: &Step) -> bool {
    step.writes() || step.action == Action::Merge
}

fn live_sources(steps: &[Step]) -> Sources {
    let entries = steps.iter().filter(|step| is_copy(step)).filter_map(|step| step.input().node.entry());
    entries.filter(|source| !source.tree.is_past()).map(|source| (source.attr.ino, source.path.clone())).collect()
}

/// The existing inodes that the steps change.
fn targets(steps: &[Step]) -> impl Iterator<Item = Ino> {
    let copies = || steps.iter().filter(|step| is_copy(step));
    let parents = copies().filter(|step| step.input().is_named && step.writes()).filter_map(|step| inode(step.dir()?));
    parents.chain(copies().filter_map(|step| Some(step.ends.target.as_ref()?.entry()?.attr.ino)))
}

fn inode(place: &Place) -> Option<Ino> {
    if let Place::Remote(_, ino) = place { Some(*ino) } else { None }
}

fn is_shared(ino: Ino) -> bool {
    ino.namespace().is_share()
}
