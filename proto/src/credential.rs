//! Credential identities and the OPAQUE cipher suite, shared by `keys` and `login`.

use opaque_ke::argon2::{Algorithm, Argon2, Params, Version};
use opaque_ke::{CipherSuite, Ristretto255, TripleDh};
use serde::{Deserialize, Serialize};
use std::fmt;

/// OPAQUE's primitives.
pub struct Suite;

impl CipherSuite for Suite {
    type OprfCs = Ristretto255;
    type KeyExchange = TripleDh<Ristretto255, sha2::Sha512>;
    type Ksf = Argon2<'static>;
}

/// Identifies one of a user's credentials. A user has one password and any number of devices.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum CredentialId {
    Password,
    /// A device's credential. The id can be any string.
    Device(String),
}

impl CredentialId {
    /// The key-stretching parameters. They are part of the stored format: a change would invalidate every registered
    /// credential.
    pub(crate) fn stretching(&self, secret: &[u8]) -> Argon2<'static> {
        let (memory_kib, passes) = match self {
            CredentialId::Password if is_test_password(secret) => (Params::MIN_M_COST, 1),
            // RFC 9106's second recommendation with a parallelism of 1. It takes about 0.1 s.
            CredentialId::Password => (64 * 1024, 3),
            // 32 random bytes cannot be guessed, so there is nothing to slow down.
            CredentialId::Device(_) => (Params::MIN_M_COST, 1),
        };
        let params = Params::new(memory_kib, passes, 1, None).expect("constants within Argon2's bounds");
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
    }
}

/// Tests log in thousands of times, and mostly skip Argon2's cost.
#[cfg(feature = "simulation")]
fn is_test_password(password: &[u8]) -> bool {
    crate::virtual_world::is_on() || password.starts_with(b"unstretched test password")
}

#[cfg(not(feature = "simulation"))]
fn is_test_password(_: &[u8]) -> bool {
    false
}

impl fmt::Display for CredentialId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CredentialId::Password => f.write_str("password"),
            CredentialId::Device(id) => write!(f, "device {id}"),
        }
    }
}

/// Encodes a user and a credential unambiguously, to bind logins and wrapped keys to both.
pub(crate) fn bound_identity(user: &str, credential: &CredentialId) -> Vec<u8> {
    let (number, id) = match credential {
        CredentialId::Password => (0, ""),
        CredentialId::Device(id) => (1, id.as_str()),
    };
    let mut identity = vec![number];
    identity.extend_from_slice(&(user.len() as u32).to_le_bytes());
    identity.extend_from_slice(user.as_bytes());
    identity.extend_from_slice(id.as_bytes());
    identity
}
