//! The login, and its results: the user's keys and the parameters of a session.

mod keys;
mod known_keys;
mod opaque;
mod trust;

pub use keys::{ContentKeys, KeyError, SealedContent, part};
pub use known_keys::{KnownKeys, Subject, state_dir};
pub use opaque::{LoggedIn, login, login_replies, try_login, try_login_with};
pub use trust::{ShareKey, changed_key};

use super::core::SessionLimits;
use proto::chunk::SEALED_MAX_BYTES;
use proto::keys::KeyPair;
use proto::message::Role;
use proto::seal::Key;
use proto::{Epoch, NamespaceId, SessionId};
use std::sync::Arc;
use trust::Trust;

/// The user's namespace, ids and keys, which all sessions of a client share.
pub struct Identity {
    pub namespace: NamespaceId,
    pub uid: u32,
    pub gid: u32,
    pub volatile: bool,
    pub keys: ContentKeys,
    pub pair: KeyPair,
    pub trust: Arc<Trust>,
}

/// One session's keys, partitions and limits.
pub struct Link {
    pub session: SessionId,
    pub key: Key,
    pub chunk_key: Key,
    pub epoch: Epoch,
    pub namespace: NamespaceId,
    pub role: Role,
    pub partition: u32,
    pub replies_partition: u32,
    pub bulk_partition: u32,
    pub(crate) limits: SessionLimits,
    pub window_bytes: u64,
    /// The server's time minus the local steady clock.
    pub server_ahead_ms: i64,
}

impl Link {
    pub fn max_chunks_in_flight(&self) -> usize {
        (self.window_bytes as usize / SEALED_MAX_BYTES).max(1)
    }
}

impl From<LoggedIn> for (Identity, Link, Vec<u8>) {
    fn from(login: LoggedIn) -> Self {
        let done = login.done;
        let link = Link {
            session: done.session,
            key: login.key,
            chunk_key: done.chunk_key,
            epoch: done.epoch,
            namespace: done.namespace,
            role: login.role,
            partition: done.partition,
            replies_partition: done.replies_partition,
            bulk_partition: done.bulk_partition,
            limits: SessionLimits {
                window: done.window_requests as usize,
                // Half, because a slow server makes the client send its requests again.
                window_bytes: done.volatile.then_some(done.window_bytes as usize / 2),
                reference_ttl_ms: done.quote_ms,
            },
            window_bytes: done.window_bytes,
            server_ahead_ms: login.server_ahead_ms,
        };
        let identity = Identity {
            namespace: done.namespace,
            uid: done.uid,
            gid: done.gid,
            volatile: done.volatile,
            keys: login.keys,
            pair: login.pair,
            trust: login.trust,
        };
        (identity, link, done.ticket)
    }
}
