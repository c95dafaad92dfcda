//! Runs the jobs of a restore in one namespace, and collects their failures.

use super::restorer::{Restorer, is_fatal};
use super::{Mode, Target};
use crate::error::Result;
use crate::history::original::qualify;
use crate::history::when::version_id;
use crate::job::plan::{Action, removals};
use crate::job::{Check, Job, Node, Place, Removal, Source, Step, Top};
use crate::remote::{self, Child, Tree, pipeline};
use crate::report::Failures;
use kfs_base::escape::shown;
use proto::message::{Attr, Mark};
use proto::{Ino, Name};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

/// A path at which a restore starts.
pub struct Entry {
    pub path: OsString,
    /// Directory and name in the live tree; `None` for the root.
    pub place: Option<(Ino, Name)>,
    /// The mark that shows `old`.
    pub mark: Mark,
    pub old: Attr,
    pub current: Option<Attr>,
}

pub struct Batch<'a> {
    target: Target<'a>,
    mode: Mode,
    /// The tree before the restore.
    undo: Mark,
    /// See [`super::Source::original`].
    pub(super) original: Option<Tree>,
    failures: Failures<'a>,
}

impl<'a> Batch<'a> {
    pub fn new(target: Target<'a>, mode: Mode, undo: Mark) -> Batch<'a> {
        Batch { target, mode, undo, original: None, failures: Failures::ending_at(is_fatal, target.reporter) }
    }

    /// Returns the steps of the surplus directories that stay for now, because they contain a shared folder.
    pub async fn restore(&self, entries: Vec<Entry>) -> Result<Vec<Step>> {
        let Target { live, leftovers, .. } = self.target;
        let restorer = Restorer::new(self.target, self.undo);
        let mut tops = pipeline(entries.into_iter().map(|entry| self.top(entry))).await?;
        tops.sort_by(|a, b| a.path.cmp(&b.path));
        let mut steps = Box::pin(self.job().plan(tops, &restorer)).await?;
        // A replaced file frees its quota only with its last name, so the names of one file must be adjacent.
        steps.sort_by_cached_key(|step| linked(step).map(|old| (old.attr.ino, old.attr.version)));
        // A repeated run does not see the names that have returned already.
        if self.mode == Mode::Keep && steps.iter().all(|step| step.action != Action::Equal) {
            self.warn_of_split_links(&steps);
        }
        // The files of a killed restore go first, because they use quota.
        for step in steps.iter().filter(|step| step.action == Action::Merge) {
            if let Some(Place::Remote(_, dir)) = step.own_dir() {
                leftovers.discard(&live.session, *dir, &step.ends.litter).await;
            }
        }
        Box::pin(self.job().run(&steps, &restorer, &restorer)).await?;
        let removed = BTreeSet::from_iter(removals(&steps).into_iter().map(|step| step.path.clone()));
        steps.retain(|step| step.action == Action::Delete && !removed.contains(&step.path));
        Ok(steps)
    }

    /// Deletes what the undo mark shows at `path`, which is in `dir`. A root is only emptied.
    pub(super) async fn remove(&self, path: &OsStr, dir: Option<Ino>) -> Result<()> {
        let tree = self.target.live.at(self.undo);
        let Some(attr) = tree.find(path).await? else { return Ok(()) };
        let target = Some(remote::Entry { tree: tree.clone(), path: path.to_owned(), attr }.into());
        let dir = dir.map(|dir| Place::Remote(tree, dir));
        let top = Top { path: path.into(), dir, target, sources: Vec::new(), origin: 0 };
        self.remove_planned(&Box::pin(self.job().plan(vec![top], &Removal::default())).await?).await
    }

    pub(super) async fn remove_planned(&self, steps: &[Step]) -> Result<()> {
        Box::pin(self.job().remove(steps, Check::Version, &super::restorer::explain)).await
    }

    /// Fails if an entry was skipped.
    pub fn finish(self) -> Result<()> {
        self.failures.finish()
    }

    fn job(&self) -> Job<'_> {
        Job::new(self.mode.policy(), self.target.reporter, &self.failures)
    }

    async fn top(&self, Entry { path, place, mark, old, current }: Entry) -> Result<Top> {
        let live = self.target.live;
        let past = self.original.as_ref().unwrap_or(live).at(mark);
        let source = Node::identify(remote::Entry { tree: past, path: path.clone(), attr: old }).await?;
        // Only what the undo mark shows may be deleted.
        let tree = if self.mode == Mode::Exact { live.at(self.undo) } else { live.clone() };
        let dir = place.map(|(dir, _)| Place::Remote(tree.clone(), dir));
        let mut target = None;
        if let Some(attr) = current {
            let folder = live.folder_of(&path, &attr).await?;
            target = Some(Child { listed: remote::Entry { tree, path: path.clone(), attr }, folder }.into());
        }
        Ok(Top { sources: vec![Source::named(source, path.as_ref(), 0)], path: path.into(), dir, target, origin: 0 })
    }

    /// Warns of files that return without some of their hard links. An undelete cannot link to a name that exists,
    /// because nothing records which inode that name was restored from.
    fn warn_of_split_links(&self, steps: &[Step]) {
        let names = Vec::from_iter(steps.iter().filter_map(linked));
        let files = names.chunk_by(|a, b| (a.attr.ino, a.attr.version) == (b.attr.ino, b.attr.version));
        let split = Vec::from_iter(files.filter(|names| names.len() < names[0].attr.nlink as usize));
        let marked = split.iter().filter_map(|names| Some((names, names[0].tree.mark()?)));
        let Some((names, mark)) = marked.min_by_key(|(_, mark)| mark.at) else { return };
        let others = if split.len() > 1 { format!(" ({} files lack links)", split.len()) } else { String::new() };
        let is_before_sharing = self.original.as_ref().is_some_and(|tree| !tree.root.namespace().is_share());
        self.target.reporter.notice(format!(
            "warning: {} comes back with {} of its {} hard links{others}; to join them, run `kfs restore DIR --at {}` on \
             a directory that held them all, which also reverts later changes there",
            shown(&names[0].path),
            names.len(),
            names[0].attr.nlink,
            qualify(version_id(&mark), is_before_sharing)
        ));
    }
}

/// The step's source, if that has several names.
fn linked(step: &Step) -> Option<&remote::Entry> {
    step.ends.source.as_ref()?.node.entry().filter(|old| !old.is_dir() && old.attr.nlink > 1)
}
