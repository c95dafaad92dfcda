//! Examines local paths as a scan does, but without the server: the base stands in for the remote side.

use super::examine::Examiner;
use super::{Dir, Entry, Scan};
use crate::local::{Disk, RuleFile, RuleLine};
use crate::model::{Item, Node, Reason, RelPath, Side, Verdict, originals};
use crate::privacy::{Sources, Withheld};
use crate::state::{Pairing, Snapshot};
use kfs_engines::error::{Result, bail};
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

pub struct Inspector<'a> {
    disk: &'a Disk,
    pairing: &'a Pairing,
    withheld: &'a mut Withheld,
    base: &'a Snapshot,
    found: Scan,
}

pub struct Inspected {
    /// The path itself, or the highest one above it that is not synced.
    pub path: RelPath,
    pub item: Item,
    pub rule: Option<RuleLine>,
    parent: Dir,
}

/// The kind of local change that the server lacks. Several paths combine by `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unsent {
    Nothing,
    Changes,
    Deletions,
}

impl<'a> Inspector<'a> {
    pub fn new(disk: &'a Disk, pairing: &'a Pairing, withheld: &'a mut Withheld, base: &'a Snapshot) -> Inspector<'a> {
        Inspector { disk, pairing, withheld, base, found: Scan::default() }
    }

    /// `target` is not the root, and need not exist.
    pub fn path(&mut self, target: &RelPath) -> Result<Inspected> {
        let mut files = Vec::new();
        let mut parent = self.root(&mut files)?;
        let mut parts = Vec::from_iter(target.ancestry());
        while let Some(path) = parts.pop() {
            let item = self.examine(&parent, &path, path != *target)?;
            if item.is_skipped() || path == *target {
                let rule = self.rule(&parent, &files, &path, &item, path != *target);
                return Ok(Inspected { path, item, rule, parent });
            }
            parent = self.enter(&parent, path, item, &mut files);
        }
        bail!("the folder's top has no verdict")
    }

    /// Looks for unsent changes at or below this path.
    pub fn unsent(&mut self, tree: &RelPath) -> Result<Unsent> {
        let mut dirs = Vec::new();
        let mut unsent = Unsent::Nothing;
        if tree.is_root() {
            dirs.push(self.root(&mut Vec::new())?);
        } else {
            let Inspected { path, item, parent, .. } = self.path(tree)?;
            unsent = self.visit(&parent, path, item, &mut dirs);
        }
        while unsent < Unsent::Deletions
            && let Some(dir) = dirs.pop()
        {
            let mut paths = BTreeSet::from_iter(self.base.children(&dir.path)?.into_iter().map(|(path, _)| path));
            for entry in self.disk.join(&dir.path).read_dir()? {
                paths.insert(dir.path.join(entry?.file_name().as_bytes()));
            }
            for path in paths {
                let item = self.examine(&dir, &path, false)?;
                unsent = unsent.max(self.visit(&dir, path, item, &mut dirs));
            }
        }
        Ok(unsent)
    }

    /// Adds a directory that has been synced before to `dirs`.
    fn visit(&mut self, parent: &Dir, path: RelPath, item: Item, dirs: &mut Vec<Dir>) -> Unsent {
        if item.is_skipped() {
            return Unsent::Nothing;
        }
        if item.base.is_some() && item.is_vacant() {
            return Unsent::Deletions;
        }
        let unsent = if item.has_local_change() { Unsent::Changes } else { Unsent::Nothing };
        if item.has_base() && item.now.local.is_some_and(|node| node.is_dir()) {
            dirs.push(self.enter(parent, path, item, &mut Vec::new()));
        }
        unsent
    }

    fn root(&mut self, files: &mut Vec<RuleFile>) -> Result<Dir> {
        let meta = self.disk.root.metadata()?;
        let local = Some((meta.dev(), Node::local(&meta).id));
        let mut root = Dir { local, rules: self.pairing.rules(), ..Dir::default() };
        self.read_rules(&mut root, files);
        Ok(root)
    }

    fn enter(&mut self, parent: &Dir, path: RelPath, item: Item, files: &mut Vec<RuleFile>) -> Dir {
        let node = item.now.local.filter(Node::is_dir);
        let local = parent.local.zip(node).map(|((device, _), node)| (device, node.id));
        self.found.items.insert(path.clone(), item);
        let mut dir = Dir { path, local, rules: parent.rules.clone(), is_paused: parent.is_paused, ..Dir::default() };
        if dir.local.is_some() {
            self.read_rules(&mut dir, files);
        }
        dir
    }

    fn read_rules(&self, dir: &mut Dir, files: &mut Vec<RuleFile>) {
        for (_, file) in dir.rules.enter(self.disk, &dir.path) {
            match file {
                Ok(file) => files.push(file),
                Err(_) => dir.is_paused = true,
            }
        }
    }

    /// `may_be_dir` is the guess for a path that neither the folder nor the base has.
    fn examine(&mut self, parent: &Dir, path: &RelPath, may_be_dir: bool) -> Result<Item> {
        let mut entry = Entry::default();
        if let Some((device, _)) = parent.local
            && let Ok(meta) = self.disk.join(path).symlink_metadata()
        {
            entry.set_local(self.disk, path, &meta, device);
        }
        entry.item.base = self.base.get(path)?;
        entry.item.pause = self.base.pause(path)?;
        entry.assume_unchanged_remote();
        let Inspector { disk, pairing, withheld, base, found } = self;
        let examiner = Examiner { disk, pairing, sources: &Sources::default(), withheld, base, found, parent, path };
        if entry.item.now.local.or(entry.item.now.remote).is_none() {
            examiner.note_name(&mut entry.item, may_be_dir);
        }
        Ok(examiner.examine(entry))
    }

    fn rule(&self, dir: &Dir, files: &[RuleFile], path: &RelPath, item: &Item, may_be_dir: bool) -> Option<RuleLine> {
        let is_dir = item.now.local.or(item.before(Side::Local)).map_or(may_be_dir, |node| node.is_dir());
        let excluding = |path: &RelPath| RuleLine::excluding(&dir.rules, files, self.disk, path, is_dir);
        match item.decided.verdict() {
            Verdict::Skip(Reason::Ignored) => excluding(path),
            Verdict::Skip(Reason::Backup) => originals(path).find_map(|original| excluding(&original)),
            _ => None,
        }
    }
}
