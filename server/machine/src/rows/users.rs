//! The row of a user, and the recovery keys that outlive it.

use super::schema::{Key, decode, table};
use super::transaction::Transaction;
use crate::features::Feature;
use crate::kv::Kv;
use proto::login::CredentialId;
use proto::message::{NewCredential, Quota, SealedNamespaceKey, UserInfo, UserName};
use proto::{NamespaceId, Position};
use serde::{Deserialize, Serialize};

/// A user as kept in partition 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredUser {
    pub name: UserName,
    pub uid: u32,
    pub gid: u32,
    pub namespace: NamespaceId,
    /// The request partition that holds the user's home.
    pub partition: u32,
    pub credentials: Vec<NewCredential>,
    pub public_key: Vec<u8>,
    pub namespace_keys: Vec<SealedNamespaceKey>,
    pub quota: Quota,
    /// The position of the last change.
    pub seen: Position,
}

impl StoredUser {
    pub fn credential(&self, id: &CredentialId) -> Option<&NewCredential> {
        self.credentials.iter().find(|credential| credential.id == *id)
    }

    pub(crate) fn info(&self) -> UserInfo {
        let devices = self.credentials.iter().filter_map(|credential| match &credential.id {
            CredentialId::Password => None,
            CredentialId::Device(device) => Some(device.clone()),
        });
        UserInfo {
            name: self.name.clone(),
            uid: self.uid,
            gid: self.gid,
            namespace: self.namespace,
            partition: self.partition,
            devices: devices.collect(),
            quota: self.quota,
        }
    }
}

/// Reads a user from partition 0. Returns `None` for an unknown or removed user.
pub fn user(kv: &mut dyn Kv, name: &UserName) -> Option<StoredUser> {
    kv.get(&user_key(name)).map(|bytes| decode(&bytes))
}

pub fn keep_recovery_keys(txn: &mut Transaction, removed: &StoredUser) {
    if txn.ctx.has(Feature::ShareTransfers) {
        let keys = Vec::from_iter(removed.namespace_keys.iter().filter(|key| key.recipient != removed.public_key));
        txn.rows.put(&removed_keys_key(removed.namespace), &keys);
    }
}

pub fn removed_keys_key(home: NamespaceId) -> Vec<u8> {
    Key::new(table::META).bytes(b"removed keys").u32(home.0).done()
}

pub fn user_key(name: &UserName) -> Vec<u8> {
    Key::new(table::USER).bytes(name.as_str().as_bytes()).done()
}
