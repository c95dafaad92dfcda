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
use super::rows::{Again, DirentRow, InodeRow, Turn};
use proto::message::{Delete, FileKind, Op, Outcome, Promise, Range, Refusal, RenameHow, Upload, WriteAt};
use proto::planted::{Bug, planted};
use proto::{Epoch, Ino, Name, Position, SessionId};

/// Numbers that are remembered as taken, for one session: more than a mount has at hand.
pub const MAX_TAKEN: usize = 4096;

impl Machine {
    pub(super) fn again(&self, turn: &mut Turn, id: SessionId, asked: &Asked) -> Option<Again> {
        let seen = match asked.seen? {
            seen if seen.epoch == self.live.epoch => seen,
            // Positions in a lost log cannot be compared, but the mount has seen nothing of the epochs after it.
            seen if seen.epoch < self.live.epoch && Feature::ReplayAfterLoss.is_in(self.live.version) => {
                Position { epoch: Epoch(seen.epoch.0 + 1), ..Position::default() }
            }
            _ => return None,
        };
        let session = &self.live.sessions[&id];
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
            || asked
                .seen
                .is_none_or(|seen| seen.epoch >= self.live.epoch && !Feature::ReplayAfterLoss.is_in(self.live.version))
        {
            return false;
        }
        let Some(session) = self.live.sessions.get_mut(&id) else { return false };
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
        id: SessionId,
        asked: &Asked,
        at: Position,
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
            && let Some(session) = self.live.sessions.get_mut(&id)
        {
            session.refused_at = Some(at);
            if let Some(&Op::Upload(Upload::Write { ino, .. })) = asked.op()
                && matches!(result, Err(Refusal::ForeignChunk | Refusal::QuotaExceeded | Refusal::NoSpace))
                && Feature::ReplayAfterLoss.is_in(self.live.version)
                && asked.seen.is_some_and(|seen| seen.epoch < at.epoch)
                && session.taken.len() < MAX_TAKEN
            {
                session.taken.insert(ino);
            }
        }
    }
}

impl Turn<'_> {
    /// Whether a change may still be made, if it is entered again. What cannot be made at all is refused where it is tried.
    pub fn may_still(&mut self, op: &Op) -> Result<(), Refusal> {
        let Some(again) = self.ctx.again.clone() else { return Ok(()) };
        let mut is_overtaken = false;
        match op {
            // Undoes nothing, but must not stand there twice.
            Op::Upload(Upload::Write { at: WriteAt::End, .. }) if !again.may_be_done => {}
            Op::Upload(
                Upload::Write { ino, .. }
                | Upload::Setattr { ino, .. }
                | Upload::SetAcl { ino, .. }
                | Upload::Fallocate { ino, .. }
                | Upload::Clone { to: ino, .. },
            ) => {
                if let Ok(inode) = self.inode(*ino) {
                    is_overtaken = self.has_changed(&again, &inode);
                }
                if let Op::Upload(Upload::Clone { from, .. }) = op {
                    is_overtaken |= self.has_other_content(&again, from);
                }
            }
            Op::Upload(Upload::Rename { from_dir, from, to_dir, to, how }) => {
                // An editor moves what it replaces out of the way first.
                is_overtaken = self.is_others_file(&again, *from_dir, from) || self.is_others_file(&again, *to_dir, to);
                if let Some(at) = again.refused_at.filter(|at| again.seen < *at)
                    && !is_overtaken
                    && *how == RenameHow::Replace
                    && self.entry_in(*from_dir, from).is_some_and(|moved| moved.begin.at < at)
                    && self.entry_in(*to_dir, to).is_some()
                {
                    return Err(Refusal::NotWithoutEarlier);
                }
            }
            Op::Delete(Delete::Unlink { dir, name }) => {
                is_overtaken = self.is_others_file(&again, *dir, name);
                if !is_overtaken
                    && again.refused_at.is_some_and(|at| again.seen < at)
                    && !planted(Bug::RemovedAfterRefused)
                {
                    return Err(Refusal::NotWithoutEarlier);
                }
            }
            _ => {}
        }
        if is_overtaken && !planted(Bug::OvertakenApplied) { Err(Refusal::Overtaken) } else { Ok(()) }
    }

    /// Whether others have changed a file's content, unless all of this range is seen to stand as it stood.
    fn has_other_content(&mut self, again: &Again, range: &Range) -> bool {
        let Ok(inode) = self.inode(range.ino) else { return false };
        if !self.has_changed(again, &inode) || inode.attr.version <= again.seen {
            return false;
        }
        let end = range.offset.saturating_add(range.len);
        let (extents, _) = self.rows.extents_in(inode.content(), range.offset, end, Upload::MAX_CLONED);
        let own = extents.iter().filter(|extent| !again.is_others(&extent.begin));
        own.map(|extent| extent.end().min(end) - extent.offset.max(range.offset)).sum::<u64>() < range.len
    }

    fn entry_in(&mut self, dir: Ino, name: &Name) -> Option<DirentRow> {
        self.dir(dir).ok().and_then(|_| self.rows.dirent(dir, name))
    }

    /// Whether others have changed a file, or put it under this name.
    fn is_others_file(&mut self, again: &Again, dir: Ino, name: &Name) -> bool {
        self.results.reads.push(Promise::Dir(dir));
        let Some(dirent) = self.entry_in(dir, name) else { return false };
        let inode = self.rows.named(&dirent);
        self.has_changed(again, &inode) || (inode.attr.kind != FileKind::Dir && again.is_others(&dirent.begin))
    }

    /// Whether others have changed it, unless it is a directory.
    fn has_changed(&mut self, again: &Again, inode: &InodeRow) -> bool {
        self.results.reads_attr(&inode.attr);
        inode.attr.kind != FileKind::Dir && again.is_others(&inode.begin)
    }
}
