//! Guards a directory tree while a client copies it into a share.
//!
//! A commit succeeds only if the copy has missed no change. The old tree then accepts no more data, even through open
//! files, so no acknowledged write ends up where nobody looks.

use super::shares;
use crate::command::{Asked, Done, Modifier};
use crate::locks::Locks;
use crate::rows::{InodeRow, Turn, inode_key};
use crate::sessions::Sessions;
use crate::tree;
use bytes::Bytes;
use proto::message::{CopyPass, LockOp, Op, Outcome, Promise, Refusal, Relocate, RenameHow, Upload};
use proto::{Epoch, Ino, NamespaceId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

const MAX_PER_NAMESPACE: usize = 8;

/// The guarded trees, by their top directory.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Relocations(BTreeMap<Ino, Relocation>);

#[derive(Clone, Serialize, Deserialize)]
struct Relocation {
    pass: CopyPass,
    stage: Stage,
    epoch: Epoch,
    linked: BTreeSet<Ino>,
}

/// In the order of eviction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Stage {
    Changed,
    Unchanged,
    Committed,
}

impl Relocations {
    /// Checks a request against the guarded trees. The outer `Err` lists delegations to recall first.
    pub fn check_relocation(
        &mut self,
        turn: &mut Turn,
        sessions: &Sessions,
        locks: &Locks,
        asked: &Asked,
        op: &Op,
    ) -> Result<Result<(), Refusal>, BTreeSet<Promise>> {
        self.note_changes(turn, || asked.ops().flat_map(Op::named));
        match (asked.modifier(), op) {
            (Some(Modifier::RelocateCopy(pass) | Modifier::RelocateFile { pass, .. }), _) => {
                Ok(self.running(*pass).map(drop))
            }
            (Some(Modifier::RelocateCommit(pass)), _) => {
                let tree = match self.committable(turn, locks, *pass, asked) {
                    Ok(tree) => tree,
                    Err(refusal) => return Ok(Err(refusal)),
                };
                let mut held = sessions.delegated().of_others(turn.ctx.namespace, turn.ctx.by);
                held.retain(|(Promise::Dir(ino) | Promise::Inode(ino) | Promise::Content(ino))| {
                    tree.contains(turn, *ino)
                });
                if held.is_empty() { Ok(Ok(())) } else { Err(held) }
            }
            (Some(Modifier::RelocateDiscard), op) => {
                Ok(op.named().all(|dir| self.has_moved(turn, dir)).then_some(()).ok_or(Refusal::Cancelled))
            }
            (_, Op::Lock(LockOp::Lock { ino, .. })) if self.has_moved(turn, *ino) => Ok(Err(Refusal::Stale)),
            _ => Ok(Ok(())),
        }
    }

    /// After a request: records a commit, and forgets deleted trees.
    pub fn track_relocations(&mut self, turn: &mut Turn, asked: &Asked, results: &[Result<Outcome, Refusal>]) {
        let trees = &mut self.0;
        trees.extract_if(inodes_of(turn.ctx.namespace), |dir, _| !turn.rows.exists(*dir)).for_each(drop);
        if let (Some(Modifier::RelocateCommit(pass)), [Ok(_)]) = (asked.modifier(), results)
            && let Some((tree, mut share)) = trees.get_mut(&pass.dir).zip(turn.rows.share(pass.share))
        {
            (tree.stage, share.is_committed) = (Stage::Committed, true);
            shares::save_share(turn, &share);
        }
    }

    fn committable(
        &self,
        turn: &mut Turn,
        locks: &Locks,
        pass: CopyPass,
        asked: &Asked,
    ) -> Result<&Relocation, Refusal> {
        let Some(Op::Upload(Upload::Rename { to_dir, to, how: RenameHow::Exchange, .. })) = asked.op() else {
            return Err(Refusal::Invalid);
        };
        turn.dir(*to_dir)?;
        let tree = self.running(pass)?;
        let home = turn.ctx.namespace;
        turn.rows
            .share(pass.share)
            .filter(|share| (share.owner_home, share.origin) == (home, pass.dir))
            .ok_or(Refusal::Cancelled)?;
        if turn.rows.dirent(*to_dir, to).is_none_or(|entry| entry.ino != pass.dir) {
            return Err(Refusal::NotFound);
        }
        // If the log has lost records since `Begin`, the copy may be incomplete.
        if tree.stage == Stage::Changed || tree.epoch != turn.ctx.at.epoch || asked.seen.is_some() {
            return Err(Refusal::Conflict);
        }
        let is_locked = locks.files().range(inodes_of(turn.ctx.namespace)).any(|(ino, _)| tree.contains(turn, *ino));
        if is_locked { Err(Refusal::WouldBlock) } else { Ok(tree) }
    }

