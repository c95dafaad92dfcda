//! Keeps every commit reachable when two machines have changed one git repository.
//!
//! The conflict copy of a loose ref is a valid ref. This module covers the rest: packed refs, a detached `HEAD`, and
//! objects that one machine has pruned while the other built on them.

use crate::local::conflict::GIT_MARK;
use crate::local::git::{Index, SHARED_INDEX};
use crate::local::{Disk, disk};
use crate::model::{Items, RelPath, Side, Sides, hash};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use anyhow::{Context, Result, ensure};
use proto::message::Change;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

const PACKED_REFS: &str = "packed-refs";
const REF_PARTS: [&str; 5] = ["refs", PACKED_REFS, "HEAD", "worktrees", "reftable"];
const MAX_FILE_BYTES: u64 = 64 << 20;
const MAX_NAME_CHARS: usize = 100;
const SHORT_ID_CHARS: usize = 12;

/// Object ids by the full names of their refs.
type Refs = BTreeMap<RelPath, String>;

/// One round's view of the folder's repositories.
pub struct Repositories<'a> {
    pub items: &'a Items,
    pub disk: &'a Disk,
    pub remote: &'a Namespaces,
}

impl Repositories<'_> {
    /// In a folder that is paired again, replaces outdated refs. A loose one would hide the packed ref of its name.
    /// Returns the repositories for which that has failed.
    pub async fn update_stale(&self, actions: &mut [Action]) -> Vec<(RelPath, anyhow::Error)> {
        let mut by_repository = BTreeMap::<RelPath, Vec<&mut Action>>::new();
        for action in
            actions.iter_mut().filter(|it| has_changed(&it.step, Side::Local) && self.items[&it.path].base.is_none())
        {
            if let Some(repository) = self.repository_of(&action.path) {
                by_repository.entry(repository).or_default().push(action);
            }
        }
        let mut failed = Vec::new();
        for (repository, actions) in by_repository {
            failed.extend(self.update_stale_in(&repository, actions).await.err().map(|error| (repository, error)));
        }
        failed
    }

    async fn update_stale_in(&self, repository: &RelPath, actions: Vec<&mut Action>) -> Result<()> {
        let file = repository.join(PACKED_REFS.as_bytes());
        let unsynced = self.items.get(&file).filter(|item| item.base.is_none());
        let Some(remote) = unsynced.and_then(|item| item.now.remote) else { return Ok(()) };
        let packed = parse_packed(&self.read(&file, Side::Remote).await?);
        for Action { path, step } in actions {
            let name = Change::relative(repository.bytes(), path.bytes()).map(RelPath::new).unwrap_or_default();
            let is_superseded = *step != Step::Compare && packed.contains_key(&name);
            if (*path == file || is_superseded)
                && self.remote.is_stale_in(remote.ino(), path, &self.items[path], self.disk).await?
            {
                // A planned deletion could wait for a later round, which would upload the ref instead.
                if let Some(local) = self.items[path].now.local.filter(|_| is_superseded) {
                    self.disk.remove(path, local)?;
                }
                *step = if is_superseded { Step::Forget } else { Step::Copy(Side::Local) };
            }
        }
        Ok(())
    }

    /// Drops the deletions of what the new refs of the same side may need. Returns their paths, which need a scan.
    pub fn keep_needed(&self, actions: &mut [Action]) -> Vec<RelPath> {
        let mut changed = BTreeSet::new();
        let mut conflicts = BTreeSet::new();
        for Action { path, step } in actions.iter() {
            let sides = Side::BOTH.into_iter().filter(|side| has_changed(step, *side));
            changed.extend(sides.filter_map(|side| Some((self.repository_of(path)?, side))));
            conflicts.extend((*step == Step::Compare && path.name() == PACKED_REFS.as_bytes()).then(|| path.parent()));
        }
        let mut needed = BTreeSet::new();
        for (repository, side) in changed {
            let part = |name: &str| (repository.join(name.as_bytes()), side);
            needed.extend(["objects", "reftable"].map(part));
            // The file that these refs were packed into becomes a conflict copy.
            needed.extend((side == Side::Remote && conflicts.contains(&repository)).then(|| part("refs")));
            if self.items.get(&part("HEAD").0).is_some_and(|head| head.now[side.other()].is_none()) {
                needed.insert((repository, side));
            }
        }
        // Git expires the shared half of a split index, which another machine's refreshed index may still use.
        let deleted = actions.iter().filter(|action| action.step == Step::Delete(Side::Local));
        for Action { path, .. } in deleted.filter(|action| action.path.name().starts_with(SHARED_INDEX.as_bytes())) {
            let index = path.parent().join(b"index");
            let is_used = actions.iter().all(|action| action.path != index)
                && Index::read(&self.disk.join(&index)).is_some_and(|it| it.shared_file == Some(self.disk.join(path)));
            needed.extend(is_used.then(|| (path.clone(), Side::Local)));
        }
        let mut kept = Vec::new();
        for action in actions.iter_mut().filter(|_| !needed.is_empty()) {
            if let Step::Delete(side) = action.step
                && action.path.ancestry().any(|tree| needed.contains(&(tree, side)))
            {
                // Without a base, the remaining copy counts as new.
                action.step = Step::Forget;
                kept.push(action.path.clone());
            }
        }
        kept
    }

    /// Adds a local ref for each commit that `action` would hide. Returns the new files.
    pub async fn add_refs(&self, action: &Action, actions: &[Action]) -> Result<Vec<RelPath>> {
        let Action { path, step } = action;
        let is_packed = path.name() == PACKED_REFS.as_bytes();
        let is_head = path.name() == b"HEAD" && *step == Step::Compare;
        let repository = (is_packed || is_head).then(|| self.repository_of(path)).flatten();
        let Some(repository) = repository.filter(|_| self.items[path].frozen != Some(Side::Local)) else {
            return Ok(Vec::new());
        };
        if is_head && self.remote.is_stale(path, &self.items[path], self.disk).await? {
            return Ok(Vec::new());
        }
        let hidden = if is_packed {
            self.hidden_packed_refs(&repository, action, actions).await?
        } else {
            let head = self.read(path, Side::Local).await?;
            let is_lost = is_object_id(head.trim()) && head != self.read(path, Side::Remote).await?;
            Refs::from_iter(is_lost.then(|| (RelPath::new(b"refs/heads/detached"), head.trim().to_owned())))
        };
        hidden.iter().map(|(name, id)| self.write_ref(&repository, name, id)).collect()
    }

    async fn hidden_packed_refs(&self, repository: &RelPath, action: &Action, actions: &[Action]) -> Result<Refs> {
        let dir = repository.join(b"refs");
        let is_conflict = action.step == Step::Compare;
        // A loose ref hides the packed one of its name.
        let loose = BTreeMap::from_iter(actions.iter().filter_map(|Action { path, step }| match step {
            Step::Copy(side) if has_changed(&action.step, *side) && path.is_within(&dir) => Some((path, *side)),
            _ => None,
        }));
        let mut hidden = Refs::new();
        if loose.is_empty() && !is_conflict {
            return Ok(hidden);
        }
        let packed = Sides {
            local: parse_packed(&self.read(&action.path, Side::Local).await?),
            remote: parse_packed(&self.read(&action.path, Side::Remote).await?),
        };
        let remote_ids = BTreeSet::from_iter(packed.remote.values());
        for side in Side::BOTH {
            for (name, id) in packed[side].iter().filter(|(name, id)| packed[side.other()].get(*name) != Some(*id)) {
                let file = repository.join(name.bytes());
                let base = self.items.get(&file).and_then(|item| item.base.as_ref());
                let is_unmoved = base.is_some_and(|base| base.content.blocks == [hash(format!("{id}\n").as_bytes())]);
                let is_overridden = loose.get(&file) == Some(&side) && !is_unmoved;
                let is_replaced = is_conflict && !remote_ids.contains(id) && !is_unmoved;
                if is_overridden || is_replaced && !self.disk.join(&file).exists() {
                    hidden.insert(name.clone(), id.clone());
                }
            }
        }
        Ok(hidden)
    }

    /// The name has the id, so that a repeated round adds no second ref.
    fn write_ref(&self, repository: &RelPath, name: &RelPath, id: &str) -> Result<RelPath> {
        let name = String::from_utf8_lossy(name.bytes());
        // Only a commit may be a branch.
        let dir = if name.starts_with("refs/heads/") { "refs/heads" } else { "refs/tags" };
        let letters = name.strip_prefix(dir).unwrap_or(&name).trim_start_matches('/').chars().take(MAX_NAME_CHARS);
        let stem = String::from_iter(letters.map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '-' }));
        let path = repository.join(format!("{dir}/{stem}{GIT_MARK}{}", &id[..SHORT_ID_CHARS]).as_bytes());
        self.disk.create(&path, format!("{id}\n").as_bytes()).with_context(|| format!("cannot create {path}"))?;
        Ok(path)
    }

    /// Empty if that side lacks the file.
    async fn read(&self, path: &RelPath, side: Side) -> Result<String> {
        let Some(node) = self.items[path].now[side].filter(|node| !node.is_dir()) else { return Ok(String::new()) };
        ensure!(
            node.size <= MAX_FILE_BYTES,
            "two machines have changed it, and it is too large to merge; delete one copy"
        );
        let mut bytes = Vec::new();
        match side {
            Side::Local => _ = disk::open(&self.disk.locate(path)?)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?,
            Side::Remote => self.remote.of(node.ino()).read_blocks(path, node, |block| bytes.extend(block)).await?,
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// The repository that keeps refs at this path.
    fn repository_of(&self, path: &RelPath) -> Option<RelPath> {
        let exists = |path: RelPath| self.items.contains_key(&path) || self.disk.join(&path).exists();
        let tops = path.ancestry().filter(|part| REF_PARTS.iter().any(|name| name.as_bytes() == part.name()));
        tops.map(|part| part.parent()).find(|dir| exists(dir.join(b"HEAD")) && exists(dir.join(b"objects")))
    }
}

/// Whether the step carries new content from this side.
fn has_changed(step: &Step, side: Side) -> bool {
    *step == Step::Compare || *step == Step::Copy(side.other())
}

/// Leaves out remote-tracking branches, which a fetch restores.
fn parse_packed(text: &str) -> Refs {
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    let own = lines.filter(|(id, name)| is_object_id(id) && !name.starts_with("refs/remotes/"));
    own.map(|(id, name)| (RelPath::new(name.as_bytes()), id.to_owned())).collect()
}

fn is_object_id(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
