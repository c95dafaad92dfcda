//! Checks that a change fits its reservation, the quota and the disk.

use crate::command::ClientRequest;
use crate::features::Feature;
use crate::history;
use crate::rows::{ExtentRow, RequestContext, Transaction};
use proto::message::{HistoryPressure, Op, Refusal, Resource};
use proto::planted::{Bug, planted};

/// Checks that the reservation, quota and disk allow adding `amount - covered`. `covered` gives the overwritten part,
/// and is called only if `amount` does not fit.
pub(super) fn check_space(
    txn: &mut Transaction,
    of: Resource,
    amount: u64,
    reserved: bool,
    covered: impl FnOnce(&mut Transaction) -> u64,
) -> Result<(), Refusal> {
    let own = if reserved { txn.ctx.allowance.own[of] } else { 0 };
    let beyond = match of {
        Resource::Bytes => Bug::WriteBeyondQuota,
        Resource::Inodes => Bug::CreateBeyondQuota,
    };
    if amount > own && !txn.ctx.allowance.unlimited[of] && !planted(beyond) {
        if txn.ctx.allowance.disk_full {
            return Err(Refusal::NoSpace);
        }
        let limit = own.saturating_add(free_quota(txn, of));
        if amount > limit && amount - covered(txn) > limit {
            return Err(Refusal::QuotaExceeded);
        }
    }
    Ok(())
}

/// Refuses further metadata on a full disk, unless a program may have been told that the change succeeded.
pub fn check_metadata_space(ctx: &RequestContext, request: &ClientRequest) -> Result<(), Refusal> {
    let is_new = !request.local && request.seen.is_none() && request.modifier().is_none();
    let is_full = ctx.allowance.disk_full && ctx.has(Feature::FullDiskRefusesMetadata);
    if is_full && is_new && request.op().is_some_and(Op::adds_unreserved_metadata) {
        Err(Refusal::NoSpace)
    } else {
        Ok(())
    }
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
    of == Resource::Bytes && history::history_pressure(txn) == HistoryPressure::WritesRefused
}

/// The part of the quota that is neither used nor reserved.
pub(super) fn free_quota(txn: &mut Transaction, of: Resource) -> u64 {
    let Some(row) = txn.rows.quota_row(txn.ctx.namespace) else { return u64::MAX };
    let left = |quota: u64| quota.saturating_sub(row.used(of)).saturating_sub(txn.ctx.allowance.all[of]);
    row.quota[of].map_or(u64::MAX, left)
}
