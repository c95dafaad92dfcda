//! A namespace's keys. Encryption uses the newest key generation, and decryption the one that the data names.

use bytes::Bytes;
use kfs_base::mutex::{read_lock, write_lock};
use proto::NamespaceId;
use proto::chunk::{ContentError, ContentKey, SealedValue, ValuePurpose, WrappedKey, open_content, seal_content};
use proto::keys::{NamespaceKey, ShareSecret};
use proto::message::{ShareInfo, UserName};
use proto::seal::{Key, hash_of};
use std::collections::BTreeMap;
use std::sync::{RwLock, RwLockReadGuard};

/// Encrypts and decrypts a namespace's data.
pub struct ContentKeys {
    namespace: NamespaceId,
    /// By key generation; never empty.
    generations: RwLock<BTreeMap<u32, NamespaceKey>>,
    journal: Key,
    /// Lets a share's owner read what was written under a rotation that a server restore has undone.
    secret: Option<ShareSecret>,
    is_creator: bool,
}

/// Content ready to be uploaded or sent inline.
#[derive(Clone, Debug)]
pub struct SealedContent {
    pub sealed: Bytes,
    /// The BLAKE3 hash of `sealed`. It is part of the chunk's name, and `key` is bound to it.
    pub hash: [u8; 32],
    pub key: WrappedKey,
}

/// Why a namespace's data cannot be encrypted or decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error(
        "this login lacks the namespace key for key epoch {needed}; mount again. If a server restore has undone \
         an unshare, ask the share's owner to repeat it and then run `kfs rekey FOLDER --epoch {needed}`"
    )]
    NoEpoch { needed: u32 },
    #[error(transparent)]
    Content(#[from] ContentError),
}

impl ContentKeys {
    pub(crate) fn of_home(user: &UserName, namespace: NamespaceId, key: NamespaceKey) -> ContentKeys {
        let (journal, generations) = (key.journal_key(user.as_str()), RwLock::new(BTreeMap::from([(key.epoch, key)])));
        ContentKeys { namespace, generations, journal, secret: None, is_creator: true }
    }

    /// The keys of a share. Its journal key derives from these home keys, so other members do not have it.
    pub(crate) fn of_share(&self, share: &ShareInfo, newest: NamespaceKey, secret: Option<ShareSecret>) -> ContentKeys {
        let id = [&share.namespace.0.to_le_bytes()[..], &share.salt].concat();
        ContentKeys {
            namespace: share.namespace,
            generations: RwLock::new(newest.share_epochs().map(|key| (key.epoch, key)).collect()),
            journal: self.journal.derive("kfs 2026-12 share journal key v1", &id),
            secret,
            is_creator: share.origin.namespace() == self.namespace,
        }
    }

    /// The secret of a share that the user of these home keys created.
    pub(crate) fn share_secret(&self, share: &ShareInfo) -> ShareSecret {
        ShareSecret::derive(self.generations().values().next().expect("never empty"), share.namespace, &share.salt)
    }

    /// Whether the namespace is this user's home, or a share made from it.
    pub fn is_creator(&self) -> bool {
        self.is_creator
    }

    /// Identifies the namespace among all clusters. It survives a password reset.
    pub fn fingerprint(&self) -> String {
        self.newest().fingerprint()
    }

    /// Adds the later key generations of `other`, if the current key derives from them.
    pub(crate) fn update(&self, other: &ContentKeys) {
        if other.newest_generation() > self.newest_generation()
            && other.newest().fingerprint() == self.newest().fingerprint()
        {
            write_lock(&self.generations).extend(other.generations().clone());
        }
    }

    pub(crate) fn newest_generation(&self) -> u32 {
        self.newest().epoch
    }

    /// Encrypts a symlink's target or an xattr's value under the newest key generation.
    pub fn seal_value(&self, purpose: ValuePurpose, plain: &[u8]) -> SealedValue {
        SealedValue::seal(&self.newest(), self.namespace, purpose, plain)
    }

    pub fn open_value(&self, purpose: ValuePurpose, value: &SealedValue) -> Result<Vec<u8>, KeyError> {
        Ok(value.open(&self.key_of_generation(value.key_epoch)?, self.namespace, purpose)?)
    }

