//! The limit and the protection that an administrator sets for a user's history, from machine version 3.
//!
//! One policy covers the user's home and the shares that the user owns.

use super::{State, VERSION_2_SHARE};
use crate::limits::limits;
use crate::machine::Machine;
use crate::machine::features::Feature;
use crate::machine::notice::Notice;
use crate::machine::rows::{HistoryLimit, NamespaceRow, PolicyChange, QUOTAS, Turn, namespace_key};
use proto::message::{AccountRefusal, HistoryUsage, UserName};
use proto::{LogTime, NamespaceId, Position, Time};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub limit: HistoryLimit,
    pub protect_ms: u64,
    changed: Position,
    floor: Option<Floor>,
}

/// Keeps the default limit up after a quota was lowered, until the history of that time has expired.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Floor {
    bytes: u64,
    until: LogTime,
}

impl Turn<'_> {
    /// The change that gives another partition the same policy.
    pub fn policy_settings(&mut self) -> PolicyChange {
        let Policy { limit, protect_ms, .. } = self.policy();
        PolicyChange { limit: Some(limit), protect_ms: Some(protect_ms) }
    }

    /// Refuses a new owner under whose policy versions would expire, or lose their protection.
    pub fn check_history_transfer(
        &mut self,
        share: NamespaceId,
        home: NamespaceId,
        policy: PolicyChange,
        quota_bytes: Option<u64>,
    ) -> Result<(), AccountRefusal> {
        self.ctx.namespace = share;
        if self.policy().protect_ms > policy.protect_ms.unwrap_or(0) {
            return Err(AccountRefusal::HistoryProtected);
        }
        let added = self.expiring_bytes();
        self.ctx.namespace = home;
        let limit = policy.limit.unwrap_or_default().bytes(quota_bytes, 0).unwrap_or(u64::MAX);
        if added > limit.saturating_sub(self.user_history_bytes()) {
            Err(AccountRefusal::HistoryTooLarge)
        } else {
            Ok(())
        }
    }

    /// Returns whether the policy of the current namespace, a home, has changed.
    fn store_policy(&mut self, change: PolicyChange) -> bool {
        let old = self.policy();
        let (limit, protect_ms) = (change.limit.unwrap_or(old.limit), change.protect_ms.unwrap_or(old.protect_ms));
        let is_changed = (limit, protect_ms) != (old.limit, old.protect_ms);
        if is_changed {
            self.rows.put(
                &State::Policy.key(self.ctx.namespace),
                &Policy { limit, protect_ms, changed: self.ctx.at, ..old },
            );
        }
        is_changed
    }

    pub(super) fn policy(&mut self) -> Policy {
        let home = self.rows.quota_namespace(self.ctx.namespace);
        self.rows.get(&State::Policy.key(home)).unwrap_or_default()
    }

    /// The limit for history that can expire, and again for what snapshots keep.
    pub(super) fn history_limit(&mut self) -> Option<u64> {
        let quota = self.rows.quota(self.ctx.namespace).bytes;
        if !self.ctx.has(Feature::HistoryPolicy) {
            return quota.map(|quota| quota / VERSION_2_SHARE);
        }
        let policy = self.policy();
        let floor = policy.floor.filter(|floor| self.ctx.now < floor.until).map_or(0, |floor| floor.bytes);
        policy.limit.bytes(quota, floor)
    }

    pub(super) fn retention_ms(&mut self) -> u64 {
        self.timeline().retention_ms.unwrap_or(limits().history_ms).max(self.policy().protect_ms)
    }

    /// No mark from this position on may expire.
    pub(super) fn protected_from(&mut self) -> Option<Position> {
        let protect_ms = i64::try_from(self.policy().protect_ms).unwrap_or(i64::MAX);
        if protect_ms == 0 {
            return None;
        }
        let start = Time::from_millis(self.clock_ms().saturating_sub(protect_ms).max(0));
        if self.last_change() <= start {
            return None;
        }
        let horizon = self.timeline().horizon;
        Some(self.split_marks(|mark| mark.time <= start).0.map_or(horizon, |mark| mark.at))
    }

    /// Whether deleting the namespace would delete protected history.
    pub fn has_protected_history(&mut self) -> bool {
        self.protected_from().is_some() && self.expiring_bytes() > 0
    }

    /// Runs before a home's quota changes to `bytes`. The floor also covers the files that the user must now delete.
    pub fn keep_history_limit(&mut self, bytes: Option<u64>) {
        let (home, old) = (self.ctx.namespace, self.rows.quota(self.ctx.namespace).bytes.unwrap_or(u64::MAX));
        let Some(new) = bytes.filter(|new| self.ctx.has(Feature::HistoryPolicy) && !home.is_share() && *new < old)
        else {
            return;
        };
        let stored = self.user_history_bytes() + self.rows.quota_row(home).map_or(0, |row| row.bytes_used);
        let bytes = stored.saturating_add(new.saturating_mul(QUOTAS)).min(self.history_limit().unwrap_or(u64::MAX));
        let retention_ms = self.for_each_owned(Turn::retention_ms).into_iter().max().unwrap_or(0);
        let floor = Some(Floor { bytes, until: self.ctx.now.plus_ms(retention_ms) });
        let policy = self.policy();
        self.rows.put(&State::Policy.key(home), &Policy { floor, ..policy });
    }

    /// The size of the namespace's history, without what only snapshots keep.
    pub(super) fn expiring_bytes(&mut self) -> u64 {
        let all = self.rows.get::<NamespaceRow>(&namespace_key(self.ctx.namespace)).map_or(0, |row| row.history_bytes);
        all.saturating_sub(self.timeline().pinned_bytes)
    }

    pub(super) fn user_history_bytes(&mut self) -> u64 {
        self.for_each_owned(Turn::expiring_bytes).into_iter().sum()
    }

    /// Runs `read` in each namespace of the current one's owner.
    pub(super) fn for_each_owned<T>(&mut self, mut read: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let (own, mut results) = (self.ctx.namespace, Vec::new());
        for namespace in self.rows.quota_group(own) {
            self.ctx.namespace = namespace;
            results.push(read(self));
        }
        self.ctx.namespace = own;
        results
    }
}

impl Machine {
    /// Returns the resulting usage, and the position of the policy's last change.
    pub(in crate::machine) fn change_policy(
        &mut self,
        turn: &mut Turn,
        user: &UserName,
        home: NamespaceId,
        change: PolicyChange,
    ) -> (HistoryUsage, Position) {
        turn.ensure_root(home, turn.ctx.time);
        if turn.store_policy(change) {
            let limit = turn.history_limit().map_or("none".to_owned(), |bytes| format!("{bytes} bytes"));
            let protect_s = turn.policy().protect_ms / 1000;
            turn.results.notices.push(Notice::Audit(format!(
                "an administrator set the history limit of {user} to {limit} and its protection to {protect_s} s"
            )));
            self.clean_up(turn);
        }
        (self.history_usage(turn).unwrap_or_default(), turn.policy().changed)
    }

    /// Applies a policy that was decided and audited elsewhere.
    pub(in crate::machine) fn enforce_policy(&mut self, turn: &mut Turn, home: NamespaceId, change: PolicyChange) {
        turn.ctx.namespace = home;
        turn.store_policy(change);
        self.clean_up(turn);
    }
}
