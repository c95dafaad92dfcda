//! The key hierarchy.
//!
//! * [`ClusterKey`]: held by servers. Encrypts tickets, server records and the state of unfinished logins. It cannot
//!   decrypt content.
//! * [`SessionSecret`]: the result of one login, known to the client and to holders of the cluster key. It derives one
//!   key per partition.
//! * [`KeyPair`]: a user's pair, whose private key is encrypted under the OPAQUE export key, or the cluster's recovery
//!   pair, whose private key is kept offline.
//! * [`NamespaceKey`]: one generation of the key to a namespace's content. HPKE encrypts it to key pairs, so servers
//!   store it but cannot read it.
//!
//! Keys are derived with BLAKE3, each with its own context string. The context strings and layouts are part of the
//! stored format and must never change.

mod cluster;
mod file;
mod share;
mod user;

pub use cluster::{ClusterId, ClusterKey};
pub use file::KeyFileError;
pub use file::{SecretFile, create_secret_file, encode};
pub use share::ShareSecret;
pub use user::{ExportKey, KeyError, KeyPair, NamespaceKey, PublicKey};

use crate::seal::{Key, derive_key};
use std::fmt;

/// The secret that client and server share after a login. The session's keys derive from it.
#[derive(Clone)]
pub struct SessionSecret(Key);

impl SessionSecret {
    /// From OPAQUE's session key.
    pub(crate) fn from_opaque(session_key: &[u8]) -> SessionSecret {
        SessionSecret(derive_key("kfs 2026-11 session secret v1", &[session_key]))
    }

    /// The key for the session's requests, replies and notifications in one partition of the request log.
    pub fn partition_key(&self, partition: u32) -> Key {
        self.0.derive("kfs 2026-11 session partition key v1", &partition.to_le_bytes())
    }

    /// The key for the last message of the login.
    pub fn login_key(&self) -> Key {
        self.0.derive("kfs 2026-11 session login key v1", &[])
    }
}

impl fmt::Debug for SessionSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionSecret(..)")
    }
}

/// 128 bits of a key's hash.
pub(crate) fn fingerprint(key: &[u8; 32]) -> String {
    let hex = blake3::hash(key).to_hex();
    [0, 8, 16, 24].map(|start| &hex[start..start + 8]).join("-")
}

#[cfg(test)]
mod tests;
