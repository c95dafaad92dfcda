//! Guards a directory tree while a client copies it into a share.
//!
//! A commit succeeds only if the copy has missed no change. The old tree then accepts no more data, even through open
//! files, so no acknowledged write ends up where nobody looks.

use super::shares;
use crate::command::{ClientRequest, Modifier, OpResult};
use crate::features::Feature;
use crate::locks::Locks;
use crate::rows::{InodeRow, Transaction, inode_key};
use crate::sessions::Sessions;
use crate::tree;
use bytes::Bytes;
use proto::message::{CopyPass, Lease, LockOp, Op, Outcome, Refusal, Relocate, RenameHow, Upload};
use proto::{Epoch, Ino, NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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
    /// From machine version 9: the session that has begun the pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    by: Option<SessionId>,
}

/// The progress of a move into a share. At the limit, lower stages are evicted first.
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
        txn: &mut Transaction,
        sessions: &Sessions,
        locks: &Locks,
        request: &ClientRequest,
        op: &Op,
    ) -> Result<Result<(), Refusal>, BTreeSet<Lease>> {
        self.note_changes(txn, || request.ops().flat_map(Op::named));
        match (request.modifier(), op) {
            (Some(Modifier::RelocateCopy(pass) | Modifier::RelocateFile { pass, .. }), _) => {
                Ok(self.running(*pass).map(drop))
            }
            (Some(Modifier::RelocateCommit(pass)), _) => {
                let tree = match self.committable(txn, locks, *pass, request) {
                    Ok(tree) => tree,
                    Err(refusal) => return Ok(Err(refusal)),
                };
                let mut held = sessions.delegated().of_others(txn.ctx.namespace, txn.ctx.by);
                held.retain(|(Lease::Dir(ino) | Lease::Inode(ino) | Lease::Content(ino))| tree.contains(txn, *ino));
                if held.is_empty() { Ok(Ok(())) } else { Err(held) }
            }
            (Some(Modifier::RelocateDiscard), op) => {
                Ok(op.named().all(|dir| self.has_moved(txn, dir)).then_some(()).ok_or(Refusal::Cancelled))
            }
            (_, Op::Lock(LockOp::Lock { ino, .. })) if self.has_moved(txn, *ino) => Ok(Err(Refusal::Stale)),
            _ => Ok(Ok(())),
        }
    }

    /// After a request: records a commit, and forgets deleted trees.
    pub fn track_relocations(
        &mut self,
        txn: &mut Transaction,
        request: &ClientRequest,
        results: &[Result<Outcome, Refusal>],
    ) {
        let trees = &mut self.0;
        trees.extract_if(Ino::all_of(txn.ctx.namespace), |dir, _| !txn.rows.exists(*dir)).for_each(drop);
        if let (Some(Modifier::RelocateCommit(pass)), [Ok(_)]) = (request.modifier(), results)
            && let Some((tree, mut share)) = trees.get_mut(&pass.dir).zip(txn.rows.share(pass.share))
        {
            (tree.stage, share.is_committed) = (Stage::Committed, true);
            shares::save_share(txn, &share);
        }
    }

    fn committable(
        &self,
        txn: &mut Transaction,
        locks: &Locks,
        pass: CopyPass,
        request: &ClientRequest,
    ) -> Result<&Relocation, Refusal> {
        let Some(Op::Upload(Upload::Rename { to_dir, to, how: RenameHow::Exchange, .. })) = request.op() else {
            return Err(Refusal::Invalid);
        };
        txn.dir(*to_dir)?;
        let tree = self.running(pass)?;
        let home = txn.ctx.namespace;
        txn.rows
            .share(pass.share)
            .filter(|share| (share.owner_home, share.origin) == (home, pass.dir))
            .ok_or(Refusal::Cancelled)?;
        if txn.rows.dirent(*to_dir, to).is_none_or(|entry| entry.ino != pass.dir) {
            return Err(Refusal::NotFound);
        }
        // If the log has lost records since `Begin`, the copy may be incomplete.
        if tree.stage == Stage::Changed || tree.epoch != txn.ctx.at.epoch || request.seen.is_some() {
            return Err(Refusal::Conflict);
        }
        let is_locked = locks.files().range(Ino::all_of(txn.ctx.namespace)).any(|(ino, _)| tree.contains(txn, *ino));
        if is_locked { Err(Refusal::WouldBlock) } else { Ok(tree) }
    }

    /// Starts to watch a tree for changes during one pass of its copy. `WouldBlock` means that other moves must end first.
    pub fn begin(
        &mut self,
        txn: &mut Transaction,
        sessions: &Sessions,
        pass: CopyPass,
        linked: &[Ino],
    ) -> Result<Outcome, Refusal> {
        txn.dir(pass.dir)?;
        if linked.len() > Relocate::MAX_LINKED {
            return Err(Refusal::TooLarge);
        }
        if self.has_moved(txn, pass.dir) {
            return Err(Refusal::Stale);
        }
        // A resent request must not reset the guard, which would forget that the tree has changed.
        if self.running(pass).is_ok() {
            return Ok(Outcome::Done);
        }
        self.0.remove(&pass.dir);
        if self.of(txn.ctx.namespace).count() >= MAX_PER_NAMESPACE {
            let is_running = |tree: &Relocation| tree.by.is_some_and(|id| sessions.live().contains_key(&id));
            let refusal =
                if self.of(txn.ctx.namespace).any(is_running) { Refusal::WouldBlock } else { Refusal::NoSpace };
            let abandoned =
                self.of(txn.ctx.namespace).filter(|tree| tree.stage != Stage::Committed && !is_running(tree));
            let evicted = abandoned.min_by_key(|tree| tree.stage).ok_or(refusal)?.pass.dir;
            self.0.remove(&evicted);
        }
        let linked = linked.iter().copied().collect();
        let by = txn.ctx.has(Feature::QueuedRelocations).then_some(txn.ctx.by);
        self.0.insert(pass.dir, Relocation { pass, stage: Stage::Unchanged, epoch: txn.ctx.at.epoch, linked, by });
        Ok(Outcome::Done)
    }

    /// Runs `perform`, unless `op` would add to a tree that has moved.
    pub fn guard(
        &self,
        txn: &mut Transaction,
        op: &Op,
        perform: impl FnOnce(&mut Transaction) -> OpResult,
    ) -> OpResult {
        if !op.named().any(|ino| self.has_moved(txn, ino)) {
            return perform(txn);
        }
        if !matches!(op, Op::Delete(_)) {
            return (Err(Refusal::Stale), Bytes::new());
        }
        let earlier = txn.results.unlinked.len();
        let done = perform(txn);
        // Free unlinked files at once. An open file would otherwise outlive its name and accept writes again.
        txn.results.unlinked.split_off(earlier).into_iter().for_each(|ino| tree::free(txn, ino));
        done
    }

    /// Flags the guarded trees that contain a `named` inode as changed. It must run before the request, which may move
    /// that inode out of the tree.
    pub fn note_changes<I: Iterator<Item = Ino>>(&mut self, txn: &mut Transaction, named: impl Fn() -> I) {
        for (_, tree) in self.0.range_mut(Ino::all_of(txn.ctx.namespace)) {
            if tree.stage == Stage::Unchanged && named().any(|ino| tree.contains(txn, ino)) {
                (tree.stage, tree.linked) = (Stage::Changed, BTreeSet::new());
            }
        }
    }

    /// The guarded tree that `pass` is copying, unless it is committed or another pass has replaced it.
    fn running(&self, pass: CopyPass) -> Result<&Relocation, Refusal> {
        self.0
            .get(&pass.dir)
            .filter(|tree| tree.pass == pass && tree.stage != Stage::Committed)
            .ok_or(Refusal::Cancelled)
    }

    pub fn has_moved(&self, txn: &mut Transaction, ino: Ino) -> bool {
        self.of(txn.ctx.namespace).any(|tree| tree.stage == Stage::Committed && tree.contains(txn, ino))
    }

    fn of(&self, namespace: NamespaceId) -> impl Iterator<Item = &Relocation> {
        self.0.range(Ino::all_of(namespace)).map(|(_, tree)| tree)
    }
}

impl Relocation {
    fn contains(&self, txn: &mut Transaction, ino: Ino) -> bool {
        self.linked.contains(&ino) || is_within(txn, ino, self.pass.dir)
    }
}

/// Whether `ino` is `dir` or below it. False for inodes without an `Attr::parent`.
pub(super) fn is_within(txn: &mut Transaction, ino: Ino, dir: Ino) -> bool {
    let parent = |ino: &Ino| txn.rows.get::<InodeRow>(&inode_key(*ino))?.attr.parent.filter(|parent| parent != ino);
    std::iter::successors(Some(ino), parent).any(|above| above == dir)
}
