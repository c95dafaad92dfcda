//! The keys that give access to content: user and recovery key pairs, and the generations of namespace keys.

use super::file::{KeyFileError, SecretFile, encode};
use crate::credential::{CredentialId, bound_identity};
use crate::ids::NamespaceId;
use crate::random::Source;
use crate::seal::{Key, NONCE_BYTES, blob_with_nonce, derive_key, hash_of, open_blob, random};
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable, Kem, OpModeR, OpModeS, Serializable};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

/// OPAQUE's export key. Only the client learns it, and every login with one credential gives the same key.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct ExportKey([u8; 64]);

impl ExportKey {
    pub(crate) fn from_opaque(export_key: [u8; 64]) -> ExportKey {
        ExportKey(export_key)
    }

    fn wrapping_key(&self) -> Key {
        derive_key("kfs 2026-11 private key wrapping v1", &[&self.0])
    }
}

impl fmt::Debug for ExportKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExportKey(..)")
    }
}

/// Why a key cannot be encrypted or decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("cannot decrypt the user's private key: it is damaged, or belongs to another user or credential")]
    Wrapped,
    #[error("cannot decrypt the namespace key: it is damaged, or belongs to another key pair, namespace or key epoch")]
    Sealed,
    #[error("invalid public key")]
    PublicKey,
}

