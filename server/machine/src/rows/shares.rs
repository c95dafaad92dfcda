//! The rows of shares: members, each user's index, and the usage that counts against the owner's quota.

use super::Rows;
use super::schema::{Key, NamespaceRow, decode, namespace_key, prefix_end, table};
use super::transaction::Transaction;
use crate::kv::Kv;
use proto::message::{Folder, Member, OwnerKeys, PerResource, Quota, Resource, Role, ShareInfo, UserName};
use proto::{Ino, Name, NamespaceId, Position};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The second byte of the keys in [`table::SHARES`].
pub mod kind {
    /// Share → `ShareRow`.
    pub const SHARE: u8 = b's';
    /// Home namespace and share → the share, for its owner, members and former members.
    pub const INDEX: u8 = b'i';
    /// Owner's home namespace and share name → share. See `ShareRow::name_key`.
    pub const NAME: u8 = b'n';
    /// Share → owner's home namespace. It outlives the share, whose files may be freed later.
    pub const OWNER: u8 = b'o';
    /// Home namespace → the usage of the user's shares, without their roots.
    pub const USAGE: u8 = b'u';
    /// The number of this partition's next share.
    pub const NEXT: u8 = b'x';
    /// Path → a share that was transferred, has outlived its owner, or was deleted by an administrator.
    pub const PATH: u8 = b'p';
    /// Home namespace → `OwnerCopy`.
    pub const OWNER_COPY: u8 = b'm';
    /// The shares that an administrator has deleted, until their files are freed.
    pub const ERASING: u8 = b'e';
    /// Home namespace and share → `Folder`.
    pub const FOLDER: u8 = b'f';
    /// Share and a member's home namespace → `Membership`.
    pub const MEMBERSHIP: u8 = b'j';
    /// Share → `ShareLimit`.
    pub const LIMIT: u8 = b'l';
}

/// The default history limit, as a multiple of the quota: once for undoing the loss of everything, and once for daily
/// work.
pub const HISTORY_QUOTA_MULTIPLE: u64 = 2;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShareRow {
    pub namespace: NamespaceId,
    pub owner: UserName,
    pub owner_home: NamespaceId,
    pub name: Name,
    /// The folder in the creator's home from which the share was copied.
    pub origin: Ino,
    /// Whether the copy is complete and has replaced the original folder.
    pub is_committed: bool,
    pub salt: [u8; 32],
    pub key_epoch: u32,
    pub version: Position,
    pub members: Vec<Member>,
    /// Former members, oldest first. They need their last key to recover unsent changes.
    pub former: Vec<Member>,
    /// Whether the share is deleted. Its row then remains only for its former members.
    pub is_deleted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transferred: Option<Transferred>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Transferred {
    pub creator: UserName,
    pub creator_home: NamespaceId,
    pub keys: OwnerKeys,
}

/// Owners, and members from before machine version 8, have the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Membership {
    /// The position of the mark that shows the share as it was at joining. The member reads no earlier one.
    pub first_mark: Position,
    /// The number of the feed's last change before joining.
    pub feed_number: u64,
    pub is_suspended: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ShareLimit {
    pub bytes: u64,
    /// The share's content when the limit was set.
    pub earlier_bytes: u64,
}

/// A limited share's use of one resource.
#[derive(Clone, Copy)]
pub struct ShareSpace {
    pub limit: u64,
    pub used: u64,
}

/// One partition's copy of a user's settings, and of the user's usage in the other partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OwnerCopy {
    pub home: NamespaceId,
    pub settings: OwnerSettings,
    pub used_elsewhere: PerResource<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OwnerSettings {
    pub quota: Quota,
    pub quota_decision: Option<Position>,
    pub policy: PolicyChange,
    /// From machine version 9: the retention that the user's shares inherit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryLimit {
    #[default]
    Default,
    Unlimited,
    Bytes(u64),
}

/// An administrator's change to a history policy. Absent fields keep their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChange {
    pub limit: Option<HistoryLimit>,
    pub protect_ms: Option<u64>,
}

