//! Keeps an inode from being released while the lookup that opens it is in flight.

use super::Session;
use proto::Ino;
use std::sync::{Arc, Weak};

/// A guard that keeps an inode open until it is dropped. Create it before sending the lookup.
pub struct OpenInode {
    session: Weak<Session>,
    ino: Option<Ino>,
}

impl OpenInode {
    pub(crate) fn expect(session: &Arc<Session>) -> OpenInode {
        session.state().inodes.begin_lookup();
        OpenInode { session: Arc::downgrade(session), ino: None }
    }

    pub fn found(self, ino: Ino) -> OpenInode {
        if let Some(session) = self.session.upgrade() {
            session.set_open(ino);
        }
        OpenInode { session: self.session.clone(), ino: Some(ino) }
    }

    pub fn ino(&self) -> Option<Ino> {
        self.ino
    }
}

impl Drop for OpenInode {
    fn drop(&mut self) {
        let Some(session) = self.session.upgrade() else { return };
        match self.ino {
            Some(ino) => session.set_closed(ino),
            None => session.state().inodes.end_lookup(),
        }
    }
}
