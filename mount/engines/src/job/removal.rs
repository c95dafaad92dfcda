//! Removes remote files and trees, as a job without sources.
//!
//! An entry that stays or fails keeps the directories above it, and the rest is removed. Like a mount point, a shared
//! folder with members stays.

use super::plan::{Extras, Policy};
use super::{Check, Extra, Fate, Job, Node, Place, Selection, Settings, Source, Step, Top};
use crate::error::Result;
use crate::remote::{RemoteError, Tree, names, refuse_dot};
use crate::report::{Failures, Reporter, Silent};
use kfs_base::escape::shown;
use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::path::Path;

#[derive(Clone, Copy, Default)]
pub struct Removal<'a> {
    pub recursive: bool,
    /// A pattern has chosen the paths, so the user may not know that one is a shared folder.
    pub is_expanded: bool,
    /// Without it, everything goes. With it, a file goes only in the version that it has seen.
    pub select: Option<&'a dyn Fn(Extra<'_>) -> Fate>,
    pub settings: Settings<'a>,
}

impl Tree {
    /// Removes a file, or with `recursive` a tree. Fails at the end if any entry has failed.
    pub async fn remove(&self, path: &OsStr, recursive: bool) -> Result<()> {
        let removal = Removal { recursive, ..Removal::default() };
        let failures = Failures::new(&Silent);
        Box::pin(removal.run(self, vec![removal.find(self, path, 0).await?], &Silent, &failures)).await?;
        failures.finish()
    }
}

impl Removal<'_> {
    /// Looks up one of the command's paths. `select` gets `origin` with each of its entries.
    pub async fn find(&self, home: &Tree, path: &OsStr, origin: usize) -> Result<Top, RemoteError> {
        refuse_dot(path)?;
        let (node, dir) = match home.child_at(path).await {
            Ok((child, (dir, _))) => (Node::from(child.clone()), Some(Place::Remote(child.listed.tree, dir))),
            Err(RemoteError::OutsideShares { .. }) => (home.open(path).await?.into(), None),
            Err(_) if self.select.is_some() && names(path)?.is_empty() => (home.open(path).await?.into(), None),
            Err(error) => return Err(error),
        };
        if node.facts().is_dir() && !self.recursive {
            return Err(RemoteError::IsDirectory { path: shown(path) });
        }
        Ok(Top { path: path.into(), dir, target: Some(node), sources: Vec::new(), origin })
    }

    /// Returns the plan that it has carried out.
    pub async fn run(
        &self,
        home: &Tree,
        mut tops: Vec<Top>,
        reporter: &dyn Reporter,
        failures: &Failures<'_>,
    ) -> Result<Vec<Step>> {
        let whole = || tops.iter().filter(|_| self.select.is_none());
        let roots = Vec::from_iter(whole().filter(|top| top.dir.is_none()).filter_map(|top| top.target.clone()));
        // A path in another's tree would be listed and named twice.
        let trees: HashSet<_> = whole().map(|top| top.path.clone()).collect();
        tops.retain(|top| !top.path.ancestors().skip(1).any(|above| trees.contains(above)));
        let mut seen = HashSet::new();
        tops.retain(|top| seen.insert(top.path.clone()));

        let policy = Policy { extras: Extras::DeleteFirst, ..Policy::default() };
        let job = Job { policy, settings: self.settings, reporter, failures };
        let check = if self.select.is_some() { Check::Version } else { Check::Path };
        let mut steps = job.plan_removal(tops, self).await?;
        if self.is_expanded {
            steps.iter_mut().for_each(|step| step.ends.is_named = false);
        }
        job.remove(&steps, check, &|error| error).await?;
        for root in roots.iter().filter_map(Node::entry) {
            let shares = home.session.shares().await.map_err(RemoteError::call(&root.path))?;
            let share = shares.iter().find(|share| share.namespace == root.attr.ino.namespace());
            let path = shown(&root.path);
            failures.check::<()>(Err(match share.is_some_and(|share| !share.members.is_empty()) {
                true => RemoteError::HasMembers { path },
                false => {
                    RemoteError::BadName { path, reason: "only `kfs unshare --delete` removes a share's own path" }
                }
            }))?;
        }
        Ok(steps)
    }
}

impl Selection for Removal<'_> {
    async fn sources(&self, _: &Source, _: &Path) -> Result<Vec<(OsString, Option<Source>)>> {
        Ok(Vec::new())
    }

    fn fate(&self, extra: Extra<'_>) -> Fate {
        self.select.map_or(Fate::Delete, |select| select(extra))
    }

    async fn is_equal(&self, _: &Source, _: &Path, _: &Node) -> Result<bool> {
        Ok(false)
    }

    fn is_outdated(&self, _: &Node, _: &Node) -> bool {
        false
    }
}
