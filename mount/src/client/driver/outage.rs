//! What the filesystem asks the client during and after an outage.

use crate::client::{Client, NameIndex};
use proto::{Ino, SessionId};

impl Client {
    /// Names noted here are journaled with each change, in case it becomes a conflict.
    pub(crate) fn names(&self) -> &NameIndex {
        &self.inner.names
    }

    /// The id that a file's valid locks go by. It outlasts its session while the locks are or may be reclaimed.
    pub(crate) fn lock_session(&self, ino: Ino) -> Option<SessionId> {
        self.inner.state().core.lock_session(ino)
    }

    /// Whether the server is sure to hold the locks that are not known to be lost.
    pub(crate) fn are_locks_confirmed(&self) -> bool {
        let state = self.inner.state();
        !state.core.is_reclaiming() && self.promises().count(self.inner.now_ms())
    }
}
