//! Tracks the refusals during a session's replay. `tree/replay.rs` has the rules for conflicts.

use super::Sessions;
use crate::command::ClientRequest;
use crate::features::Feature;
use crate::rows::{ReplayContext, RequestContext, Transaction};
use proto::message::{Op, Outcome, Refusal, Upload};
use proto::{Epoch, Position, SessionId};

/// The most blocked inodes per session. It exceeds the inode numbers that a mount allocates in advance.
pub(super) const MAX_BLOCKED_INODES: usize = 4096;

impl Sessions {
    pub fn replay_context(
        &self,
        txn: &mut Transaction,
        id: SessionId,
        request: &ClientRequest,
    ) -> Option<ReplayContext> {
        let seen = match request.seen? {
            seen if seen.epoch == txn.ctx.at.epoch => seen,
            // Positions in a lost log cannot be compared, but the mount has seen nothing of the epochs after it.
            seen if seen.epoch < txn.ctx.at.epoch && txn.ctx.has(Feature::ReplayAfterLoss) => {
                Position { epoch: Epoch(seen.epoch.0 + 1), ..Position::default() }
            }
            _ => return None,
        };
        let session = &self.state.live[&id];
        let mut own = session.lineage.clone();
        if let Some(done_in) = request.done_in {
            let may_have = self.lineage_of(&mut txn.rows, done_in);
            own.retain(|of| *of == id || !may_have.contains(of));
        }
        Some(ReplayContext { seen, own, may_be_applied: request.done_in.is_some(), refused_at: session.refused_at })
    }

    /// Whether a replayed change names a blocked inode. A replayed create blocks its number if another file has taken
    /// it after a tail loss.
    pub fn names_blocked_inode(
        &mut self,
        txn: &mut Transaction,
        id: SessionId,
        request: &ClientRequest,
        op: &Op,
    ) -> bool {
        // Clients also replay after a loss that no server has noticed, and so within one epoch.
        if request.local
            || request.seen.is_none_or(|seen| seen.epoch >= txn.ctx.at.epoch && !txn.ctx.has(Feature::ReplayAfterLoss))
        {
            return false;
        }
        let Some(session) = self.state.live.get_mut(&id) else { return false };
        if let Op::Upload(Upload::Create { new, .. }) = op
            && let Some(ino) = new.ino.filter(|ino| ino.namespace() == txn.ctx.namespace)
            && request.done_in.is_none()
            && session.blocked_inodes.len() < MAX_BLOCKED_INODES
            && txn.rows.exists(ino)
        {
            session.blocked_inodes.insert(ino);
        }
        op.named().chain(request.copied_file()).any(|ino| session.blocked_inodes.contains(&ino))
    }

    /// Records a refused replay that would have added data. A later removal or replacement may depend on it, as in a
    /// copy followed by a delete.
    pub fn note_refused(
        &mut self,
        ctx: &RequestContext,
        id: SessionId,
        request: &ClientRequest,

        result: &Result<Outcome, Refusal>,
    ) {
        let counts = match result {
            Ok(_) => false,
            // A stale write went to an unlinked file, whose data would have ended with its session anyway.
            Err(Refusal::Stale) => !matches!(request.op(), Some(Op::Upload(Upload::Write { .. }))),
            Err(_) => true,
        };
        if counts
            && request.is_replayed_addition()
            && let Some(session) = self.state.live.get_mut(&id)
        {
            session.refused_at = Some(ctx.at);
            if let Some(&Op::Upload(Upload::Write { ino, .. })) = request.op()
                && matches!(result, Err(Refusal::ForeignChunk | Refusal::QuotaExceeded | Refusal::NoSpace))
                && ctx.has(Feature::ReplayAfterLoss)
                && request.seen.is_some_and(|seen| seen.epoch < ctx.at.epoch)
                && session.blocked_inodes.len() < MAX_BLOCKED_INODES
            {
                session.blocked_inodes.insert(ino);
            }
        }
    }
}
