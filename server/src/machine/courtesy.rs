//! Keeps the locks and unlinked files of a silent client for its next session, from machine version 2.
//!
//! * The session still ends, and its locks block nobody. It leaves a *dormant* record for
//!   [`Limits::quote_ms`](crate::limits::Limits::quote_ms), the time in which a successor can finish its work.
//! * A successor reclaims a file's locks only if no other session has been granted a conflicting one or was told that
//!   it is free. Such a file is not delegated meanwhile, so every grant passes through here.
//! * A session that is closed, revoked or ended by an epoch leaves nothing.

use super::Machine;
use super::rows::Turn;
use proto::{Ino, SessionId};

impl Machine {
    /// Ends a session that has been silent for too long.
    pub(super) fn expire_session(&mut self, turn: &mut Turn, id: SessionId) {
        let deleted = self.clients.sessions.live()[&id].deleted_while_silent();
        let files = self.clients.open_files.nameless_of(id).into_iter().filter(|ino| !deleted.contains(ino)).collect();
        self.suspend_session(turn, id, files);
    }

    /// Ends a live session, and keeps its locks and these unlinked files for a successor.
    pub(super) fn suspend_session(&mut self, turn: &mut Turn, id: SessionId, files: Vec<Ino>) {
        let namespace = self.clients.sessions.live()[&id].namespace;
        if !self.clients.locks.make_dormant(&turn.ctx, &self.clients.sessions, id, !files.is_empty()) {
            return self.end_session(turn, id);
        }
        // The end would free these.
        let kept = self.clients.open_files.detach(&files);
        self.end_session(turn, id);
        self.clients.open_files.reattach(kept);

        self.clients.locks.bound_dormant(turn, &mut self.clients.open_files, namespace);
    }
}
