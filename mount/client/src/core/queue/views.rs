//! Decides which queued requests a metadata read ([`View`]) must not overtake.

use proto::Ino;
use proto::message::{Op, SessionOp, Upload, View};
use std::slice;

/// The inodes that a view reads. A directory's children are omitted, because the caches apply their queued changes over
/// the reply. `None` for `Statfs`, which depends on every change and so overtakes none.
pub(super) fn inodes_read(view: &View) -> Option<&[Ino]> {
    match view {
        View::Lookup { dir, .. }
        | View::Lookups { dir, .. }
        | View::Readdir { dir, .. }
        | View::Scan { dir, .. }
        | View::Fingerprints { dir, .. } => Some(slice::from_ref(dir)),
        View::Walk { dirs, .. } => Some(dirs),
        View::Getattr { ino }
        | View::Readlink { ino }
        | View::Xattrs { ino }
        | View::Extents { ino, .. }
        | View::Layout { ino, .. } => Some(slice::from_ref(ino)),
        View::Statfs => None,
    }
}

/// Whether a request makes this inode, may free it, or changes it, its content or its entries.
pub(super) fn concerns(op: &Op, ino: Ino) -> bool {
    match op {
        // A copy leaves its source as it is.
        Op::Upload(Upload::Clone { to, .. }) => *to == ino,
        Op::Session(SessionOp::Release { inos }) => inos.contains(&ino),
        _ => op.named().any(|named| named == ino),
    }
}
