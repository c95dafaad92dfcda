//! Shares and their members. A share is a namespace in its creator's partition.

use super::{OwnerKeys, PerResource, UserName};
use crate::ids::{Ino, Name, NamespaceId, Position, RequestNo};
use crate::keys::PublicKey;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A user's access to a namespace. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    Reader,
    Writer,
    Owner,
}

impl Role {
    pub fn can_write(self) -> bool {
        self >= Role::Writer
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Role::Reader => "read-only",
            Role::Writer => "read-write",
            Role::Owner => "owner",
        })
    }
}

/// A share as one user sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareInfo {
    pub namespace: NamespaceId,
    /// The user in the share's path, who created it. See [`ShareInfo::current_owner`].
    pub owner: UserName,
    pub name: Name,
    /// The creator's directory that the share was created for.
    pub origin: Ino,
    /// The share has replaced its origin.
    pub is_committed: bool,
    /// `None` for a former member.
    pub role: Option<Role>,
    /// The owner sees all current members. Other users see their own entry.
    pub members: Vec<Member>,
    pub key_epoch: u32,
    /// Gives the share its own keys even if a loss of the log lets its number be used again.
    #[serde(with = "serde_bytes")]
    pub salt: [u8; 32],
    /// The last change of the members.
    pub version: Position,
    /// The last change is not on the server's disk yet, or a session still has a role that it took away.
    pub is_pending: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transferred_to: Option<UserName>,
    /// Only an administrator can manage the share, by transferring it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_owner_removed: bool,
    /// Only the owner of a transferred share gets these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_keys: Option<Box<OwnerKeys>>,
    #[serde(default, skip_serializing_if = "Folder::is_unknown")]
    pub folder: Folder,
    /// The most content that the share may hold. It also counts against the owner's quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// Those of `members` who get no session until the owner confirms them, because a restore may have undone their
    /// removal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspended: Vec<UserName>,
    /// Only on request, and only for a user who may enter the share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Box<ShareUsage>>,
}

/// The space that a share takes, and what it has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareUsage {
    pub used_bytes: u64,
    /// The share's limit, its owner's quota or the server's disk, whichever is reached first.
    pub total: PerResource<u64>,
    pub free: PerResource<u64>,
    pub history_bytes: u64,
    /// Expired history that snapshots keep.
    pub pinned_bytes: u64,
    pub retention_ms: u64,
    /// The share has no retention of its own.
    pub inherits_retention: bool,
}

/// A change of a share that needs no key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShareChange {
    /// Sets [`ShareInfo::limit_bytes`].
    Limit(Option<u64>),
    /// Takes these users out of [`ShareInfo::suspended`].
    Confirm(Vec<UserName>),
}

/// Where a user's home shows a share. The folder is stored as a symlink, and clients show the share's root instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Folder {
    /// No client has registered it. That is the case for members, and for a share that 0.1 has made.
    #[default]
    Unknown,
    /// The share appears only under `/Shared`.
    Missing,
    At(Ino),
}

impl Folder {
    /// The mode of a folder's link. No system call can give it to a copy of the link.
    pub const LINK_MODE: u32 = 0o1777;

    pub fn link(self) -> Option<Ino> {
        if let Folder::At(link) = self { Some(link) } else { None }
    }

    /// The operation that [`Extension::Folder`](super::Extension::Folder) modifies.
    pub fn registration(link: Ino) -> super::Op {
        super::Op::Upload(super::Upload::Setattr { ino: link, change: super::AttrChange::default() })
    }

    fn is_unknown(&self) -> bool {
        *self == Folder::Unknown
    }
}

impl ShareInfo {
    pub const MAX_PER_OWNER: usize = 1000;
    pub const MAX_MEMBERS: usize = 256;
    /// A reply with this number and request hash announces a change to one of the user's shares. No request has the
    /// number, so version-1 clients ignore it.
    pub const ANNOUNCEMENT: (RequestNo, [u8; 32]) = (RequestNo(u64::MAX), [0; 32]);

    pub fn current_owner(&self) -> &UserName {
        self.transferred_to.as_ref().unwrap_or(&self.owner)
    }

    /// Whether the user's folder for this share cannot be removed or replaced, because that would leave members behind.
    pub fn keeps_folder(&self) -> bool {
        self.role == Some(Role::Owner) && !self.members.is_empty()
    }

    /// A share without members, as a user without a role sees it.
    pub fn new(namespace: NamespaceId, owner: UserName, name: Name, salt: [u8; 32]) -> ShareInfo {
        ShareInfo {
            namespace,
            owner,
            name,
            origin: Ino::default(),
            is_committed: false,
            role: None,
            members: Vec::new(),
            key_epoch: 1,
            salt,
            version: Position::default(),
            is_pending: false,
            transferred_to: None,
            is_owner_removed: false,
            owner_keys: None,
            folder: Folder::Unknown,
            limit_bytes: None,
            suspended: Vec::new(),
            usage: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub user: UserKey,
    pub role: Role,
    pub key_epoch: u32,
    /// The share's key of generation `key_epoch`, encrypted to the member. Earlier generations derive from it.
    pub key: Bytes,
    /// The owner's MAC of `user` and `key_epoch`. It keeps a server from adding a recipient to the next rotation.
    #[serde(with = "serde_bytes")]
    pub mac: [u8; 32],
}

impl Member {
    pub fn new(user: UserKey, role: Role, key_epoch: u32, key: Bytes, mac: [u8; 32]) -> Member {
        Member { user, role, key_epoch, key, mac }
    }
}

/// Identifies a user. The name alone does not, because a removed user's name can be used again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserKey {
    pub name: UserName,
    pub home: NamespaceId,
    pub public_key: PublicKey,
}

impl UserKey {
    pub fn new(name: UserName, home: NamespaceId, public_key: PublicKey) -> UserKey {
        UserKey { name, home, public_key }
    }

    /// 128 bits of the public key's hash, for people to compare.
    pub fn fingerprint(&self) -> String {
        crate::keys::fingerprint(self.public_key.as_bytes())
    }
}
