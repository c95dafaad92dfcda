//! Updates access times. That invalidates no lease: holders get the new time in a notification that no reply waits for.
//! Mounts that read the same files therefore do not delay each other.

use crate::rows::{InodeRow, Transaction, inode_key};
use proto::message::{Access, Outcome, Refusal, Upload, covering_lease};

/// Applies reported access times. Skips inodes that were deleted or changed after the read, so that the later change
/// wins.
pub(super) fn accessed(txn: &mut Transaction, inodes: &[Access]) -> Result<Outcome, Refusal> {
    if inodes.len() > Upload::MAX_ACCESSED || inodes.iter().any(|access| access.atime.nanos > 999_999_999) {
        return Err(Refusal::Invalid);
    }
    let mut moved = Vec::new();
    for access in inodes {
        if access.ino.namespace() != txn.ctx.namespace {
            return Err(Refusal::NotPermitted);
        }
        let Some(mut row) = txn.rows.get::<InodeRow>(&inode_key(access.ino)) else { continue };
        let attr = &mut row.attr;
        let time = access.atime.min(txn.ctx.time);
        if time > attr.atime && access.ctime == attr.ctime {
            attr.atime = time;
            moved.push((access.ino, time));
            txn.results.accesses.push((covering_lease(attr), access.ino, time));
            txn.rows.put(&inode_key(access.ino), &row);
        }
    }
    Ok(Outcome::Accessed(moved))
}
