//! When inodes were last read. That breaks no promise: who was promised the attributes is told the new time in
//! passing, and nobody waits for it. So mounts that read the same files do not disturb each other.

use crate::rows::{InodeRow, Transaction, covering_lease, inode_key};
use proto::message::{Access, Outcome, Refusal, Upload};

/// Inodes that have gone, or have changed since they were read, are passed over: what was said later counts.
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
