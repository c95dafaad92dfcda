//! The four messages of an OPAQUE login on the `auth` topic. The server stores nothing between them: the client carries
//! its encrypted state (the half-state).
//!
//! Frames of kind `Login` and `LoginAnswer` have the attempt's random id as sender, and the number 1 or 2. Their epoch
//! and namespace are 0, because the client knows neither yet. A reply is bound to the hash of its `Login` frame.
//!
//! Anyone can derive the frames' key ([`crate::login::public_key`]), so their encryption is only a checksum. OPAQUE
//! provides the security, and [`LoginReply::Done`] is encrypted again under the key that it establishes.

use super::admin::{SealedNamespaceKey, UserName};
use crate::ids::{Epoch, LogTime, NamespaceId, Position, SessionId};
use crate::login::CredentialId;
use crate::seal::{Key, SealError, open_blob_of, seal_blob_of};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginRequest {
    /// Sent as frame number 1.
    Start {
        user: UserName,
        credential: CredentialId,
        #[serde(with = "serde_bytes")]
        ke1: Vec<u8>,
        /// The client's [`LoginRequest::PROTOCOL`]. Clients up to 0.1.5 send none.
        #[serde(default)]
        protocol: Option<u32>,
    },
    /// Sent as frame number 2.
    Finish {
        #[serde(with = "serde_bytes")]
        half_state: Vec<u8>,
        #[serde(with = "serde_bytes")]
        ke1: Vec<u8>,
        #[serde(with = "serde_bytes")]
        ke3: Vec<u8>,
    },
}

impl LoginRequest {
    /// Raise this when later servers may need to tell today's clients from earlier ones.
    pub const PROTOCOL: u32 = 1;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginReply {
    Challenge {
        #[serde(with = "serde_bytes")]
        ke2: Vec<u8>,
        #[serde(with = "serde_bytes")]
        half_state: Vec<u8>,
    },
    /// Too many attempts have failed. The client must wait `retry_ms`.
    SlowDown {
        retry_ms: u64,
    },
    /// The login succeeded. Holds the result of [`LoginDone::seal`].
    Done {
        #[serde(with = "serde_bytes")]
        sealed: Vec<u8>,
    },
    Refused,
    /// The server no longer supports the client's protocol. A client that names none could not decode this.
    Upgrade,
}

/// The session parameters and keys that a successful login returns.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LoginDone {
    pub session: SessionId,
    pub epoch: Epoch,
    pub namespace: NamespaceId,
    /// The namespace's partition of `requests`, `chunks` and `reads`.
    pub partition: u32,
    pub replies_partition: u32,
    pub bulk_partition: u32,
    /// A sealed [`Ticket`] for that partition.
    #[serde(with = "serde_bytes")]
    pub ticket: Vec<u8>,
    /// Seals chunk headers, and the server's notice that the session is unknown.
    pub chunk_key: Key,
    /// The user's private key, wrapped under a key from the OPAQUE export key.
    #[serde(with = "serde_bytes")]
    pub wrapped_private_key: Vec<u8>,
    /// Every generation of the namespace's key, encrypted to the user's public key.
    pub namespace_keys: Vec<SealedNamespaceKey>,
    /// `uid` and `gid` are the ids that a root mount shows for [`super::Owner::Namespace`].
    pub uid: u32,
    pub gid: u32,
    /// The broker can lose acknowledged records. A sync then waits for a checkpoint, and the transfer window is small.
    pub volatile: bool,
    /// The maximum number of requests in flight.
    pub window_requests: u32,
    /// The maximum bytes of uploaded chunks that no acknowledged request references yet. Also limits the downloads in
    /// flight.
    pub window_bytes: u64,
    /// How long after a session's end its successors may still reference the chunks that it uploaded.
    pub quote_ms: u64,
    /// The server's clock, in milliseconds since 1970.
    pub server_time_ms: i64,
    /// The cluster's machine version. It is absent from servers up to 0.1.5, and from the login to a share.
    #[serde(default)]
    pub machine_version: Option<u32>,
}

impl LoginDone {
    const PURPOSE: &str = "kfs login done v1";

    /// Encrypts this for [`LoginReply::Done`], under
    /// [`SessionSecret::login_key`](crate::keys::SessionSecret::login_key).
    pub fn seal(&self, login_key: &Key) -> Result<Vec<u8>, SealError> {
        seal_blob_of(login_key, LoginDone::PURPOSE, &self.session.0, self)
    }

    /// Decrypts the result of [`LoginDone::seal`], and checks that it belongs to `session`.
    pub fn open(login_key: &Key, session: SessionId, sealed: &[u8]) -> Result<LoginDone, SealError> {
        let done: LoginDone = open_blob_of(login_key, LoginDone::PURPOSE, &session.0, sealed)?;
        if done.session != session {
            return Err(SealError::Forged);
        }
        Ok(done)
    }
}

/// The right to open a session on one partition, sealed under the cluster key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    pub session: SessionId,
    pub user: UserName,
    pub namespace: NamespaceId,
    pub partition: u32,
    pub epoch: Epoch,
    /// The key for the session's requests and replies on this partition.
    pub key: Key,
    /// The partition's log time when the ticket was issued. A ticket is valid once, within 60 s of log time.
    pub issued: LogTime,
    /// The position in partition 0 of the last change to the user that the login saw. A later decision to end the
    /// user's sessions invalidates the ticket.
    #[serde(default)]
    pub user_seen: Position,
    pub replies_partition: u32,
    pub bulk_partition: u32,
    pub uid: u32,
    pub gid: u32,
}
