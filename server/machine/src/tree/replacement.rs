//! Lets a file replace another at a full quota (machine version 9).
//!
//! Both versions exist during an upload, and a reader can keep the old one afterwards. So the usage may exceed the quota
//! for a while, by at most the quota itself and the overshoot that mounts have.

use super::overshoot;
use crate::rows::Transaction;
use proto::Ino;
use proto::message::{FileKind, Resource};

/// Whether the request may add `amount` to its file, because that replaces another. `file` is `None` if it is new.
pub(super) fn fits(txn: &mut Transaction, of: Resource, amount: u64, file: Option<Ino>) -> bool {
    let Some(freed) = freed(txn, of, file) else { return false };
    let written = file.and_then(|ino| txn.inode(ino).ok()).map_or(0, |row| row.attr.allocated);
    let grows = written.saturating_add(amount) > freed;
    let row = txn.rows.quota_row(txn.ctx.namespace);
    let quota = row.and_then(|row| Some((row.quota[of]?, row.used(of))));
    let share = txn.rows.share_space(txn.ctx.namespace, of).map(|share| (share.limit, share.used));
    quota.into_iter().chain(share).all(|(limit, used)| {
        let ceiling = overshoot::max_overshoot(&txn.ctx, of, limit).min(limit);
        // The usage may include other replacements, which is no reason to refuse one that does not grow.
        let excess = if grows { freed.min(ceiling) } else { ceiling };
        used.saturating_add(amount) <= limit.saturating_add(excess)
    })
}

/// The quota that the replacement frees. A file with another hard link frees none.
fn freed(txn: &mut Transaction, of: Resource, file: Option<Ino>) -> Option<u64> {
    let (dir, name) = txn.ctx.replaces.clone()?;
    txn.dir(dir).ok()?;
    let dirent = txn.rows.dirent(dir, &name)?;
    let old = txn.rows.inode_of(&dirent);
    if old.attr.kind != FileKind::File || old.attr.nlink != 1 || Some(old.attr.ino) == file {
        return None;
    }
    Some(match of {
        Resource::Bytes => old.attr.allocated + old.xattr_bytes,
        Resource::Inodes => 1,
    })
}
