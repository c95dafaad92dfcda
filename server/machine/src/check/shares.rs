//! Checks shares: their indexes and folders, their owners' usage, and the roles of their sessions.

use super::{Check, u32_at};
use crate::rows::shares::kind;
use crate::rows::{InodeRow, NamespaceRow, ShareRow, inode_key, table, try_decode};
use proto::NamespaceId;
use proto::message::{Folder, PerResource};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

impl Check<'_> {
    pub(super) fn shares(&mut self) {
        let shares: BTreeMap<NamespaceId, ShareRow> = self.by_namespace(&[table::SHARES, kind::SHARE]).collect();
        let index: BTreeSet<(NamespaceId, NamespaceId)> = self.by_namespace(&[table::SHARES, kind::INDEX]).collect();
        let names: BTreeSet<(NamespaceId, NamespaceId)> = self.by_namespace(&[table::SHARES, kind::NAME]).collect();
        let users = shares.iter().flat_map(|(number, share)| share.users().into_iter().map(|home| (home, *number)));
        let owners =
            shares.iter().filter(|(_, share)| !share.is_deleted).map(|(number, share)| (share.owner_home, *number));
        let violations = &mut self.report.violations;
        violations.check(index == users.collect(), || "the index of share members is inconsistent".into());
        violations.check(names == owners.collect(), || "the index of share names is inconsistent".into());

        let live = self.live;
        for (id, access) in &live.v2.access {
            let is_valid = live.sessions.get(id).is_some_and(|session| {
                let Some((home, role)) = access.scope.member else { return !shares.contains_key(&session.namespace) };
                let current = shares.get(&session.namespace).and_then(|share| share.role_of(&session.user, home));
                current == Some(role) || session.delegations.end_deadline.is_some()
            });
            violations.check(is_valid, || format!("session {id} has rights that its user lacks"));
        }
        self.share_usage();
        self.folders();
    }

    fn folders(&mut self) {
        let prefix = [table::SHARES, kind::FOLDER];
        self.rows_with_lookups::<Folder>(&prefix, |check, key, folder| {
            let Some(link) = folder.link() else { return };
            let share = NamespaceId(u32_at(&key[prefix.len() + 4..]));
            let row = check.kv.get(&inode_key(link)).and_then(|row| try_decode::<InodeRow>(&row).ok());
            let is_valid = row.is_some_and(|row| row.attr.folder_of() == Some(share) && row.attr.nlink == 1);
            check.report.violations.check(is_valid, || format!("the folder of share {} is not its link", share.0));
        });
    }

    fn share_usage(&mut self) {
        let owners: BTreeMap<NamespaceId, NamespaceId> = self.by_namespace(&[table::SHARES, kind::OWNER]).collect();
        if owners.is_empty() {
            return;
        }
        let counted: BTreeMap<NamespaceId, PerResource<u64>> =
            self.by_namespace(&[table::SHARES, kind::USAGE]).collect();
        let mut used: BTreeMap<NamespaceId, PerResource<u64>> = BTreeMap::new();
        for (share, row) in self.by_namespace::<NamespaceRow>(&[table::NAMESPACE]) {
            let Some(sum) = owners.get(&share).map(|home| used.entry(*home).or_default()) else { continue };
            sum.bytes = sum.bytes.saturating_add(row.bytes_used);
            sum.inodes = sum.inodes.saturating_add(row.inodes_used.saturating_sub(1));
        }
        for (home, used) in used {
            let counted = counted.get(&home).copied().unwrap_or_default();
            self.report.violations.check(counted == used, || {
                format!("the shares of namespace {} use {used:?}, but its quota counts {counted:?}", home.0)
            });
        }
    }

    /// The rows under a prefix, each with the namespace that follows the prefix in its key.
    fn by_namespace<T: DeserializeOwned>(&mut self, prefix: &[u8]) -> std::vec::IntoIter<(NamespaceId, T)> {
        let mut rows = Vec::new();
        self.rows(prefix, |_, key, row| rows.push((NamespaceId(u32_at(&key[prefix.len()..])), row)));
        rows.into_iter()
    }
}
