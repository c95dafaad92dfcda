//! Changes that are entered again: a mount had answered for them, or had them in its journal, when its session ended or the log
//! could not be reached. Their programs have gone on since, and others have worked meanwhile. What would undo that is refused,
//! and the mount sets it aside:
//!
//! * what changes, copies, moves, replaces or removes a file that somebody else has changed or put there, behind all that the mount had
//!   heard of;
//! * what removes a file, if an earlier one of these changes was refused: that may have been the copy of this very file;
//! * what replaces a file by another one, if one of these changes was refused since that got its name: it may have been its content;
//! * what names an inode that the mount had numbered itself, if the log has lost that it was given the number, and what came to
//!   stand there before the new epoch has given it to another inode;
//! * from version 2, changes to a file after a write from a lost log could not be replayed: they would leave zeros in its place.

use super::Machine;
use super::command::Asked;
use super::features::Feature;
use super::rows::{Again, Turn};
use proto::message::{Op, Outcome, Refusal, Upload};
use proto::{Epoch, Position, SessionId};

/// Numbers that are remembered as taken, for one session: more than a mount has at hand.
pub const MAX_TAKEN: usize = 4096;

impl Machine {
    pub(super) fn again(&self, turn: &mut Turn, id: SessionId, asked: &Asked) -> Option<Again> {
        let seen = match asked.seen? {
            seen if seen.epoch == turn.ctx.at.epoch => seen,
            // Positions in a lost log cannot be compared, but the mount has seen nothing of the epochs after it.
            seen if seen.epoch < turn.ctx.at.epoch && Feature::ReplayAfterLoss.is_in(self.cluster.version()) => {
                Position { epoch: Epoch(seen.epoch.0 + 1), ..Position::default() }
            }
            _ => return None,
        };
        let session = &self.clients.sessions.state.live[&id];
        let mut own = session.lineage.clone();
        if let Some(done_in) = asked.done_in {
            let may_have = self.lineage_of(turn, done_in);
            own.retain(|of| *of == id || !may_have.contains(of));
        }
        Some(Again { seen, own, may_be_done: asked.done_in.is_some(), refused_at: session.refused_at })
    }

    /// Whether a change of an earlier epoch names an inode by a number that another one has.
    pub(super) fn names_taken(&mut self, turn: &mut Turn, id: SessionId, asked: &Asked, op: &Op) -> bool {
        // Clients also replay after a loss that no server has noticed, and so within one epoch.
        if asked.local
            || asked.seen.is_none_or(|seen| {
                seen.epoch >= turn.ctx.at.epoch && !Feature::ReplayAfterLoss.is_in(self.cluster.version())
            })
        {
            return false;
        }
        let Some(session) = self.clients.sessions.state.live.get_mut(&id) else { return false };
        if let Op::Upload(Upload::Create { new, .. }) = op
            && let Some(ino) = new.ino.filter(|ino| ino.namespace() == turn.ctx.namespace)
            && asked.done_in.is_none()
            && session.taken.len() < MAX_TAKEN
            && turn.rows.exists(ino)
        {
            session.taken.insert(ino);
        }
        op.named().any(|ino| session.taken.contains(&ino))
    }

    /// Remembers that something was refused which may have been to take the place of what goes after it.
    pub(super) fn note_refused(
        &mut self,
        turn: &Turn,
        id: SessionId,
        asked: &Asked,

        result: &Result<Outcome, Refusal>,
    ) {
        let counts = match result {
            Ok(_) => false,
            // A file without a name goes with its session, and what is written to it with that.
            Err(Refusal::Stale) => !matches!(asked.op(), Some(Op::Upload(Upload::Write { .. }))),
            Err(_) => true,
        };
        if counts
            && asked.puts_again()
            && let Some(session) = self.clients.sessions.state.live.get_mut(&id)
        {
            session.refused_at = Some(turn.ctx.at);
            if let Some(&Op::Upload(Upload::Write { ino, .. })) = asked.op()
                && matches!(result, Err(Refusal::ForeignChunk | Refusal::QuotaExceeded | Refusal::NoSpace))
                && Feature::ReplayAfterLoss.is_in(self.cluster.version())
                && asked.seen.is_some_and(|seen| seen.epoch < turn.ctx.at.epoch)
                && session.taken.len() < MAX_TAKEN
            {
                session.taken.insert(ino);
            }
        }
    }
}
