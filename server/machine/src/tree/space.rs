//! Checks that a change fits its reservation, the quota and the disk.

use super::{overshoot, replacement};
use crate::command::{ClientRequest, Modifier};
use crate::features::Feature;
use crate::history;
use crate::kv::Kv;
use crate::rows::{ExtentRow, HISTORY_QUOTA_MULTIPLE, Key, Transaction, table};
use proto::Ino;
use proto::message::{HistoryPressure, Op, Refusal, Resource, Upload};
use proto::planted::{Bug, planted};

/// Checks that the reservation, quota and disk allow adding `amount - covered` to `file`, or to a new one. `covered`
/// gives the overwritten part, and is called only if `amount` does not fit.
pub(super) fn check_space(
    txn: &mut Transaction,
    of: Resource,
    amount: u64,
    reserved: bool,
    file: Option<Ino>,
    covered: impl FnOnce(&mut Transaction) -> u64,
) -> Result<(), Refusal> {
    let own = if reserved { txn.ctx.allowance.own[of] } else { 0 };
    let beyond = match of {
        Resource::Bytes => Bug::WriteBeyondQuota,
        Resource::Inodes => Bug::CreateBeyondQuota,
    };
    if amount > own && amount > overshoot::unreserved_limit(txn, of) && !planted(beyond) {
        if txn.ctx.allowance.disk_full {
            return Err(Refusal::NoSpace);
        }
        let limit = own.saturating_add(free_quota(txn, of));
        if amount > limit && amount - covered(txn) > limit && !replacement::fits(txn, of, amount, file) {
            return Err(Refusal::QuotaExceeded);
        }
    }
    Ok(())
}

/// Refuses further metadata on a full disk, unless a program may have been told that the change succeeded.
pub fn check_metadata_space(txn: &mut Transaction, request: &ClientRequest) -> Result<(), Refusal> {
    let is_full = txn.ctx.allowance.disk_full && txn.ctx.has(Feature::FullDiskRefusesMetadata);
    if !is_full || request.local || request.seen.is_some() {
        return Ok(());
    }
    match request.op() {
        // Clients register folders before they can delete anything.
        _ if matches!(request.modifier(), Some(Modifier::Folder(_))) => Ok(()),
        Some(op) if matches!(request.modifier(), None | Some(Modifier::Overdraft)) && op.adds_unreserved_metadata() => {
            Err(Refusal::NoSpace)
        }
        // A truncation is a deletion, and a mount reports `O_TRUNC` as done before the reply.
        Some(Op::Upload(Upload::Setattr { change, .. })) if change.size.is_some() => Ok(()),
        Some(Op::Upload(Upload::Setattr { .. } | Upload::Rename { .. })) if is_exhausted(txn) => Err(Refusal::NoSpace),
        _ if request.is_acquire() && is_exhausted(txn) => Err(Refusal::Conflict),
        _ => Ok(()),
    }
}

/// Whether the full disk has only the space left that deletions need. Changes that just add history are then refused,
/// and nothing is delegated, so that mounts cannot complete them locally.
pub fn is_exhausted(txn: &mut Transaction) -> bool {
    txn.ctx.allowance.disk_full && is_marked_exhausted(txn.rows.kv())
}

pub fn is_marked_exhausted(kv: &mut dyn Kv) -> bool {
    kv.get(&exhausted_key()).is_some()
}

pub fn mark_exhausted(txn: &mut Transaction, is_exhausted: bool) {
    if is_exhausted { txn.rows.put(&exhausted_key(), &true) } else { txn.rows.delete(&exhausted_key()) }
}

fn exhausted_key() -> Vec<u8> {
    Key::new(table::META).bytes(b"exhausted").done()
}

/// Refuses new content while protected history is far over its limit. A restore only references stored content.
pub(super) fn check_history_pressure(
    txn: &mut Transaction,
    extents: &[ExtentRow],
    bytes: u64,
    reserved: bool,
) -> Result<(), Refusal> {
    let is_granted = txn.ctx.allowance.unlimited.bytes || reserved && bytes <= txn.ctx.allowance.own.bytes;
    let is_refused = !is_granted
        && is_blocked_by_history(txn, Resource::Bytes)
        && extents.iter().any(|extent| !txn.is_referenced(&extent.chunk));
    if is_refused { Err(Refusal::QuotaExceeded) } else { Ok(()) }
}

pub fn is_blocked_by_history(txn: &mut Transaction, of: Resource) -> bool {
    of == Resource::Bytes
        && match history::history_pressure(txn) {
            HistoryPressure::Normal => false,
            // A limited share stops first, so that its history cannot block the owner's own writes.
            HistoryPressure::HourlyMarks => txn
                .rows
                .share_space(txn.ctx.namespace, of)
                .is_some_and(|share| history::expiring_bytes(txn) > share.limit.saturating_mul(HISTORY_QUOTA_MULTIPLE)),
            HistoryPressure::WritesRefused => true,
        }
}

/// The part of the quota, and of a share's limit, that is neither used nor blocked by reservations.
pub(super) fn free_quota(txn: &mut Transaction, of: Resource) -> u64 {
    let Some(row) = txn.rows.quota_row(txn.ctx.namespace) else { return u64::MAX };
    let blocked = |quota: u64| txn.ctx.allowance.all[of].saturating_sub(overshoot::max_overshoot(&txn.ctx, of, quota));
    let left = |quota: u64| quota.saturating_sub(row.used(of)).saturating_sub(blocked(quota));
    let in_share = txn.rows.share_space(txn.ctx.namespace, of).map_or(u64::MAX, |share| {
        share.free().saturating_sub(txn.ctx.allowance.in_share[of].saturating_sub(share.max_overshoot()))
    });
    row.quota[of].map_or(u64::MAX, left).min(in_share)
}