pub fn folder(kv: &mut dyn Kv, home: NamespaceId, share: NamespaceId) -> Folder {
    kv.get(&folder_key(home, share)).map(|row| decode(&row)).unwrap_or_default()
}

pub fn folder_key(home: NamespaceId, share: NamespaceId) -> Vec<u8> {
    key(kind::FOLDER, home).u32(share.0).done()
}

impl Rows<'_> {
    pub fn share(&mut self, share: NamespaceId) -> Option<ShareRow> {
        ShareRow::read(self.kv(), share).filter(|share| !share.is_deleted)
    }

    pub fn reserve_path(&mut self, share: &ShareRow) {
        self.put(&share.path_key(), &share.namespace);
    }

    /// Frees the share's reserved path, unless another user now owns the share: the creator's link then remains, and
    /// must not lead to another share.
    pub fn release_path(&mut self, share: &ShareRow) {
        if !share.is_received() && share.path_holder(self.kv()) == Some(share.namespace) {
            self.delete(&share.path_key());
        }
    }

    pub fn usage_below_root(&mut self, namespace: NamespaceId) -> PerResource<u64> {
        let row = self.get::<NamespaceRow>(&namespace_key(namespace));
        row.map(|row| PerResource { bytes: row.bytes_used, inodes: row.inodes_used.saturating_sub(1) })
            .unwrap_or_default()
    }

    /// The usage of a user's shares in this partition.
    pub fn shared_usage(&mut self, home: NamespaceId) -> PerResource<u64> {
        self.get(&key(kind::USAGE, home).done()).unwrap_or_default()
    }

    /// A user's shares in this partition.
    pub fn owned_shares(&mut self, home: NamespaceId) -> Vec<NamespaceId> {
        self.list(&key(kind::NAME, home).done(), usize::MAX).into_iter().map(|(_, share)| share).collect()
    }

    /// The home namespace whose quota a namespace uses.
    pub fn quota_namespace(&mut self, namespace: NamespaceId) -> NamespaceId {
        namespace.is_share().then(|| self.get(&key(kind::OWNER, namespace).done())).flatten().unwrap_or(namespace)
    }

    /// All namespaces that use the same quota as this one.
    pub fn quota_group(&mut self, namespace: NamespaceId) -> BTreeSet<NamespaceId> {
        let home = self.quota_namespace(namespace);
        self.owned_shares(home).into_iter().chain([home]).collect()
    }

    /// The row of [`Rows::quota_namespace`], with the usage of the owner's shares added. It must not be stored.
    pub fn quota_row(&mut self, namespace: NamespaceId) -> Option<NamespaceRow> {
        let home = self.quota_namespace(namespace);
        let mut row: NamespaceRow = self.get(&namespace_key(home))?;
        for shared in self
            .owner_copy(home)
            .map(|owner_copy| owner_copy.used_elsewhere)
            .into_iter()
            .chain([self.shared_usage(home)])
        {
            row.bytes_used = row.bytes_used.saturating_add(shared.bytes);
            row.inodes_used = row.inodes_used.saturating_add(shared.inodes);
        }
        Some(row)
    }

    pub fn owner_copy(&mut self, home: NamespaceId) -> Option<OwnerCopy> {
        self.get(&key(kind::OWNER_COPY, home).done())
    }

    pub fn membership(&mut self, share: NamespaceId, home: NamespaceId) -> Membership {
        self.get(&membership_key(share, home)).unwrap_or_default()
    }

    pub fn share_limit(&mut self, namespace: NamespaceId) -> Option<ShareLimit> {
        namespace.is_share().then(|| self.get(&key(kind::LIMIT, namespace).done()))?
    }

    /// A limited share also gets only half of its owner's inodes, so that empty files cannot block the owner either.
    pub fn share_space(&mut self, namespace: NamespaceId, of: Resource) -> Option<ShareSpace> {
        let bytes = self.share_limit(namespace)?.bytes;
        let row: NamespaceRow = self.get(&namespace_key(namespace))?;
        let limit = if of == Resource::Bytes { bytes } else { row.quota.inodes? / 2 };
        Some(ShareSpace { limit, used: row.used(of) })
    }
}

