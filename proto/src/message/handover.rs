//! Gives a share another owner, from machine version 3. The share keeps its namespace, keys and path.

use super::share::{Member, Role, ShareInfo, UserKey};
use crate::ids::{NamespaceId, Position};
use crate::keys::{KeyError, KeyPair, NamespaceKey, ShareSecret};
use crate::seal::Key;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareHandover {
    pub share: NamespaceId,
    /// The transfer fails if the share has changed since.
    pub version: Position,
    pub to: OwnerKeys,
    /// The previous owner, who stays as a writer.
    pub previous: Option<Member>,
}

/// The keys of an owner who received the share, and so cannot derive them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerKeys {
    /// For the owner's clients that predate transfers. `SetMembers` must renew it with the other entries.
    pub entry: Member,
    /// The share's secret, encrypted to the owner.
    pub secret: Bytes,
    /// Servers store it from machine version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<HandoverProof>,
}

/// Shows the new owner who sent a share's secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverProof {
    /// The recipient must still check that the key in `user` is that user's.
    Giver {
        user: UserKey,
        #[serde(with = "serde_bytes")]
        tag: [u8; 48],
    },
    /// A MAC under the recipient's home key, which the recovery key decrypts.
    Administrator {
        #[serde(with = "serde_bytes")]
        mac: [u8; 32],
    },
}

impl HandoverProof {
    pub fn by_giver(
        share: &ShareInfo,
        secret: &ShareSecret,
        giver: UserKey,
        pair: &KeyPair,
        to: &UserKey,
    ) -> Result<HandoverProof, KeyError> {
        let tag = pair.authenticate(&to.public_key, statement(share, secret).as_bytes())?;
        Ok(HandoverProof::Giver { user: giver, tag })
    }

    pub fn by_administrator(share: &ShareInfo, secret: &ShareSecret, home: &NamespaceKey) -> HandoverProof {
        HandoverProof::Administrator { mac: home_mac(home, &statement(share, secret)).into() }
    }

    /// `pair` and `home` are the recipient's.
    pub fn verify(&self, share: &ShareInfo, secret: &ShareSecret, pair: &KeyPair, home: &NamespaceKey) -> bool {
        let statement = statement(share, secret);
        match self {
            HandoverProof::Giver { user, tag } => pair.is_authentic(&user.public_key, statement.as_bytes(), tag),
            HandoverProof::Administrator { mac } => home_mac(home, &statement) == *mac,
        }
    }
}

impl ShareHandover {
    pub const MACHINE_VERSION: u32 = 3;

    /// `share` is the owner's view. `previous` is `None` if that user was removed.
    pub fn new(
        secret: &ShareSecret,
        share: &ShareInfo,
        to: &UserKey,
        previous: Option<&UserKey>,
    ) -> Result<ShareHandover, KeyError> {
        let ShareInfo { namespace, key_epoch, version, .. } = *share;
        let key = secret.key(key_epoch).ok_or(KeyError::Sealed)?;
        let writer = |user: &UserKey| -> Result<Member, KeyError> {
            let mac = secret.member_mac(user.name.as_str(), &user.public_key, key_epoch);
            Ok(Member::new(
                user.clone(),
                Role::Writer,
                key_epoch,
                key.seal_to(&user.public_key, namespace)?.into(),
                mac,
            ))
        };
        Ok(ShareHandover {
            share: namespace,
            version,
            to: OwnerKeys {
                entry: writer(to)?,
                secret: secret.encrypt_to(&to.public_key, namespace)?.into(),
                proof: None,
            },
            previous: previous.filter(|previous| previous.home != to.home).map(writer).transpose()?,
        })
    }
}

impl ShareInfo {
    /// Servers send the owner of a transferred share as a writer. As its owner, a client that predates transfers would
    /// derive the wrong keys, and write files that nobody else can read.
    pub fn encode_owner(&mut self) {
        if let Some(keys) = &self.owner_keys {
            self.role = Some(Role::Writer);
            self.members.insert(0, keys.entry.clone());
        }
    }

    /// Undoes [`ShareInfo::encode_owner`].
    pub fn decode_owner(&mut self) {
        if let Some(keys) = &self.owner_keys {
            self.role = Some(Role::Owner);
            self.members.retain(|member| *member != keys.entry);
        }
    }
}

fn statement(share: &ShareInfo, secret: &ShareSecret) -> Key {
    secret.transfer_statement(
        &[format!("{}/{}/", share.namespace.0, share.owner).as_bytes(), share.name.as_bytes()].concat(),
    )
}

/// `Hash` compares in constant time.
fn home_mac(home: &NamespaceKey, statement: &Key) -> blake3::Hash {
    blake3::Hash::from(*home.key.derive("kfs 2027-01 administrator's transfer v1", statement.as_bytes()).as_bytes())
}
