//! Invalidates the kernel's pages when other clients change files. The mount's own caches need no action, because their
//! entries end with the lease.

use crate::Fs;
use kfs_client::Invalidation;
use proto::message::Lease;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

impl Fs {
    pub(crate) fn watch_invalidations(&self) {
        let mut invalidations = self.client().invalidations();
        // A weak reference, so that this task does not keep an unused filesystem alive.
        let inner = Arc::downgrade(&self.inner);
        proto::task::spawn_on(self.volume().context().runtime(), async move {
            loop {
                let received = invalidations.recv().await;
                let Some(fs) = Fs::upgrade(&inner) else { return };
                match received {
                    Ok(Invalidation::Promises(leases)) => {
                        for lease in leases {
                            if let Lease::Content(ino) = lease {
                                fs.inner.kernel.content_invalidated(ino);
                            }
                        }
                    }
                    Ok(Invalidation::All) | Err(RecvError::Lagged(_)) => fs.all_invalidated(),
                    Ok(Invalidation::Accessed { at, inodes }) => fs.volume().meta().set_atimes(at, &inodes),
                    Ok(Invalidation::LastNameGone(_)) => {}
                    Err(RecvError::Closed) => return,
                }
            }
        });
    }

    fn all_invalidated(&self) {
        self.inner.kernel.forget_all_pages_versions();
        let volume = self.volume();
        for file in volume.writer().all_files() {
            volume.locks().find_lost_locks(&file);
            self.inner.kernel.inval_pages(file.ino());
        }
    }
}
