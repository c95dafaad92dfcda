//! Sums up what each user stores in one partition, for administrators.

use super::schema::{Key, NamespaceRow, Timeline, decode, prefix_end, table, timeline_key};
use super::shares::{key, kind};
use super::transaction::Transaction;
use crate::features::Feature;
use crate::kv::Kv;
use proto::message::{Quota, Snapshot};
use proto::{NamespaceId, Time};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The usage of a user's home and of the shares that the user owns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredUsage {
    /// Files, directories and symlinks, without the roots.
    pub files: u64,
    /// The current content, which the quota counts.
    pub bytes: u64,
    pub history_bytes: u64,
    pub snapshots: u64,
    /// Expired history that only snapshots keep.
    pub snapshot_bytes: u64,
    pub quota: Quota,
    /// When the user's last session ended.
    #[serde(default)]
    pub last_used: Option<Time>,
    /// Only the apply loop sets this.
    #[serde(default)]
    pub is_connected: bool,
}

impl StoredUsage {
    pub fn total_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.history_bytes).saturating_add(self.snapshot_bytes)
    }
}

/// Adds this partition's usage to `by_home`.
pub fn add_usage(kv: &mut dyn Kv, by_home: &mut BTreeMap<NamespaceId, StoredUsage>) {
    let rows = namespaces(kv);
    add_rows(kv, rows, by_home);
}

/// The usage of each home in this partition, without its owner's shares.
pub fn home_usage(kv: &mut dyn Kv) -> BTreeMap<NamespaceId, StoredUsage> {
    let mut rows = namespaces(kv);
    rows.retain(|(namespace, _)| !namespace.is_share());
    let mut by_home = BTreeMap::new();
    add_rows(kv, rows, &mut by_home);
    by_home
}

fn add_rows(kv: &mut dyn Kv, rows: Vec<(NamespaceId, NamespaceRow)>, by_home: &mut BTreeMap<NamespaceId, StoredUsage>) {
    for (namespace, row) in rows {
        let owner = namespace.is_share().then(|| kv.get(&key(kind::OWNER, namespace).done())).flatten();
        let usage = by_home.entry(owner.map_or(namespace, |home| decode(&home))).or_default();
        let pinned_bytes = kv.get(&timeline_key(namespace)).map_or(0, |row| decode::<Timeline>(&row).pinned_bytes);
        usage.files += row.inodes_used.saturating_sub(1);
        usage.bytes = usage.bytes.saturating_add(row.bytes_used);
        usage.history_bytes = usage.history_bytes.saturating_add(row.history_bytes.saturating_sub(pinned_bytes));
        usage.snapshot_bytes = usage.snapshot_bytes.saturating_add(pinned_bytes);
        if !namespace.is_share() && row.quota_decision.is_some() {
            usage.quota = row.quota;
        }
        usage.last_used = usage.last_used.max(kv.get(&last_use_key(namespace)).map(|row| decode(&row)));
        let snapshots = Key::new(table::SNAPSHOT).u32(namespace.0).done();
        kv.scan(&snapshots, &prefix_end(&snapshots), &mut |_, row| {
            // A restore's hold is a snapshot without a name.
            usage.snapshots += u64::from(!decode::<Snapshot>(row).name.is_empty());
            true
        });
    }
}

/// Records the end of a session. Those in shares do not count, because each client also has one in its home.
pub fn note_use(txn: &mut Transaction, namespace: NamespaceId) {
    if txn.ctx.has(Feature::LastUse) && !namespace.is_share() {
        let time = txn.ctx.time;
        txn.rows.put(&last_use_key(namespace), &time);
    }
}

fn last_use_key(home: NamespaceId) -> Vec<u8> {
    Key::new(table::META).bytes(b"last use").u32(home.0).done()
}

/// The partition's files, directories and symlinks.
pub fn file_count(kv: &mut dyn Kv) -> u64 {
    namespaces(kv).iter().map(|(_, row)| row.inodes_used).sum()
}

fn namespaces(kv: &mut dyn Kv) -> Vec<(NamespaceId, NamespaceRow)> {
    let mut rows = Vec::new();
    kv.scan(&[table::NAMESPACE], &prefix_end(&[table::NAMESPACE]), &mut |key, row| {
        rows.extend(key.last_chunk().map(|number| (NamespaceId(u32::from_be_bytes(*number)), decode(row))));
        true
    });
    rows
}
