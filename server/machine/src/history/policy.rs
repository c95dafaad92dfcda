//! The limit and the protection that an administrator sets for a user's history, from machine version 3.
//!
//! One policy covers the user's home and the shares that the user owns.

use super::broker_clock::{Cutoff, before_recent_leap_ms};
use super::{State, VERSION_2_QUOTA_DIVISOR, inherited, marks};
use crate::features::Feature;
use crate::limits::limits;
use crate::rows::{HISTORY_QUOTA_MULTIPLE, HistoryLimit, NamespaceRow, PolicyChange, Transaction, namespace_key};
use proto::message::AccountRefusal;
use proto::{LogTime, NamespaceId, Position, Time};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub limit: HistoryLimit,
    pub protect_ms: u64,
    pub changed: Position,
    floor: Option<Floor>,
}

/// Keeps the default limit up after a quota was lowered, until the history of that time has expired.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Floor {
    bytes: u64,
    until: LogTime,
}

/// The owner's history policy, as a change that copies it to another partition.
pub fn policy_settings(txn: &mut Transaction) -> PolicyChange {
    let Policy { limit, protect_ms, .. } = owner_policy(txn);
    PolicyChange { limit: Some(limit), protect_ms: Some(protect_ms) }
}

/// Refuses a new owner under whose policy versions would expire, or lose their protection.
pub fn check_history_transfer(
    txn: &mut Transaction,
    share: NamespaceId,
    home: NamespaceId,
    policy: PolicyChange,
    quota_bytes: Option<u64>,
) -> Result<(), AccountRefusal> {
    txn.ctx.namespace = share;
    if owner_policy(txn).protect_ms > policy.protect_ms.unwrap_or(0) {
        return Err(AccountRefusal::HistoryProtected);
    }
    let added = expiring_bytes(txn);
    txn.ctx.namespace = home;
    let limit = policy.limit.unwrap_or_default().bytes(quota_bytes, 0).unwrap_or(u64::MAX);
    if added > limit.saturating_sub(user_history_bytes(txn)) { Err(AccountRefusal::HistoryTooLarge) } else { Ok(()) }
}

/// Changes the history policy of the current namespace, which must be a home. Returns whether it now differs.
pub fn store_policy(txn: &mut Transaction, change: PolicyChange) -> bool {
    let old = owner_policy(txn);
    let (limit, protect_ms) = (change.limit.unwrap_or(old.limit), change.protect_ms.unwrap_or(old.protect_ms));
    let is_changed = (limit, protect_ms) != (old.limit, old.protect_ms);
    if is_changed {
        txn.rows.put(&State::Policy.key(txn.ctx.namespace), &Policy { limit, protect_ms, changed: txn.ctx.at, ..old });
    }
    is_changed
}

pub fn owner_policy(txn: &mut Transaction) -> Policy {
    let home = txn.rows.quota_namespace(txn.ctx.namespace);
    txn.rows.get(&State::Policy.key(home)).unwrap_or_default()
}

/// The owner's history limit in bytes. It applies separately to expiring history and to history that snapshots keep.
pub fn history_limit(txn: &mut Transaction) -> Option<u64> {
    let quota = txn.rows.quota(txn.ctx.namespace).bytes;
    if !txn.ctx.has(Feature::HistoryPolicy) {
        return quota.map(|quota| quota / VERSION_2_QUOTA_DIVISOR);
    }
    let policy = owner_policy(txn);
    let floor = policy.floor.filter(|floor| txn.ctx.now < floor.until).map_or(0, |floor| floor.bytes);
    policy.limit.bytes(quota, floor)
}

pub fn retention_ms(txn: &mut Transaction) -> u64 {
    let mut retention_ms = txn.timeline().retention_ms;
    if retention_ms.is_none() && txn.ctx.namespace.is_share() {
        retention_ms = inherited::retention_ms(txn);
    }
    retention_ms.unwrap_or(limits().history_ms).max(owner_policy(txn).protect_ms)
}

/// The position from which marks are protected against expiry, if any are.
pub fn protected_from(txn: &mut Transaction) -> Option<Position> {
    let now_ms = marks::clock_ms(txn);
    protected_at(txn, now_ms, 0)
}

/// Like [`protected_from`], but for at least `min_ms`, and a clock that has just leapt ahead ends no protection.
pub fn protected_from_thinning(txn: &mut Transaction, min_ms: u64) -> Option<Position> {
    let now_ms = marks::clock_ms(txn).min(before_recent_leap_ms(txn).unwrap_or(i64::MAX));
    protected_at(txn, now_ms, min_ms)
}

fn protected_at(txn: &mut Transaction, now_ms: i64, min_ms: u64) -> Option<Position> {
    let protect_ms = i64::try_from(owner_policy(txn).protect_ms.max(min_ms)).unwrap_or(i64::MAX);
    if protect_ms == 0 {
        return None;
    }
    let start = Cutoff::at(txn, Time::from_millis(now_ms.saturating_sub(protect_ms).max(0)));
    if start.includes(txn.ctx.at, marks::last_change(txn)) {
        return None;
    }
    let horizon = txn.timeline().horizon;
    Some(marks::split_marks(txn, |mark| start.includes(mark.at, mark.time)).0.map_or(horizon, |mark| mark.at))
}

/// Whether deleting the namespace would delete protected history.
pub fn has_protected_history(txn: &mut Transaction) -> bool {
    protected_from(txn).is_some() && expiring_bytes(txn) > 0
}

/// Sets a floor for the history limit before a home's quota is lowered to `bytes`. The floor also covers the files that
/// the user must now delete.
pub fn keep_history_limit(txn: &mut Transaction, bytes: Option<u64>) {
    let (home, old) = (txn.ctx.namespace, txn.rows.quota(txn.ctx.namespace).bytes.unwrap_or(u64::MAX));
    let Some(new) = bytes.filter(|new| txn.ctx.has(Feature::HistoryPolicy) && !home.is_share() && *new < old) else {
        return;
    };
    let stored = user_history_bytes(txn) + txn.rows.quota_row(home).map_or(0, |row| row.bytes_used);
    let bytes =
        stored.saturating_add(new.saturating_mul(HISTORY_QUOTA_MULTIPLE)).min(history_limit(txn).unwrap_or(u64::MAX));
    let retention_ms = for_each_owned(txn, retention_ms).into_iter().max().unwrap_or(0);
    let floor = Some(Floor { bytes, until: txn.ctx.now.plus_ms(retention_ms) });
    let policy = owner_policy(txn);
    txn.rows.put(&State::Policy.key(home), &Policy { floor, ..policy });
}

/// The size of the namespace's history, without what only snapshots keep.
pub fn expiring_bytes(txn: &mut Transaction) -> u64 {
    let all = txn.rows.get::<NamespaceRow>(&namespace_key(txn.ctx.namespace)).map_or(0, |row| row.history_bytes);
    all.saturating_sub(txn.timeline().pinned_bytes)
}

pub fn user_history_bytes(txn: &mut Transaction) -> u64 {
    for_each_owned(txn, expiring_bytes).into_iter().sum()
}

/// Runs `read` in each namespace that has the same owner as the current namespace.
pub fn for_each_owned<T>(txn: &mut Transaction, mut read: impl FnMut(&mut Transaction) -> T) -> Vec<T> {
    let (own, mut results) = (txn.ctx.namespace, Vec::new());
    for namespace in txn.rows.quota_group(own) {
        txn.ctx.namespace = namespace;
        results.push(read(txn));
    }
    txn.ctx.namespace = own;
    results
}
