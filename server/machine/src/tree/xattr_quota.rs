//! Counts extended attributes against the quota (machine version 5).
//!
//! Attributes from before the upgrade are charged in bounded steps, in inode order. Until that ends, a cursor separates
//! the inodes that count from those that do not yet.

use super::{overshoot, settle_usage, space};
use crate::features::Feature;
use crate::rows::{InodeRow, Key, Transaction, inode_key, prefix_end, table, xattr_key};
use proto::Ino;
use proto::message::{Refusal, Resource};

/// Inodes that one record charges.
const STEP: usize = 1024;
/// The bytes that a user may add beyond the quota with calls that have already succeeded in a mount. Older mounts
/// reserve nothing for attributes, so refusing at the quota would lose them.
const MAX_OVERDRAFT_BYTES: u64 = 8 << 20;

/// Starts charging the existing attributes. Runs once, at the upgrade to version 5.
pub fn begin_charging_xattrs(txn: &mut Transaction) {
    txn.rows.put(&xattr_cursor_key(), &Ino(0));
    charge_older_xattrs(txn);
}

pub fn charge_older_xattrs(txn: &mut Transaction) {
    let Some(cursor) = txn.rows.get::<Ino>(&xattr_cursor_key()) else { return };
    let (namespace, mut next) = (txn.ctx.namespace, first_with_xattrs(txn, &xattr_key(cursor, b"")));
    for _ in 0..STEP {
        let Some(ino) = next else { break };
        let row: InodeRow = txn.rows.get(&inode_key(ino)).expect("an attribute belongs to an inode");
        txn.ctx.namespace = ino.namespace();
        txn.ledger.add_used_bytes(row.xattr_bytes as i64);
        settle_usage(txn);
        next = first_with_xattrs(txn, &prefix_end(&xattr_key(ino, b"")));
    }
    txn.ctx.namespace = namespace;
    match next {
        Some(ino) => txn.rows.put(&xattr_cursor_key(), &ino),
        None => txn.rows.delete(&xattr_cursor_key()),
    }
}

/// The row with the first inode that is not charged yet.
pub fn xattr_cursor_key() -> Vec<u8> {
    Key::new(table::META).bytes(b"uncharged xattrs").done()
}

/// Checks that the quota allows `bytes` more of attributes. It records any overdraft, so the change must not fail
/// afterwards.
pub(super) fn admit(txn: &mut Transaction, bytes: u64) -> Result<(), Refusal> {
    if bytes == 0 || !txn.ctx.has(Feature::XattrQuota) || bytes <= overshoot::unreserved_limit(txn, Resource::Bytes) {
        return Ok(());
    }
    if !txn.ctx.may_have_completed && !txn.ctx.may_overdraw {
        return if bytes <= space::free_quota(txn, Resource::Bytes) { Ok(()) } else { Err(Refusal::QuotaExceeded) };
    }
    // The request does not say whether it has a reservation, so reservations are neither counted nor spent.
    let home = txn.rows.quota_namespace(txn.ctx.namespace);
    let free = txn.rows.quota_row(home).and_then(|row| Some(row.quota.bytes?.saturating_sub(row.bytes_used)));
    let in_share = txn.rows.share_space(txn.ctx.namespace, Resource::Bytes).map(|share| share.free());
    let key = Key::new(table::META).bytes(b"overdraft").u32(home.0).done();
    let overdraft = txn.rows.get::<u64>(&key).unwrap_or(0);
    if free.into_iter().chain(in_share).any(|free| bytes > free) {
        if overdraft + bytes > MAX_OVERDRAFT_BYTES {
            return Err(Refusal::QuotaExceeded);
        }
        txn.rows.put(&key, &(overdraft + bytes));
    } else if overdraft > 0 {
        txn.rows.delete(&key);
    }
    Ok(())
}

/// Updates the usage when the extended attributes of `old` change to a total of `bytes`.
pub(super) fn charge(txn: &mut Transaction, old: &InodeRow, bytes: u64) {
    if bytes != old.xattr_bytes
        && txn.ctx.has(Feature::XattrQuota)
        && txn.rows.get::<Ino>(&xattr_cursor_key()).is_none_or(|cursor| old.attr.ino < cursor)
    {
        txn.ledger.add_used_bytes(bytes as i64 - old.xattr_bytes as i64);
    }
}

fn first_with_xattrs(txn: &mut Transaction, from: &[u8]) -> Option<Ino> {
    let mut found = None;
    txn.rows.scan(from, &prefix_end(&[table::XATTR]), &mut |key, _| {
        found = key[1..].first_chunk().map(|ino| Ino(u64::from_be_bytes(*ino)));
        false
    });
    found
}