impl ShareSpace {
    pub fn free(self) -> u64 {
        self.limit.saturating_sub(self.used)
    }

    /// How far usage and reservations together may exceed the limit.
    pub fn max_overshoot(self) -> u64 {
        self.limit / 4
    }
}

impl Transaction<'_> {
    /// The requester's membership in the current namespace.
    pub fn membership(&mut self) -> Membership {
        self.ctx.member_home.map(|home| self.rows.membership(self.ctx.namespace, home)).unwrap_or_default()
    }

    /// Runs `work` in another namespace of this partition.
    pub fn within<T>(&mut self, namespace: NamespaceId, work: impl FnOnce(&mut Self) -> T) -> T {
        let outer = std::mem::replace(&mut self.ctx.namespace, namespace);
        let result = work(self);
        self.ctx.namespace = outer;
        result
    }

    pub fn is_in_unfinished_share(&mut self) -> bool {
        self.rows.share(self.ctx.namespace).is_some_and(|share| !share.is_committed)
    }

    /// Counts a change of the current namespace's usage against its owner, if it is a share.
    pub fn charge_owner(&mut self, change: PerResource<i64>) {
        let home = self.rows.quota_namespace(self.ctx.namespace);
        if home != self.ctx.namespace {
            let key = key(kind::USAGE, home).done();
            let used: PerResource<u64> = self.rows.get(&key).unwrap_or_default();
            self.rows.put(&key, &PerResource::of(|of| used[of].saturating_add_signed(change[of])));
        }
    }
}

impl ShareRow {
    pub fn read(kv: &mut dyn Kv, share: NamespaceId) -> Option<ShareRow> {
        share.is_share().then(|| kv.get(&key(kind::SHARE, share).done()))?.map(|row| decode(&row))
    }

    /// Up to `limit` of a user's shares in this partition, with numbers above `start`.
    pub fn list(kv: &mut dyn Kv, home: NamespaceId, start: NamespaceId, limit: usize) -> Vec<NamespaceId> {
        let prefix = key(kind::INDEX, home);
        let mut shares = Vec::new();
        kv.scan(&prefix.clone().u32(start.0.saturating_add(1)).done(), &prefix_end(&prefix.done()), &mut |_, row| {
            shares.push(decode(row));
            shares.len() < limit
        });
        shares
    }

    /// Up to `limit` shares of any user with numbers above `start`, including deleted shares.
    pub fn all(kv: &mut dyn Kv, start: NamespaceId, limit: usize) -> Vec<NamespaceId> {
        namespaces_after(kv, kind::SHARE, start, limit)
    }

    /// The share of this name that the user has created and never transferred.
    pub fn named(kv: &mut dyn Kv, home: NamespaceId, name: &Name) -> Option<NamespaceId> {
        kv.get(&key(kind::NAME, home).bytes(name.as_bytes()).done()).map(|row| decode(&row))
    }

    /// The share's key in its owner's index of names. A transferred share uses its full path, so that it cannot collide
    /// with the owner's own shares.
    pub fn name_key(&self) -> Vec<u8> {
        let prefix = key(kind::NAME, self.owner_home);
        if self.transferred.is_some() {
            prefix.bytes(&self.path()).done()
        } else {
            prefix.bytes(self.name.as_bytes()).done()
        }
    }

    pub fn creator(&self) -> (&UserName, NamespaceId) {
        self.transferred.as_ref().map_or((&self.owner, self.owner_home), |share| (&share.creator, share.creator_home))
    }

    /// Whether the share's owner is not its creator.
    pub fn is_received(&self) -> bool {
        self.creator().1 != self.owner_home
    }

