//! Coordinates delegated metadata changes with the unacknowledged writes of the same file.

use super::{File, Writer};
use crate::context::lost;
use crate::error::FsError;
use crate::meta::LastWrite;
use kfs_client::CallError;
use proto::message::{Attr, AttrChange};
use proto::{Ino, Name};
use std::ops::Range;
use std::sync::Arc;

impl Writer {
    /// [`OpenFiles::pending_mtime`](super::OpenFiles::pending_mtime) for the inode that a name last referred to.
    pub fn pending_mtime_by_name(&self, dir: Ino, name: &Name) -> LastWrite {
        LastWrite::new(
            self.meta.cache().last_inode(dir, name).and_then(|ino| Some((ino, self.files.pending_mtime(ino)?))),
        )
    }

    /// Completes a setattr locally if possible. Holds the file's mutex, so no write can come in between.
    pub fn setattr_locally(self: &Arc<Self>, ino: Ino, change: &AttrChange) -> Option<Result<Attr, FsError>> {
        let file = self.files.get(ino);
        // A truncation under a lock is valid only in the lock's session, so it must wait for the server.
        if change.size.is_some() && file.as_ref().is_some_and(|file| file.locks().session().is_some()) {
            return None;
        }
        // Lock order: the file's state, then the metadata cache.
        let state = file.as_ref().map(|file| file.state());
        let written = state.as_ref().and_then(|state| Some(state.pending()?.mtime));
        self.changes.set_locally(ino, change, written, self.refusal_handler(ino))
    }

    /// Extends a file over `range` locally if possible. As for a truncation, the file must have no lock and no
    /// unacknowledged write.
    pub fn extend_locally(self: &Arc<Self>, file: &File, range: Range<u64>) -> Option<Result<(), FsError>> {
        if file.locks().session().is_some() {
            return None;
        }
        let state = file.state();
        state.is_clean().then(|| self.changes.extend_locally(file.ino(), range, self.refusal_handler(file.ino())))?
    }

    /// A callback that reports a refused truncate or copy to the file's open handles.
    pub fn refusal_handler(self: &Arc<Self>, ino: Ino) -> impl FnOnce(&CallError) + Send + use<> {
        let writer = Arc::downgrade(self);
        move |error: &CallError| {
            if let Some(writer) = writer.upgrade()
                && let Some(file) = writer.files.get(ino)
            {
                file.state().failures.add(lost(ino, &error.clone().into()));
                writer.kernel.inval_pages(ino);
            }
        }
    }
}
