//! The client's state that the filesystem needs during and after an outage.

use crate::Client;
use crate::core::Core;
use crate::journal::NameIndex;
use proto::clock::monotonic_ms;
use proto::mutex::lock;
use proto::{Ino, SessionId};
use std::time::Duration;

/// How long a caller that can do with cached data waits for a silent server.
const STALLED: Duration = Duration::from_secs(2);

impl Client {
    /// Whether the server has stopped replying. This holds sooner than [`Client::is_offline`].
    pub fn is_stalled(&self) -> bool {
        self.silence() >= STALLED
    }

    /// How long the server has sent nothing while a request was waiting for its reply.
    pub fn silence(&self) -> Duration {
        let since_ms = self.inner.session.inspect(Core::silent_since_ms);
        Duration::from_millis(since_ms.map_or(0, |since_ms| monotonic_ms().saturating_sub(since_ms)))
    }

    /// The time since the server's last reply or notification.
    pub fn since_last_message(&self) -> Duration {
        Duration::from_millis(monotonic_ms().saturating_sub(self.inner.session.inspect(Core::last_received_ms)))
    }

    /// Whether the server has refused the last login.
    pub fn is_login_refused(&self) -> bool {
        self.inner.context.is_login_refused()
    }

    /// The index of inodes' last known names. They are journaled with each change, in case it becomes a conflict.
    pub fn names(&self) -> &NameIndex {
        &self.inner.names
    }

    /// The files that killed mounts had open for writing, in the home and all shares that were opened through it.
    pub fn interrupted_files(&self) -> Vec<Ino> {
        lock(&self.inner.interrupted).iter().copied().collect()
    }

    /// Adds a file to [`Client::interrupted_files`], or removes it once the user has been told.
    pub fn set_interrupted(&self, ino: Ino, is_interrupted: bool) {
        let mut files = lock(&self.inner.interrupted);
        if is_interrupted {
            files.insert(ino)
        } else {
            files.remove(&ino)
        };
    }

    /// The session id that a file's valid locks carry. It outlasts its session while the locks are or may be reclaimed.
    pub fn lock_session(&self, ino: Ino) -> Option<SessionId> {
        self.inner.session.inspect(|core| core.lock_session(ino))
    }

    /// Whether the server is sure to hold the locks that are not known to be lost.
    pub fn are_locks_confirmed(&self) -> bool {
        self.inner.session.inspect(|core| !core.is_reclaiming() && self.promises().are_valid(monotonic_ms()))
    }
}