    pub fn path(&self) -> Vec<u8> {
        [format!("/Shared/{}/", self.creator().0).as_bytes(), self.name.as_bytes()].concat()
    }

    /// The share in the partition of `kv` that has reserved this share's path.
    pub fn path_holder(&self, kv: &mut dyn Kv) -> Option<NamespaceId> {
        kv.get(&self.path_key()).map(|row| decode(&row))
    }

    fn path_key(&self) -> Vec<u8> {
        Key::new(table::SHARES).bytes(&[kind::PATH]).bytes(&self.path()).done()
    }

    /// Whether the share outlives its removed owner: it had members at the removal, as their current key generation
    /// shows.
    pub fn is_kept(&self) -> bool {
        !self.members.is_empty() || self.former.iter().any(|member| member.key_epoch >= self.key_epoch)
    }

    pub fn role_of(&self, user: &UserName, home: NamespaceId) -> Option<Role> {
        if (&self.owner, self.owner_home) == (user, home) {
            return (!self.is_deleted).then_some(Role::Owner);
        }
        find(&self.members, user, home).map(|member| member.role)
    }

    /// The share as this user may see it; `None` unless the user is its owner, a member or a former member.
    pub fn seen_by(&self, user: &UserName, home: NamespaceId) -> Option<ShareInfo> {
        let mut info = ShareInfo::new(self.namespace, self.creator().0.clone(), self.name.clone(), self.salt);
        (info.role, info.origin, info.is_committed) = (self.role_of(user, home), self.origin, self.is_committed);
        info.transferred_to = self.transferred.as_ref().map(|_| self.owner.clone());
        if info.role == Some(Role::Owner) {
            info.owner_keys = self.transferred.as_ref().map(|transferred| Box::new(transferred.keys.clone()));
            (info.members, info.key_epoch, info.version) = (self.members.clone(), self.key_epoch, self.version);
        } else {
            let member = find(&self.members, user, home).or_else(|| find(&self.former, user, home))?;
            (info.members, info.key_epoch) = (vec![member.clone()], member.key_epoch);
        }
        Some(info)
    }

    /// The home namespaces of all users who list this share.
    pub fn users(&self) -> BTreeSet<NamespaceId> {
        let owner = (!self.is_deleted).then_some(self.owner_home);
        self.members.iter().chain(&self.former).map(|member| member.user.home).chain(owner).collect()
    }
}

impl HistoryLimit {
    pub fn bytes(self, quota: Option<u64>, floor: u64) -> Option<u64> {
        match self {
            HistoryLimit::Default => quota.map(|quota| quota.saturating_mul(HISTORY_QUOTA_MULTIPLE).max(floor)),
            HistoryLimit::Unlimited => None,
            HistoryLimit::Bytes(bytes) => Some(bytes),
        }
    }
}

pub fn key(kind: u8, namespace: NamespaceId) -> Key {
    Key::new(table::SHARES).bytes(&[kind]).u32(namespace.0)
}

pub fn membership_key(share: NamespaceId, home: NamespaceId) -> Vec<u8> {
    key(kind::MEMBERSHIP, share).u32(home.0).done()
}

/// Up to `limit` namespaces above `start` that have a row of this kind.
pub fn namespaces_after(kv: &mut dyn Kv, kind: u8, start: NamespaceId, limit: usize) -> Vec<NamespaceId> {
    let mut found = Vec::new();
    kv.scan(
        &key(kind, NamespaceId(start.0.saturating_add(1))).done(),
        &prefix_end(&[table::SHARES, kind]),
        &mut |key, _| {
            found.extend(key.last_chunk().map(|number| NamespaceId(u32::from_be_bytes(*number))));
            found.len() < limit
        },
    );
    found
}

pub fn find<'a>(members: &'a [Member], user: &UserName, home: NamespaceId) -> Option<&'a Member> {
    members.iter().find(|member| (&member.user.name, member.user.home) == (user, home))
}
