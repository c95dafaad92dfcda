//! The quota of a user who owns shares outside the home's partition, from machine version 3.
//!
//! Each such partition has an empty copy of the home namespace, which carries the user's quota and history policy. The
//! active server keeps the copies current, and tells each partition what the user stores in the others.

use crate::cluster::Cluster;
use crate::kv::Kv;
use crate::quota::Quotas;
use crate::retention::Retention;
use crate::rows::shares::{key, kind, namespaces_after};
use crate::rows::{Mirror, NamespaceRow, OwnerSettings, Turn, namespace_key};
use crate::sessions::Sessions;
use crate::{history, tree};
use proto::NamespaceId;
use proto::keys::ClusterKey;
use proto::message::Each;

/// A user's state in one partition.
pub struct OwnerState {
    pub settings: OwnerSettings,
    /// Without root directories, since each partition counts one for the home.
    pub used: Each<u64>,
    pub mirror: Option<Mirror>,
}

/// Up to `limit` homes above `start` that have a mirror in this partition.
pub fn mirrored_homes(kv: &mut dyn Kv, start: NamespaceId, limit: usize) -> Vec<NamespaceId> {
    namespaces_after(kv, kind::MIRROR, start, limit)
}

pub fn owner_state(cluster: &Cluster, kv: &mut dyn Kv, home: NamespaceId) -> OwnerState {
    let turn = &mut cluster.read_turn(kv);
    turn.ctx.namespace = home;
    let mut settings = OwnerSettings { policy: history::policy_settings(turn), ..OwnerSettings::default() };
    if let Some(row) = turn.rows.get::<NamespaceRow>(&namespace_key(home)) {
        (settings.quota, settings.quota_decision) = (row.quota, row.quota_decision);
    }
    let (own, shared) = (turn.rows.usage_below_root(home), turn.rows.shared_usage(home));
    OwnerState { settings, used: Each::of(|of| own[of].saturating_add(shared[of])), mirror: turn.rows.mirror(home) }
}

pub(super) fn apply_mirror(
    turn: &mut Turn,
    sessions: &mut Sessions,
    quotas: &mut Quotas,
    retention: &mut Retention,
    secrets: &ClusterKey,
    mirror: &Mirror,
) {
    let Mirror { home, settings, .. } = *mirror;
    tree::ensure_root(turn, home, turn.ctx.time);
    if !is_local(turn.ctx.at.partition, secrets, home)
        && turn.rows.mirror(home).is_none_or(|old| old.settings != settings)
    {
        if let Some(decision) = settings.quota_decision {
            quotas.set_quota(turn, sessions, home, settings.quota, decision);
        }
        retention.enforce_policy(turn, home, settings.policy);
    }
    turn.rows.put(&key(kind::MIRROR, home).done(), mirror);
}

pub fn is_local(partition: u32, secrets: &ClusterKey, namespace: NamespaceId) -> bool {
    secrets.layout().partition_of(namespace) == partition
}
