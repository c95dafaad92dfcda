//! What others change while it is in use here: caches need no telling (their
//! promise is over), but the kernel's pages do.

use super::Fs;
use crate::client::{Invalidation, Reply};
use proto::Ino;
use proto::message::Promise;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;

/// How long the kernel keeps what was read or written without a promise. So whoever has mapped it gets on, and what
/// another mount writes all the time is read anew no more often than that.
const UNPROMISED_FOR: Duration = Duration::from_millis(250);

impl Fs {
    pub(super) fn watch_invalidations(&self) {
        let mut invalidations = self.client().invalidations();
        // Weak: a filesystem that nobody uses any more ends.
        let inner = Arc::downgrade(&self.inner);
        proto::task::spawn_on(self.inner.context.runtime(), async move {
            loop {
                let received = invalidations.recv().await;
                let Some(fs) = Fs::if_there(&inner) else { return };
                match received {
                    Ok(Invalidation::Promises(promises)) => {
                        for promise in promises {
                            if let Promise::Content(ino) = promise {
                                fs.content_invalidated(ino);
                            }
                        }
                    }
                    Ok(Invalidation::All) | Err(RecvError::Lagged(_)) => fs.all_invalidated(),
                    Ok(Invalidation::Accessed { at, inodes }) => fs.cache().accessed(at, &inodes),
                    Ok(Invalidation::LastNameGone(_)) => {}
                    Err(RecvError::Closed) => return,
                }
            }
        });
    }

    fn content_invalidated(&self, ino: Ino) {
        self.inner.files.pages_unknown(ino);
        if self.inner.files.get(ino).is_some() {
            self.inval_pages(ino);
        }
    }

    fn all_invalidated(&self) {
        self.inner.files.all_pages_unknown();
        for file in self.inner.files.all() {
            self.find_lost_locks(&file);
            self.inval_pages(file.ino);
        }
    }

    /// The answer to a program's read or write. One that does not promise the content (that to a write which had to wait for
    /// what others were delegated) leaves this mount untold of others' next change. So the kernel's pages go a little later,
    /// once for all that came until then. Whoever reads on is promised the content by then, or this comes again.
    pub(super) fn promised_or_leaves(&self, ino: Ino, reply: &Reply) {
        if reply.granted.iter().any(|(promise, _)| *promise == Promise::Content(ino)) {
            return;
        }
        let Some(file) = self.inner.files.get(ino) else { return };
        if file.is_leaving.swap(true, Ordering::AcqRel) {
            return;
        }
        let fs = Arc::downgrade(&self.inner);
        proto::task::spawn_on(self.inner.context.runtime(), async move {
            tokio::time::sleep(UNPROMISED_FOR).await;
            // First: what is read from now on may come behind it.
            file.is_leaving.store(false, Ordering::Release);
            if let Some(fs) = Fs::if_there(&fs) {
                fs.inval_pages(ino);
            }
        });
    }

    /// Asks the kernel to drop its pages of an inode, some time soon.
    pub(super) fn inval_pages(&self, ino: Ino) {
        self.inner.files.pages_unknown(ino);
        if let Some(kernel) = self.inner.kernel.get() {
            kernel.inval_inode(self.shown_ino(ino), None);
        }
    }
}