    /// Encrypts at most [`proto::chunk::CHUNK_BYTES`] under a new key, and wraps that key for the extents. Takes up to
    /// a millisecond.
    pub fn seal_content(&self, plain: &[u8]) -> Result<SealedContent, KeyError> {
        let (sealed, key) = seal_content(plain)?;
        let hash = hash_of(&sealed);
        Ok(SealedContent { sealed: sealed.into(), hash, key: self.wrap(&hash, &key) })
    }

    /// Decrypts the content with this hash, using the wrapped key from its extent.
    pub fn open_content(&self, key: &WrappedKey, hash: &[u8; 32], sealed: &[u8]) -> Result<Bytes, KeyError> {
        Ok(open_content(&self.unwrap(hash, key)?, sealed)?)
    }

    pub fn wrap(&self, hash: &[u8; 32], key: &ContentKey) -> WrappedKey {
        WrappedKey::wrap(&self.newest(), self.namespace, hash, key)
    }

    pub fn unwrap(&self, hash: &[u8; 32], key: &WrappedKey) -> Result<ContentKey, KeyError> {
        Ok(key.unwrap(&self.key_of_generation(key.key_epoch)?, self.namespace, hash)?)
    }

    /// The key that encrypts this user's journals.
    pub(crate) fn journal_key(&self) -> &Key {
        &self.journal
    }

    fn newest(&self) -> NamespaceKey {
        self.generations().last_key_value().expect("never empty").1.clone()
    }

    fn key_of_generation(&self, needed: u32) -> Result<NamespaceKey, KeyError> {
        let known = self.generations().get(&needed).cloned();
        known.or_else(|| self.secret.as_ref()?.key(needed)).ok_or(KeyError::NoEpoch { needed })
    }

    fn generations(&self) -> RwLockReadGuard<'_, BTreeMap<u32, NamespaceKey>> {
        read_lock(&self.generations)
    }
}

/// A byte range of a chunk or payload; `None` if the range is out of bounds.
pub fn part(of: &Bytes, from: u32, len: u32) -> Option<Bytes> {
    let (from, len) = (from as usize, len as usize);
    let end = from.checked_add(len).filter(|end| *end <= of.len())?;
    Some(of.slice(from..end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::Role;

    #[test]
    fn only_the_owner_reads_content_from_an_undone_rotation() {
        let home = ContentKeys::of_home(&UserName::new("ann").unwrap(), NamespaceId(1), NamespaceKey::generate(1));
        let keys = |role, generation| {
            let (owner, name) = (UserName::new("ann").unwrap(), proto::Name::new(b"s").unwrap());
            let share = ShareInfo::new(NamespaceId::FIRST_SHARE, owner, name, [1; 32]);
            let secret = (role == Role::Owner).then(|| home.share_secret(&share));
            home.of_share(&share, home.share_secret(&share).key(generation).unwrap(), secret)
        };
        let SealedContent { sealed, hash, key } = keys(Role::Writer, 3).seal_content(b"text").unwrap();
        assert_eq!(keys(Role::Owner, 2).open_content(&key, &hash, &sealed).unwrap(), &b"text"[..]);
        assert_eq!(keys(Role::Writer, 2).open_content(&key, &hash, &sealed), Err(KeyError::NoEpoch { needed: 3 }));
    }

    #[test]
    fn an_open_share_takes_a_later_key_only_from_its_own_chain() {
        let owner = UserName::new("ann").unwrap();
        let home = ContentKeys::of_home(&owner, NamespaceId(1), NamespaceKey::generate(1));
        let share = ShareInfo::new(NamespaceId::FIRST_SHARE, owner, proto::Name::new(b"s").unwrap(), [1; 32]);
        let keys = |generation| home.of_share(&share, home.share_secret(&share).key(generation).unwrap(), None);
        let open = keys(2);
        for generation in [3, u32::MAX] {
            open.update(&home.of_share(&share, NamespaceKey::generate(generation), None));
            assert_eq!(open.newest_generation(), 2);
        }
        open.update(&keys(4));
        assert_eq!(open.newest_generation(), 4);
    }
}