/// The public half of a [`KeyPair`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PublicKey(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl PublicKey {
    /// Fails unless there are exactly 32 bytes.
    pub fn from_slice(bytes: &[u8]) -> Result<PublicKey, KeyError> {
        bytes.try_into().map(PublicKey).map_err(|_| KeyError::PublicKey)
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    fn for_hpke(&self) -> Result<<X25519HkdfSha256 as Kem>::PublicKey, KeyError> {
        Deserializable::from_bytes(&self.0).map_err(|_| KeyError::PublicKey)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

const PRIVATE_KEY_PURPOSE: &str = "kfs user private key v1";

/// Starts the nonce of a wrapped private key if the rest of that nonce commits to the home key. The cipher authenticates
/// its nonce, so a server cannot remove the commitment, while older clients take it for random bytes.
const COMMITMENT_MARKER: &[u8; 8] = b"kfs home";

const RECOVERY_FILE: SecretFile = SecretFile {
    title: "kfs recovery key, version 1",
    comments: &[
        "The private half of a cluster's recovery key. It opens the content of every user",
        "whose password is lost. Keep it offline; no server needs it to run.",
    ],
};

/// An X25519 key pair for HPKE: a user's, or a cluster's recovery pair.
#[derive(Clone, Zeroize, ZeroizeOnDrop, Serialize, Deserialize)]
pub struct KeyPair {
    private: [u8; 32],
    #[zeroize(skip)]
    public: PublicKey,
    home_commitment: Option<[u8; 16]>,
}

impl KeyPair {
    pub fn generate() -> KeyPair {
        KeyPair::from_private(random()).expect("every 32 bytes are an X25519 private key")
    }

    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// Makes credentials that wrap this pair accept only this home key. Fails if the pair is bound to another.
    pub fn bind_to(mut self, home: &NamespaceKey) -> Result<KeyPair, KeyError> {
        let mac = home.key.derive("kfs 2027-01 home key commitment v1", &self.private);
        let commitment: [u8; 16] = *mac.as_bytes().first_chunk().expect("a key has 32 bytes");
        let bound = self.home_commitment.get_or_insert(commitment);
        // `Hash` compares in constant time.
        if blake3::hash(bound) == hash_of(&commitment) { Ok(self) } else { Err(KeyError::Sealed) }
    }

    /// Encrypts the private key under the login's export key, bound to the user and the credential. Servers store the
    /// result, and only a login with that credential can decrypt it.
    pub fn wrap(&self, export_key: &ExportKey, user: &str, credential: &CredentialId) -> Vec<u8> {
        let identity = bound_identity(user, credential);
        let mut nonce: [u8; NONCE_BYTES] = random();
        // Each registration has its own export key, so this nonce is not reused.
        if let Some(commitment) = &self.home_commitment {
            nonce.copy_from_slice(&[&COMMITMENT_MARKER[..], &commitment[..]].concat());
        }
        blob_with_nonce(&export_key.wrapping_key(), PRIVATE_KEY_PURPOSE, &identity, &self.private, nonce)
    }

    /// Decrypts the result of [`KeyPair::wrap`].
    pub fn unwrap(
        wrapped: &[u8],
        export_key: &ExportKey,
        user: &str,
        credential: &CredentialId,
    ) -> Result<KeyPair, KeyError> {
        let identity = bound_identity(user, credential);
        let private = open_blob(&export_key.wrapping_key(), PRIVATE_KEY_PURPOSE, &identity, wrapped)
            .map_err(|_| KeyError::Wrapped)?;
        let mut pair = KeyPair::from_private(private[..].try_into().map_err(|_| KeyError::Wrapped)?)?;
        pair.home_commitment = wrapped.strip_prefix(COMMITMENT_MARKER).and_then(|rest| rest.first_chunk().copied());
        Ok(pair)
    }

    /// Decrypts a namespace key that [`NamespaceKey::seal_to`] encrypted to this pair.
    pub fn open_namespace_key(
        &self,
        namespace: NamespaceId,
        key_epoch: u32,
        sealed: &[u8],
    ) -> Result<NamespaceKey, KeyError> {
        let plain = self.hpke_open(&OpModeR::Base, &namespace_info(namespace, key_epoch), sealed)?;
        let key = plain[..].try_into().map_err(|_| KeyError::Sealed)?;
        Ok(NamespaceKey { epoch: key_epoch, key: Key::from_bytes(key) })
    }

    /// Writes a recovery key file with mode 0600. Fails if the file exists.
    pub fn write_recovery(&self, path: &Path) -> Result<(), KeyFileError> {
        let public = self.public.to_string();
        RECOVERY_FILE.write(path, &[("public", &public), ("private", &encode(&self.private))])
    }

    /// Reads a recovery pair's file; refuses one that others can read.
    pub fn read_recovery(path: &Path) -> Result<KeyPair, KeyFileError> {
        let fields = RECOVERY_FILE.read(path)?;
        let pair = KeyPair::from_private(*fields.array("private")?)
            .map_err(|_| fields.malformed("the value of `private` is damaged".into()))?;
        if fields.get("public")? != pair.public.to_string() {
            return Err(fields.malformed("its public and private keys do not match".into()));
        }
        Ok(pair)
    }

    pub(crate) fn from_private(private: [u8; 32]) -> Result<KeyPair, KeyError> {
        let key = <X25519HkdfSha256 as Kem>::PrivateKey::from_bytes(&private).map_err(|_| KeyError::Wrapped)?;
        let public = X25519HkdfSha256::sk_to_pk(&key).to_bytes().into();
        Ok(KeyPair { private, public: PublicKey(public), home_commitment: None })
    }

    /// Proves to `recipient` that this pair made `statement`, with an empty message in HPKE's Auth mode.
    pub(crate) fn authenticate(&self, recipient: &PublicKey, statement: &[u8]) -> Result<[u8; 48], KeyError> {
        let mode = OpModeS::Auth((self.for_hpke()?, self.public.for_hpke()?));
        hpke_seal(&mode, recipient, statement, &[])?.try_into().map_err(|_| KeyError::Sealed)
    }

    pub(crate) fn is_authentic(&self, sender: &PublicKey, statement: &[u8], tag: &[u8]) -> bool {
        sender.for_hpke().and_then(|sender| self.hpke_open(&OpModeR::Auth(sender), statement, tag)).is_ok()
    }

    fn hpke_open(
        &self,
        mode: &OpModeR<'_, X25519HkdfSha256>,
        info: &[u8],
        sealed: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, KeyError> {
        let (encapped, text) = sealed.split_first_chunk::<ENCAPPED_BYTES>().ok_or(KeyError::Sealed)?;
        let encapped = <X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(encapped).map_err(|_| KeyError::Sealed)?;
        hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, _>(mode, &self.for_hpke()?, &encapped, info, text, &[])
            .map(Zeroizing::new)
            .map_err(|_| KeyError::Sealed)
    }

    fn for_hpke(&self) -> Result<<X25519HkdfSha256 as Kem>::PrivateKey, KeyError> {
        Deserializable::from_bytes(&self.private).map_err(|_| KeyError::Sealed)
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPair({})", self.public)
    }
}

/// One generation of a namespace's key. Old generations are kept to decrypt older content.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NamespaceKey {
    /// The key generation. It increases when a user must lose access to future content.
    pub epoch: u32,
    pub(crate) key: Key,
}

impl NamespaceKey {
    pub fn generate(epoch: u32) -> NamespaceKey {
        NamespaceKey { epoch, key: Key::random() }
    }

    /// Encrypts the key to `recipient` with HPKE (RFC 9180: X25519, HKDF-SHA256, ChaCha20-Poly1305), bound to this
    /// namespace and key generation. Returns 32 bytes of encapsulated key, then 48 bytes of ciphertext.
    pub fn seal_to(&self, recipient: &PublicKey, namespace: NamespaceId) -> Result<Vec<u8>, KeyError> {
        hpke_seal(&OpModeS::Base, recipient, &namespace_info(namespace, self.epoch), self.key.as_bytes())
    }

    /// Wraps the keys of content.
    pub(crate) fn wrapping_key(&self) -> Key {
        self.key.derive("kfs 2026-11 namespace wrapping key v1", &[])
    }

    /// The key for the local journals of `user`'s mounts. Unlike a key pair it survives a password reset, so existing
    /// journals can still be replayed.
    pub fn journal_key(&self, user: &str) -> Key {
        self.key.derive("kfs 2026-12 journal key v1", user.as_bytes())
    }

    /// Seals small values.
    pub(crate) fn value_key(&self) -> Key {
        self.key.derive("kfs 2026-11 namespace value key v1", &[])
    }
}

const ENCAPPED_BYTES: usize = 32;

fn hpke_seal(
    mode: &OpModeS<'_, X25519HkdfSha256>,
    recipient: &PublicKey,
    info: &[u8],
    plain: &[u8],
) -> Result<Vec<u8>, KeyError> {
    let recipient = recipient.for_hpke()?;
    let (encapped, text) = hpke::single_shot_seal_with_rng::<ChaCha20Poly1305, HkdfSha256, _>(
        mode,
        &recipient,
        info,
        plain,
        &[],
        &mut Source,
    )
    .map_err(|_| KeyError::PublicKey)?;
    Ok([encapped.to_bytes().to_vec(), text].concat())
}

/// The HPKE `info` that binds an encrypted key to its namespace and generation.
fn namespace_info(namespace: NamespaceId, key_epoch: u32) -> Vec<u8> {
    let mut info = b"kfs namespace key v1".to_vec();
    info.extend_from_slice(&namespace.0.to_le_bytes());
    info.extend_from_slice(&key_epoch.to_le_bytes());
    info
}
