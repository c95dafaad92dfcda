//! Measures a share for a listing, so that its users need no session in it.

use crate::rows::Transaction;
use crate::{history, tree};
use proto::NamespaceId;
use proto::message::{Outcome, PerResource, ShareUsage};

pub fn share_usage(txn: &mut Transaction, share: NamespaceId) -> Option<ShareUsage> {
    txn.ctx.namespace = share;
    let Ok(Outcome::Statfs { bytes_total, bytes_used, inodes_total, inodes_used }) = tree::statfs(txn) else {
        return None;
    };
    let total = PerResource { bytes: bytes_total, inodes: inodes_total };
    let used = PerResource { bytes: bytes_used, inodes: inodes_used };
    Some(ShareUsage {
        used_bytes: txn.rows.usage_below_root(share).bytes,
        total,
        free: PerResource::of(|of| total[of].saturating_sub(used[of])),
        history_bytes: history::expiring_bytes(txn),
        pinned_bytes: txn.timeline().pinned_bytes,
        retention_ms: history::retention_ms(txn),
        inherits_retention: txn.timeline().retention_ms.is_none(),
    })
}
