//! The stored progress of thinning, and the pressure that protected history puts on new marks and writes.

use super::{State, policy};
use crate::rows::{HISTORY_QUOTA_MULTIPLE, Transaction};
use proto::message::HistoryPressure;
use proto::{NamespaceId, Position};
use serde::{Deserialize, Serialize};

/// The progress of thinning one user's history.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thinning {
    pub sweep: Option<Sweep>,
    /// The size to which history must shrink because the disk is low.
    pub target_bytes: Option<u64>,
    pub pressure: HistoryPressure,
    /// The marks that may expire for `target_bytes`.
    #[serde(default, skip_serializing_if = "ThinningScope::is_all")]
    pub scope: ThinningScope,
}

/// The unprotected marks that a low disk may expire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ThinningScope {
    /// The only scope before machine version 8.
    #[default]
    All,
    /// Those that recent history does not need.
    Old,
    /// All of the home but the newest and the one before the largest loss, because the user's own changes fill the disk.
    /// Shares stay, because their history is that of several users.
    Churn,
}

impl ThinningScope {
    pub fn is_all(&self) -> bool {
        *self == ThinningScope::All
    }
}

/// The rows of a deleted mark that are still to be examined.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sweep {
    pub namespace: NamespaceId,
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    /// The neighbouring marks. No mark sees a row that lived only between them.
    pub previous: Position,
    pub next: Position,
}

pub fn history_pressure(txn: &mut Transaction) -> HistoryPressure {
    thinning(txn).pressure
}

pub fn thinning(txn: &mut Transaction) -> Thinning {
    let home = txn.rows.quota_namespace(txn.ctx.namespace);
    txn.rows.get(&State::Thinning.key(home)).unwrap_or_default()
}

pub fn measure_pressure(txn: &mut Transaction, limit: u64) -> HistoryPressure {
    if policy::owner_policy(txn).protect_ms == 0 {
        return HistoryPressure::Normal;
    }
    match (policy::user_history_bytes(txn).saturating_sub(limit), txn.rows.quota(txn.ctx.namespace).bytes) {
        (0, _) => HistoryPressure::Normal,
        (excess, Some(quota)) if excess > quota.saturating_mul(HISTORY_QUOTA_MULTIPLE) => {
            HistoryPressure::WritesRefused
        }
        _ => HistoryPressure::HourlyMarks,
    }
}
