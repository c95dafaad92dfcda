//! The limit and the protection that an administrator sets for a user's history, from machine version 3.
//!
//! One policy covers the user's home and the shares that the user owns.

use super::{State, VERSION_2_SHARE};
use crate::limits::limits;
use crate::machine::Machine;
use crate::machine::accounts::Notice;
use crate::machine::features::Feature;
use crate::machine::rows::{NamespaceRow, Turn, namespace_key};
use proto::message::{AccountRefusal, HistoryUsage, UserName};
use proto::{LogTime, NamespaceId, Position, Time};
use serde::{Deserialize, Serialize};

/// The default limit, in quotas: one for undoing the loss of everything, and one for daily work.
pub const QUOTAS: u64 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HistoryLimit {
    #[default]
    Default,
    Unlimited,
    Bytes(u64),
}

impl HistoryLimit {
    fn bytes(self, quota: Option<u64>, floor: u64) -> Option<u64> {
        match self {
            HistoryLimit::Default => quota.map(|quota| quota.saturating_mul(QUOTAS).max(floor)),
            HistoryLimit::Unlimited => None,
            HistoryLimit::Bytes(bytes) => Some(bytes),
        }
    }
}

/// An administrator's request. Absent fields keep their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PolicyChange {
    pub limit: Option<HistoryLimit>,
    pub protect_ms: Option<u64>,
}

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

impl Machine {
    /// Returns the resulting usage, and the position of the policy's last change.
    pub(in crate::machine) fn change_policy(
        &mut self,
        turn: &mut Turn,
        user: &UserName,
        home: NamespaceId,
        change: PolicyChange,
    ) -> (HistoryUsage, Position) {
        turn.ensure_root(home, turn.time);
        if turn.store_policy(change) {
            let limit = turn.history_limit().map_or("none".to_owned(), |bytes| format!("{bytes} bytes"));
            self.notices.push(Notice::Audit(format!(
                "an administrator set the history limit of {user} to {limit} and its protection to {} s",
                turn.policy().protect_ms / 1000
            )));
            self.clean_up(turn);
        }
        (self.history_usage(turn).unwrap_or_default(), turn.policy().changed)
    }

    /// Applies a policy that was decided and audited elsewhere.
    pub(in crate::machine) fn enforce_policy(&mut self, turn: &mut Turn, home: NamespaceId, change: PolicyChange) {
        turn.namespace = home;
        turn.store_policy(change);
        self.clean_up(turn);
    }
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
        self.namespace = share;
        if self.policy().protect_ms > policy.protect_ms.unwrap_or(0) {
            return Err(AccountRefusal::HistoryProtected);
        }
        let added = self.expiring_bytes();
        self.namespace = home;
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
            self.put(&State::Policy.key(self.namespace), &Policy { limit, protect_ms, changed: self.at, ..old });
        }
        is_changed
    }

    pub(super) fn policy(&mut self) -> Policy {
        let home = self.quota_namespace(self.namespace);
        self.get(&State::Policy.key(home)).unwrap_or_default()
    }

    /// The limit for history that can expire, and again for what snapshots keep.
    pub(super) fn history_limit(&mut self) -> Option<u64> {
        let quota = self.quota(self.namespace).bytes;
        if !self.has(Feature::HistoryPolicy) {
            return quota.map(|quota| quota / VERSION_2_SHARE);
        }
        let policy = self.policy();
        let floor = policy.floor.filter(|floor| self.now < floor.until).map_or(0, |floor| floor.bytes);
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
        let (home, old) = (self.namespace, self.quota(self.namespace).bytes.unwrap_or(u64::MAX));
        let Some(new) = bytes.filter(|new| self.has(Feature::HistoryPolicy) && !home.is_share() && *new < old) else {
            return;
        };
        let stored = self.user_history_bytes() + self.quota_row(home).map_or(0, |row| row.bytes_used);
        let bytes = stored.saturating_add(new.saturating_mul(QUOTAS)).min(self.history_limit().unwrap_or(u64::MAX));
        let retention_ms = self.for_each_owned(Turn::retention_ms).into_iter().max().unwrap_or(0);
        let floor = Some(Floor { bytes, until: self.now.plus_ms(retention_ms) });
        let policy = self.policy();
        self.put(&State::Policy.key(home), &Policy { floor, ..policy });
    }

    /// The size of the namespace's history, without what only snapshots keep.
    pub(super) fn expiring_bytes(&mut self) -> u64 {
        let all = self.get::<NamespaceRow>(&namespace_key(self.namespace)).map_or(0, |row| row.history_bytes);
        all.saturating_sub(self.timeline().pinned_bytes)
    }

    pub(super) fn user_history_bytes(&mut self) -> u64 {
        self.for_each_owned(Turn::expiring_bytes).into_iter().sum()
    }

    /// Runs `read` in each namespace of the current one's owner.
    pub(super) fn for_each_owned<T>(&mut self, mut read: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let (own, mut results) = (self.namespace, Vec::new());
        for namespace in self.quota_group(own) {
            self.namespace = namespace;
            results.push(read(self));
        }
        self.namespace = own;
        results
    }
}
