//! The limit and the protection that an administrator sets for a user's history, from machine version 3.
//!
//! One policy covers the user's home and the shares that the user owns.

use super::{State, VERSION_2_SHARE, marks};
use crate::features::Feature;
use crate::limits::limits;
use crate::rows::{HistoryLimit, NamespaceRow, PolicyChange, QUOTAS, Turn, namespace_key};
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

/// The change that gives another partition the same policy.
pub fn policy_settings(turn: &mut Turn) -> PolicyChange {
    let Policy { limit, protect_ms, .. } = owner_policy(turn);
    PolicyChange { limit: Some(limit), protect_ms: Some(protect_ms) }
}

/// Refuses a new owner under whose policy versions would expire, or lose their protection.
pub fn check_history_transfer(
    turn: &mut Turn,
    share: NamespaceId,
    home: NamespaceId,
    policy: PolicyChange,
    quota_bytes: Option<u64>,
) -> Result<(), AccountRefusal> {
    turn.ctx.namespace = share;
    if owner_policy(turn).protect_ms > policy.protect_ms.unwrap_or(0) {
        return Err(AccountRefusal::HistoryProtected);
    }
    let added = expiring_bytes(turn);
    turn.ctx.namespace = home;
    let limit = policy.limit.unwrap_or_default().bytes(quota_bytes, 0).unwrap_or(u64::MAX);
    if added > limit.saturating_sub(user_history_bytes(turn)) { Err(AccountRefusal::HistoryTooLarge) } else { Ok(()) }
}

/// Returns whether the policy of the current namespace, a home, has changed.
pub fn store_policy(turn: &mut Turn, change: PolicyChange) -> bool {
    let old = owner_policy(turn);
    let (limit, protect_ms) = (change.limit.unwrap_or(old.limit), change.protect_ms.unwrap_or(old.protect_ms));
    let is_changed = (limit, protect_ms) != (old.limit, old.protect_ms);
    if is_changed {
        turn.rows
            .put(&State::Policy.key(turn.ctx.namespace), &Policy { limit, protect_ms, changed: turn.ctx.at, ..old });
    }
    is_changed
}

pub fn owner_policy(turn: &mut Turn) -> Policy {
    let home = turn.rows.quota_namespace(turn.ctx.namespace);
    turn.rows.get(&State::Policy.key(home)).unwrap_or_default()
}

/// The limit for history that can expire, and again for what snapshots keep.
pub fn history_limit(turn: &mut Turn) -> Option<u64> {
    let quota = turn.rows.quota(turn.ctx.namespace).bytes;
    if !turn.ctx.has(Feature::HistoryPolicy) {
        return quota.map(|quota| quota / VERSION_2_SHARE);
    }
    let policy = owner_policy(turn);
    let floor = policy.floor.filter(|floor| turn.ctx.now < floor.until).map_or(0, |floor| floor.bytes);
    policy.limit.bytes(quota, floor)
}

pub fn retention_ms(turn: &mut Turn) -> u64 {
    turn.timeline().retention_ms.unwrap_or(limits().history_ms).max(owner_policy(turn).protect_ms)
}

/// No mark from this position on may expire.
pub fn protected_from(turn: &mut Turn) -> Option<Position> {
    let protect_ms = i64::try_from(owner_policy(turn).protect_ms).unwrap_or(i64::MAX);
    if protect_ms == 0 {
        return None;
    }
    let start = Time::from_millis(marks::clock_ms(turn).saturating_sub(protect_ms).max(0));
    if marks::last_change(turn) <= start {
        return None;
    }
    let horizon = turn.timeline().horizon;
    Some(marks::split_marks(turn, |mark| mark.time <= start).0.map_or(horizon, |mark| mark.at))
}

/// Whether deleting the namespace would delete protected history.
pub fn has_protected_history(turn: &mut Turn) -> bool {
    protected_from(turn).is_some() && expiring_bytes(turn) > 0
}

/// Runs before a home's quota changes to `bytes`. The floor also covers the files that the user must now delete.
pub fn keep_history_limit(turn: &mut Turn, bytes: Option<u64>) {
    let (home, old) = (turn.ctx.namespace, turn.rows.quota(turn.ctx.namespace).bytes.unwrap_or(u64::MAX));
    let Some(new) = bytes.filter(|new| turn.ctx.has(Feature::HistoryPolicy) && !home.is_share() && *new < old) else {
        return;
    };
    let stored = user_history_bytes(turn) + turn.rows.quota_row(home).map_or(0, |row| row.bytes_used);
    let bytes = stored.saturating_add(new.saturating_mul(QUOTAS)).min(history_limit(turn).unwrap_or(u64::MAX));
    let retention_ms = for_each_owned(turn, retention_ms).into_iter().max().unwrap_or(0);
    let floor = Some(Floor { bytes, until: turn.ctx.now.plus_ms(retention_ms) });
    let policy = owner_policy(turn);
    turn.rows.put(&State::Policy.key(home), &Policy { floor, ..policy });
}

/// The size of the namespace's history, without what only snapshots keep.
pub fn expiring_bytes(turn: &mut Turn) -> u64 {
    let all = turn.rows.get::<NamespaceRow>(&namespace_key(turn.ctx.namespace)).map_or(0, |row| row.history_bytes);
    all.saturating_sub(turn.timeline().pinned_bytes)
}

pub fn user_history_bytes(turn: &mut Turn) -> u64 {
    for_each_owned(turn, expiring_bytes).into_iter().sum()
}

/// Runs `read` in each namespace of the current one's owner.
pub fn for_each_owned<T>(turn: &mut Turn, mut read: impl FnMut(&mut Turn) -> T) -> Vec<T> {
    let (own, mut results) = (turn.ctx.namespace, Vec::new());
    for namespace in turn.rows.quota_group(own) {
        turn.ctx.namespace = namespace;
        results.push(read(turn));
    }
    turn.ctx.namespace = own;
    results
}
