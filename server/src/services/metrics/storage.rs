//! Metrics of what the users store, and of the server's disks.

use crate::state::report::Storage;
use crate::storage::disk::metadata::is_same_filesystem;
use kfs_base::metrics::Scrape;
use kfs_machine::StoredUsage;
use std::path::{Path, PathBuf};

/// The most users that one metric names.
const MAX_USERS: usize = 20;

pub(super) fn collect(storage: &Storage, scrape: &Scrape) {
    let sum = |part: fn(&StoredUsage) -> u64| storage.by_home.values().map(|usage| part(usage) as f64).sum::<f64>();
    let stored = [
        ("files", sum(|usage| usage.bytes)),
        ("history", sum(|usage| usage.history_bytes)),
        ("snapshots", sum(|usage| usage.snapshot_bytes)),
    ];
    scrape.gauges("kfs_server_stored_bytes", "kind", "Size of all users' data.", stored);
    scrape.gauge("kfs_server_files", "Files, directories and symlinks of all users.", sum(|usage| usage.files));
    scrape.gauge("kfs_server_users", "Users, including disabled ones.", storage.names.len() as f64);
    let largest = highest(storage, |usage| Some(usage.total_bytes() as f64));
    scrape.gauges(
        "kfs_server_user_stored_bytes",
        "user",
        "Files, history and snapshots of the largest users.",
        largest,
    );
    let help = "Used part of the quota, for the users nearest to it.";
    scrape.gauges("kfs_server_user_quota_ratio", "user", help, highest(storage, quota_ratio));
}

/// Each filesystem once. The data directory's has no label.
pub(super) fn disks(data: &Path) -> Vec<(&'static str, PathBuf)> {
    let mut disks = vec![("", data.to_owned())];
    for name in ["state", "packs"] {
        if !disks.iter().any(|(_, known)| is_same_filesystem(known, &data.join(name))) {
            disks.push((name, data.join(name)));
        }
    }
    disks
}

fn highest(storage: &Storage, value: fn(&StoredUsage) -> Option<f64>) -> Vec<(&str, f64)> {
    let values =
        storage.names.iter().filter_map(|(home, name)| Some((name.as_str(), value(storage.by_home.get(home)?)?)));
    let mut values = Vec::from_iter(values);
    values.sort_by(|a, b| b.1.total_cmp(&a.1));
    values.truncate(MAX_USERS);
    values
}

fn quota_ratio(usage: &StoredUsage) -> Option<f64> {
    // The home's root takes one inode.
    let parts = [(usage.bytes, usage.quota.bytes), (usage.files + 1, usage.quota.inodes)];
    parts.into_iter().filter_map(|(used, limit)| Some(used as f64 / limit?.max(1) as f64)).reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::NamespaceId;
    use proto::message::Quota;
    use proto::message::UserName;

    #[test]
    fn only_the_largest_users_and_those_nearest_their_quota_get_series() {
        let usage = |number: u32| StoredUsage {
            bytes: number.into(),
            files: 8,
            quota: Quota { bytes: Some(1000), inodes: (number == 3).then_some(10) },
            ..StoredUsage::default()
        };
        let storage = Storage {
            by_home: (1..=100).map(|number| (NamespaceId(number), usage(number))).collect(),
            names: (1..100)
                .map(|number| (NamespaceId(number), UserName::new(&format!("u{number}")).unwrap()))
                .collect(),
        };
        let (largest, fullest) = (highest(&storage, |usage| Some(usage.bytes as f64)), highest(&storage, quota_ratio));
        assert_eq!((largest.len(), largest[0].0, largest[19].1), (MAX_USERS, "u99", 80.0));
        assert_eq!((fullest.len(), fullest[0].0, fullest[0].1), (MAX_USERS, "u3", 0.9));
    }
}
