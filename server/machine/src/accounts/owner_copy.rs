//! The quota of a user who owns shares outside the home's partition, from machine version 3.
//!
//! Each such partition has an empty copy of the home namespace, which carries the user's quota and history policy. The
//! active server keeps the copies current, and tells each partition what the user stores in the others.

use crate::cluster::Cluster;
use crate::kv::Kv;
use crate::quota::Quotas;
use crate::retention::Retention;
use crate::rows::shares::{key, kind, namespaces_after};
use crate::rows::{NamespaceRow, OwnerCopy, OwnerSettings, Transaction, namespace_key};
use crate::sessions::Sessions;
use crate::{history, tree};
use proto::NamespaceId;
use proto::keys::ClusterKey;
use proto::message::PerResource;

/// A user's state in one partition.
pub struct OwnerState {
    pub settings: OwnerSettings,
    /// The usage without root directories, which every partition would count again.
    pub used: PerResource<u64>,
    pub owner_copy: Option<OwnerCopy>,
}

/// Up to `limit` homes above `start` that have an owner copy in this partition.
pub fn copied_homes(kv: &mut dyn Kv, start: NamespaceId, limit: usize) -> Vec<NamespaceId> {
    namespaces_after(kv, kind::OWNER_COPY, start, limit)
}

pub fn owner_state(cluster: &Cluster, kv: &mut dyn Kv, home: NamespaceId) -> OwnerState {
    let txn = &mut cluster.read_transaction(kv);
    txn.ctx.namespace = home;
    let mut settings = OwnerSettings { policy: history::policy_settings(txn), ..OwnerSettings::default() };
    settings.inherited_ms = history::inherited::retention_ms(txn);
    if let Some(row) = txn.rows.get::<NamespaceRow>(&namespace_key(home)) {
        (settings.quota, settings.quota_decision) = (row.quota, row.quota_decision);
    }
    let (own, shared) = (txn.rows.usage_below_root(home), txn.rows.shared_usage(home));
    OwnerState {
        settings,
        used: PerResource::of(|of| own[of].saturating_add(shared[of])),
        owner_copy: txn.rows.owner_copy(home),
    }
}

pub(super) fn apply_owner_copy(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    quotas: &mut Quotas,
    retention: &mut Retention,
    secrets: &ClusterKey,
    owner_copy: &OwnerCopy,
) {
    let OwnerCopy { home, settings, .. } = *owner_copy;
    tree::ensure_root(txn, home, txn.ctx.time);
    if !is_local(txn.ctx.at.partition, secrets, home)
        && txn.rows.owner_copy(home).is_none_or(|old| old.settings != settings)
    {
        if let Some(decision) = settings.quota_decision {
            quotas.set_quota(txn, sessions, home, settings.quota, decision);
        }
        if let Some(inherited_ms) = settings.inherited_ms {
            history::inherited::store(txn, home, inherited_ms);
        }
        retention.enforce_policy(txn, home, settings.policy);
    }
    txn.rows.put(&key(kind::OWNER_COPY, home).done(), owner_copy);
}

/// Whether the namespace belongs to `partition`.
pub fn is_local(partition: u32, secrets: &ClusterKey, namespace: NamespaceId) -> bool {
    secrets.layout().partition_of(namespace) == partition
}
