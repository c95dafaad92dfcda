//! Bounds how far a user can exceed the quota (machine version 7).
//!
//! A disconnected mount spends its reservation unseen, while other clients may fill the quota. The server accepts both,
//! so it limits the reservations that it grants.

use crate::features::Feature;
use crate::rows::{Key, RequestContext, Transaction, table};
use proto::NamespaceId;
use proto::message::{PerResource, Resource};

/// The overshoot is at most the quota divided by this, or [`MIN_OVERSHOOT`] if that is more.
const OVERSHOOT_DIVISOR: u64 = 4;
const MIN_OVERSHOOT: PerResource<u64> = PerResource { bytes: 1 << 30, inodes: 65_536 };

/// How far usage and reservations together may exceed `quota`.
pub fn max_overshoot(ctx: &RequestContext, of: Resource, quota: u64) -> u64 {
    if ctx.has(Feature::Overshoot) { (quota / OVERSHOOT_DIVISOR).max(MIN_OVERSHOOT[of]) } else { 0 }
}

/// How much the session may add without a reservation, because it may not know of the quota yet.
pub fn unreserved_limit(txn: &mut Transaction, of: Resource) -> u64 {
    if !txn.ctx.allowance.unlimited[of] {
        return 0;
    }
    let limit = txn.rows.share_limit(txn.ctx.namespace).filter(|_| of == Resource::Bytes);
    let in_share = limit.map_or(u64::MAX, |limit| {
        let ceiling = limit.bytes.max(limit.earlier_bytes).saturating_add(max_overshoot(&txn.ctx, of, limit.bytes));
        ceiling.saturating_sub(txn.rows.usage_below_root(txn.ctx.namespace).bytes)
    });
    let home = txn.rows.quota_namespace(txn.ctx.namespace);
    let row = txn.ctx.has(Feature::Overshoot).then(|| txn.rows.quota_row(home)).flatten();
    let Some((used, Some(quota))) = row.map(|row| (row.used(of), row.quota[of])) else { return in_share };
    let earlier_usage = txn.rows.get::<PerResource<u64>>(&earlier_usage_key(home)).unwrap_or_default();
    let ceiling = quota.max(earlier_usage[of]).saturating_add(max_overshoot(&txn.ctx, of, quota));
    ceiling.saturating_sub(used).saturating_sub(txn.ctx.allowance.all[of]).min(in_share)
}

/// Records a usage that is above the new quota. The overshoot counts from there, so that changes which mounts have
/// already completed still fit.
pub fn note_quota_change(txn: &mut Transaction, home: NamespaceId) {
    let Some(row) = txn.rows.quota_row(home) else { return };
    if Resource::ALL.into_iter().any(|of| row.quota[of].is_some_and(|quota| row.used(of) > quota)) {
        txn.rows.put(&earlier_usage_key(home), &PerResource::of(|of| row.used(of)));
    } else {
        txn.rows.delete(&earlier_usage_key(home));
    }
}

fn earlier_usage_key(home: NamespaceId) -> Vec<u8> {
    Key::new(table::META).bytes(b"usage above quota").u32(home.0).done()
}
