//! Which chunks that nothing refers to may still be quoted.
//!
//! Content travels apart from the log, so the machine never knows what has been
//! uploaded; it decides what may be quoted. A chunk of a session may be quoted by
//! that session while it lives, and by its successors until 24 h of log time
//! after its end, unless it has been referred to before and no longer is: what has once been
//! freed is dead for good. With an epoch ends what has been uploaded in it and is not yet
//! referred to: the log that held it may be lost. So a server can drop what has been freed, and what was
//! never referred to once its session's time is over, and nothing will ask for it.
//!
//! A chunk is only ever referred to in its session's own namespace. Were content to
//! be quoted across namespaces, a freed reference would no longer mean a dead chunk.

use super::Machine;
use proto::SessionId;

impl Machine {
    /// Whether a session lives here.
    pub fn is_live(&self, session: SessionId) -> bool {
        self.clients.sessions.live().contains_key(&session)
    }
}
