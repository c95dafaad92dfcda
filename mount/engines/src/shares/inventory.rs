//! A whole remote directory tree, as the plan of a job that would empty it.

use crate::error::{Result, bail};
use crate::job::plan::{Extras, Policy};
use crate::job::{Check, Extra, Fate, Job, Node, Removal, Step, Top};
use crate::remote::{Entry, Tree};
use crate::report::{Failures, Reporter, Silent};
use kfs_base::escape::shown;
use proto::Ino;
use proto::message::{Attr, PerResource, Relocate};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub struct Inventory {
    pub top: Attr,
    pub path: PathBuf,
    steps: Vec<Step>,
}

/// An entry below the top.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    /// Relative to the top.
    pub path: &'a Path,
    pub dir: Ino,
    pub attr: &'a Attr,
    pub node: &'a Node,
}

impl Inventory {
    /// Lists the directory `top`. `path` names it in messages.
    pub async fn read(tree: &Tree, path: &Path, top: Attr, reporter: &dyn Reporter) -> Result<Inventory> {
        let inventory = Inventory::select(tree, path, top, &|_| Fate::Delete, reporter).await?;
        // Only a shared folder is spared here.
        if let Some(step) = inventory.steps.iter().find(|step| step.target.is_none()) {
            bail!(nested(&step.path));
        }
        Ok(inventory)
    }

    /// Lists the part of the directory that `select` does not spare.
    pub async fn select(
        tree: &Tree,
        path: &Path,
        top: Attr,
        select: &dyn Fn(Extra<'_>) -> Fate,
        reporter: &dyn Reporter,
    ) -> Result<Inventory> {
        let root = Entry { tree: tree.clone(), path: path.into(), attr: top.clone() };
        let root = Top { path: path.into(), dir: None, target: Some(root.into()), sources: Vec::new(), origin: 0 };
        let removal = Removal { select: Some(select), ..Removal::default() };
        let failures = Failures::ending_at(|_| true, &Silent);
        let steps = Box::pin(Job::new(policy(), reporter, &failures).plan(vec![root], &removal)).await?;
        failures.finish()?;
        Ok(Inventory { top, path: path.into(), steps })
    }

    pub fn items(&self) -> impl Iterator<Item = Item<'_>> {
        self.steps.iter().filter_map(|step| {
            let node = step.ends.target.as_ref()?;
            let path = step.path.strip_prefix(&self.path).ok()?;
            Some(Item { path, dir: step.dir()?.ino()?, attr: &node.entry()?.attr, node })
        })
    }

    /// The tree's quota usage.
    pub fn usage(&self) -> PerResource<u64> {
        let sizes: BTreeMap<Ino, u64> = self.items().map(|item| (item.attr.ino, item.attr.allocated)).collect();
        PerResource { bytes: sizes.values().sum(), inodes: sizes.len() as u64 }
    }

    /// Removes the entries, and leaves the top.
    pub async fn remove(&self, guard: Option<Relocate>, reporter: &dyn Reporter) -> Result<()> {
        let failures = Failures::ending_at(|_| true, &Silent);
        let check = Check::Relocation(guard.as_ref());
        Box::pin(Job::new(policy(), reporter, &failures).remove(&self.steps, check, &|error| error)).await?;
        failures.finish()
    }
}

/// The error for a link to a share in a folder that is to be shared.
pub fn nested(link: &Path) -> String {
    format!("{} is shared, and shares cannot be nested; move it out first", shown(link))
}

fn policy() -> Policy {
    Policy { extras: Extras::DeleteFirst, skips_folders: true, ..Policy::default() }
}
