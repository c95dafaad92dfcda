//! The keys of a share: a hash chain that runs from the last key generation to the first.
//!
//! A member holds one key and derives the earlier ones. Only the owner can derive later ones, from the secret.

use super::{KeyError, KeyPair, NamespaceKey, PublicKey};
use crate::ids::NamespaceId;
use crate::seal::{Key, derive_key};

/// The owner's secret for one share.
#[derive(Debug)]
pub struct ShareSecret(Key);

impl ShareSecret {
    /// The last key generation. Later revocations no longer rotate the key.
    pub const LAST_EPOCH: u32 = 4096;

    /// `home` is the first key of the creator's home namespace.
    pub fn derive(home: &NamespaceKey, share: NamespaceId, salt: &[u8; 32]) -> ShareSecret {
        ShareSecret(derive_key("kfs 2026-12 share secret v1", &[home.key.as_bytes(), &share.0.to_le_bytes(), salt]))
    }

    /// Encrypts the secret to a new owner, as generation 0. No share key has that generation, so the two cannot be
    /// confused.
    pub fn encrypt_to(&self, owner: &PublicKey, share: NamespaceId) -> Result<Vec<u8>, KeyError> {
        NamespaceKey { epoch: 0, key: self.0.clone() }.seal_to(owner, share)
    }

    pub fn decrypt(owner: &KeyPair, share: NamespaceId, encrypted: &[u8]) -> Result<ShareSecret, KeyError> {
        Ok(ShareSecret(owner.open_namespace_key(share, 0, encrypted)?.key))
    }

    /// The key of generation `epoch`. `None` outside of `1..=LAST_EPOCH`.
    pub fn key(&self, epoch: u32) -> Option<NamespaceKey> {
        let key = self.0.derive("kfs 2026-12 share last key v1", &[]);
        NamespaceKey { epoch: ShareSecret::LAST_EPOCH, key }.share_epochs().find(|key| key.epoch == epoch)
    }

    /// The [`NamespaceKey::fingerprint`] of the share's keys.
    pub fn fingerprint(&self) -> String {
        self.key(1).expect("the first epoch").fingerprint()
    }

    /// The statement that a transfer's proof authenticates: this secret belongs to the share that `label` describes.
    pub(crate) fn transfer_statement(&self, label: &[u8]) -> Key {
        self.0.derive("kfs 2027-01 share transfer v1", label)
    }

    /// Proves that the owner accepted this public key for the user in this key generation.
    pub fn member_mac(&self, name: &str, public_key: &PublicKey, epoch: u32) -> [u8; 32] {
        let material: [&[u8]; 4] = [self.0.as_bytes(), &epoch.to_le_bytes(), public_key.as_bytes(), name.as_bytes()];
        *derive_key("kfs 2026-12 share member v1", &material).as_bytes()
    }
}

impl NamespaceKey {
    /// Identifies a key without disclosing it. All keys of a share have the same fingerprint, and nobody can forge a
    /// later key that matches it.
    pub fn fingerprint(&self) -> String {
        let first = self.clone().share_epochs().last().expect("starts with this key");
        super::fingerprint(first.key.derive("kfs 2027-01 key fingerprint v1", &first.epoch.to_le_bytes()).as_bytes())
    }

    /// This key of a share, followed by the keys of all earlier generations.
    pub fn share_epochs(self) -> impl Iterator<Item = NamespaceKey> {
        let earlier = |later: &NamespaceKey| {
            let key = later.key.derive("kfs 2026-12 share earlier key v1", &[]);
            (2..=ShareSecret::LAST_EPOCH).contains(&later.epoch).then(|| NamespaceKey { epoch: later.epoch - 1, key })
        };
        std::iter::successors(Some(self), earlier)
    }
}