    pub fn begin(&mut self, turn: &mut Turn, pass: CopyPass, linked: &[Ino]) -> Result<Outcome, Refusal> {
        turn.dir(pass.dir)?;
        if linked.len() > Relocate::MAX_LINKED {
            return Err(Refusal::TooLarge);
        }
        if self.has_moved(turn, pass.dir) {
            return Err(Refusal::Stale);
        }
        // A resent request must not forget a change.
        if self.running(pass).is_ok() {
            return Ok(Outcome::Done);
        }
        self.0.remove(&pass.dir);
        if self.of(turn.ctx.namespace).count() >= MAX_PER_NAMESPACE {
            let uncommitted = self.of(turn.ctx.namespace).filter(|tree| tree.stage != Stage::Committed);
            let evicted = uncommitted.min_by_key(|tree| tree.stage).ok_or(Refusal::NoSpace)?.pass.dir;
            self.0.remove(&evicted);
        }
        let linked = linked.iter().copied().collect();
        self.0.insert(pass.dir, Relocation { pass, stage: Stage::Unchanged, epoch: turn.ctx.at.epoch, linked });
        Ok(Outcome::Done)
    }

    /// Runs `perform`, unless `op` would add to a tree that has moved.
    pub fn guard(&self, turn: &mut Turn, op: &Op, perform: impl FnOnce(&mut Turn) -> Done) -> Done {
        if !op.named().any(|ino| self.has_moved(turn, ino)) {
            return perform(turn);
        }
        if !matches!(op, Op::Delete(_)) {
            return (Err(Refusal::Stale), Bytes::new());
        }
        let earlier = turn.results.nameless.len();
        let done = perform(turn);
        // An open file would otherwise outlive its name and accept writes again.
        turn.results.nameless.split_off(earlier).into_iter().for_each(|ino| tree::free(turn, ino));
        done
    }

    /// Runs before the request, which may take an inode out of the tree.
    pub fn note_changes<I: Iterator<Item = Ino>>(&mut self, turn: &mut Turn, named: impl Fn() -> I) {
        for (_, tree) in self.0.range_mut(inodes_of(turn.ctx.namespace)) {
            if tree.stage == Stage::Unchanged && named().any(|ino| tree.contains(turn, ino)) {
                (tree.stage, tree.linked) = (Stage::Changed, BTreeSet::new());
            }
        }
    }

    fn running(&self, pass: CopyPass) -> Result<&Relocation, Refusal> {
        self.0
            .get(&pass.dir)
            .filter(|tree| tree.pass == pass && tree.stage != Stage::Committed)
            .ok_or(Refusal::Cancelled)
    }

    pub fn has_moved(&self, turn: &mut Turn, ino: Ino) -> bool {
        self.of(turn.ctx.namespace).any(|tree| tree.stage == Stage::Committed && tree.contains(turn, ino))
    }

    fn of(&self, namespace: NamespaceId) -> impl Iterator<Item = &Relocation> {
        self.0.range(inodes_of(namespace)).map(|(_, tree)| tree)
    }
}

impl Relocation {
    fn contains(&self, turn: &mut Turn, ino: Ino) -> bool {
        self.linked.contains(&ino) || is_within(turn, ino, self.pass.dir)
    }
}

/// Misses the inodes that have no `Attr::parent`.
pub(super) fn is_within(turn: &mut Turn, ino: Ino, dir: Ino) -> bool {
    let parent = |ino: &Ino| turn.rows.get::<InodeRow>(&inode_key(*ino))?.attr.parent.filter(|parent| parent != ino);
    std::iter::successors(Some(ino), parent).any(|above| above == dir)
}

fn inodes_of(namespace: NamespaceId) -> RangeInclusive<Ino> {
    Ino::new(namespace, 0)..=Ino::new(namespace, (1 << Ino::COUNTER_BITS) - 1)
}
