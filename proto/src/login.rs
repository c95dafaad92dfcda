//! The client and server steps of an OPAQUE login (RFC 9807: ristretto255, triple Diffie-Hellman, SHA-512, Argon2id).
//! This module sends no messages.
//!
//! The password never leaves the client, and both ends authenticate each other. Each guess against a stored record
//! costs one Argon2 evaluation. An unknown user gets the same replies as a known user with a wrong password.
//!
//! The server stores nothing between its two steps. It sends its state, the *half-state*, to the client, encrypted
//! under the cluster key and valid for [`HALF_STATE_MS`] of log time.
//!
//! Callers validate user names.

mod device;
mod registration;

pub use crate::credential::{CredentialId, Suite};
pub use device::{DeviceCredential, DeviceSecret};
pub use registration::Registration;

use crate::credential::bound_identity;
use crate::ids::{LogTime, SessionId};
use crate::keys::{ClusterKey, ExportKey, SessionSecret};
use crate::random::Source;
use crate::seal::{Key, derive_key, hash_of, open_blob_of, seal_blob_of};
use opaque_ke::{
    ClientLoginFinishParameters, CredentialFinalization, CredentialRequest, CredentialResponse, Identifiers,
    ServerLogin, ServerLoginParameters, ServerRegistration,
};
use serde::{Deserialize, Serialize};

/// How long a login may take between the server's two steps, in milliseconds of log time.
pub const HALF_STATE_MS: u64 = 60_000;

/// The longest password, in bytes.
pub const MAX_PASSWORD_BYTES: usize = 4096;

/// Bound into every registration and login.
const SERVER: &[u8] = b"kfs";
const CONTEXT: &[u8] = b"kfs login v1";

fn identifiers(identity: &[u8]) -> Identifiers<'_> {
    Identifiers { client: Some(identity), server: Some(SERVER) }
}

/// Why a login or a registration failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// To a client, unknown users, removed ones and another cluster's servers look the same.
    #[error("wrong user name or password")]
    WrongPassword,
    #[error("a password has at most {MAX_PASSWORD_BYTES} bytes")]
    PasswordTooLong,
    #[error("the login took longer than {} s; try again", HALF_STATE_MS / 1000)]
    Expired,
    /// Another server started the login. This server is behind it in the log, so its user list may be outdated.
    #[error("the login was started by a server that is further ahead in the log")]
    Ahead,
    #[error("invalid login {0}: damaged, forged, or from another login or cluster")]
    Malformed(&'static str),
    /// The server's own state is damaged, or of another cluster key.
    #[error("the stored credential cannot be used: it is damaged, or was made with another cluster key")]
    Record,
}

/// The result of a registration.
#[derive(Debug)]
pub struct Registered {
    /// The OPAQUE record that servers store.
    pub record: Vec<u8>,
    /// Known only to the client. It encrypts the user's private key.
    pub export_key: ExportKey,
}

/// Registers a credential by running both the client's and the server's steps. Takes as long as a login.
pub fn register(
    cluster: &ClusterKey,
    user: &str,
    credential: &CredentialId,
    password: &[u8],
) -> Result<Registered, LoginError> {
    let (client, message) = Registration::start(password)?;
    client.finish(password, &Registration::respond(cluster, user, credential, &message)?, user, credential)
}

/// The client's side between its two steps.
pub struct ClientLogin {
    state: opaque_ke::ClientLogin<Suite>,
    ke1: Vec<u8>,
}

/// The client's result of a login. The server must still accept `ke3`.
#[derive(Debug)]
pub struct ClientDone {
    /// The last OPAQUE message, for the server.
    pub ke3: Vec<u8>,
    pub session: SessionId,
    pub session_secret: SessionSecret,
    /// Decrypts the user's private key.
    pub export_key: ExportKey,
}

impl ClientLogin {
    /// Begins a login; the bytes are `ke1`, for the server.
    pub fn start(password: &[u8]) -> Result<(ClientLogin, Vec<u8>), LoginError> {
        check_password(password)?;
        let started = opaque_ke::ClientLogin::<Suite>::start(&mut Source, password)
            .map_err(|_| LoginError::Malformed("password"))?;
        let ke1 = started.message.serialize().to_vec();
        Ok((ClientLogin { state: started.state, ke1: ke1.clone() }, ke1))
    }

    /// Processes the server's `ke2`. For a password this blocks for about 0.1 s and uses 64 MiB.
    pub fn finish(
        self,
        password: &[u8],
        ke2: &[u8],
        user: &str,
        credential: &CredentialId,
    ) -> Result<ClientDone, LoginError> {
        let response = CredentialResponse::deserialize(ke2).map_err(|_| LoginError::Malformed("challenge"))?;
        let identity = bound_identity(user, credential);
        let stretching = credential.stretching(password);
        let parameters = ClientLoginFinishParameters::new(Some(CONTEXT), identifiers(&identity), Some(&stretching));
        let done =
            self.state.finish(&mut Source, password, response, parameters).map_err(|_| LoginError::WrongPassword)?;
        let ke3 = done.message.serialize().to_vec();
        Ok(ClientDone {
            session: session_id(&hash_of(&self.ke1), &hash_of(ke2), &hash_of(&ke3)),
            session_secret: SessionSecret::from_opaque(&done.session_key),
            export_key: ExportKey::from_opaque(done.export_key.into()),
            ke3,
        })
    }
}

/// A credential as servers store it.
#[derive(Clone, Copy, Debug)]
pub struct Known<'a> {
    /// See [`Registered::record`].
    pub record: &'a [u8],
    /// Changes whenever the credential does, so that a login begun with an old one can be refused.
    pub version: u64,
}

/// The result of the server's first step.
#[derive(Debug)]
pub struct ServerStarted {
    /// The second OPAQUE message, for the client.
    pub ke2: Vec<u8>,
    /// The server's encrypted state. The client returns it with `ke3`.
    pub half_state: Vec<u8>,
}

/// A server's progress in partition 0, which holds the user accounts.
#[derive(Clone, Copy, Debug, Default)]
pub struct AsOf {
    /// The partition's log time. It stops while nothing in the partition can expire.
    pub time: LogTime,
    pub epoch: crate::Epoch,
    /// The first offset that the server has not applied.
    pub applied: u64,
}

/// The state that the server needs for its second step. All fields but the names that the client sent have a fixed
/// length, so the ciphertext's length reveals nothing.
#[derive(Serialize, Deserialize)]
struct HalfState {
    user: String,
    credential: CredentialId,
    #[serde(with = "serde_bytes")]
    version: [u8; 8],
    #[serde(with = "serde_bytes")]
    issued_ms: [u8; 8],
    #[serde(with = "serde_bytes")]
    epoch: [u8; 4],
    #[serde(with = "serde_bytes")]
    applied: [u8; 8],
    #[serde(with = "serde_bytes")]
    ke1_hash: [u8; 32],
    #[serde(with = "serde_bytes")]
    ke2_hash: [u8; 32],
    #[serde(with = "serde_bytes")]
    opaque: Vec<u8>,
}

const HALF_STATE_PURPOSE: &str = "kfs login half-state v1";

/// The server's first step. `known` is `None` if the user or credential does not exist; the reply does not reveal that.
pub fn server_start(
    cluster: &ClusterKey,
    user: &str,
    credential: &CredentialId,
    known: Option<Known<'_>>,
    ke1: &[u8],
    now: AsOf,
) -> Result<ServerStarted, LoginError> {
    let request = CredentialRequest::deserialize(ke1).map_err(|_| LoginError::Malformed("first message"))?;
    let record = match known {
        Some(known) => Some(ServerRegistration::deserialize(known.record).map_err(|_| LoginError::Record)?),
        None => None,
    };
    let identity = bound_identity(user, credential);
    let parameters = ServerLoginParameters { context: Some(CONTEXT), identifiers: identifiers(&identity) };
    let started = ServerLogin::start(&mut Source, cluster.opaque(), record, request, &identity, parameters)
        .map_err(|_| LoginError::Malformed("first message"))?;
    let ke2 = started.message.serialize().to_vec();
    let half_state = HalfState {
        user: user.to_owned(),
        credential: credential.clone(),
        version: known.map_or(0, |k| k.version).to_le_bytes(),
        issued_ms: now.time.0.to_le_bytes(),
        epoch: now.epoch.0.to_le_bytes(),
        applied: now.applied.to_le_bytes(),
        ke1_hash: hash_of(ke1),
        ke2_hash: hash_of(&ke2),
        opaque: started.state.serialize().to_vec(),
    };
    let half_state = seal_blob_of(&cluster.half_state_key(), HALF_STATE_PURPOSE, &[], &half_state)
        .expect("a struct of strings and bytes can be encoded");
    Ok(ServerStarted { ke2, half_state })
}

/// A verified login. The caller must check that the credential still has this version.
#[derive(Debug)]
pub struct ServerDone {
    pub user: String,
    pub credential: CredentialId,
    pub credential_version: u64,
    pub session: SessionId,
    pub session_secret: SessionSecret,
}

/// The server's second step: any server of the cluster can take it. The same
/// messages give the same session however often they are sent.
pub fn server_finish(
    cluster: &ClusterKey,
    half_state: &[u8],
    ke1: &[u8],
    ke3: &[u8],
    now: AsOf,
) -> Result<ServerDone, LoginError> {
    let half: HalfState = open_blob_of(&cluster.half_state_key(), HALF_STATE_PURPOSE, &[], half_state)
        .map_err(|_| LoginError::Malformed("half-state"))?;
    if half.ke1_hash != hash_of(ke1) {
        return Err(LoginError::Malformed("first message"));
    }
    if (now.epoch.0, now.applied) < (u32::from_le_bytes(half.epoch), u64::from_le_bytes(half.applied)) {
        return Err(LoginError::Ahead);
    }
    let age_ms = now.time.0.checked_sub(u64::from_le_bytes(half.issued_ms)).ok_or(LoginError::Ahead)?;
    if age_ms > HALF_STATE_MS {
        return Err(LoginError::Expired);
    }
    let finalization = CredentialFinalization::deserialize(ke3).map_err(|_| LoginError::Malformed("last message"))?;
    let state = ServerLogin::<Suite>::deserialize(&half.opaque).map_err(|_| LoginError::Malformed("half-state"))?;
    let identity = bound_identity(&half.user, &half.credential);
    let parameters = ServerLoginParameters { context: Some(CONTEXT), identifiers: identifiers(&identity) };
    let done = state.finish(finalization, parameters).map_err(|_| LoginError::WrongPassword)?;
    Ok(ServerDone {
        credential_version: u64::from_le_bytes(half.version),
        session: session_id(&half.ke1_hash, &half.ke2_hash, &hash_of(ke3)),
        session_secret: SessionSecret::from_opaque(&done.session_key),
        user: half.user,
        credential: half.credential,
    })
}

/// The key for login frames. Anyone can derive it, so it only detects corruption; OPAQUE provides the security.
pub fn public_key() -> Key {
    derive_key("kfs 2026-11 login frames v1", &[])
}

/// Derives the session id from the login's transcript, so that neither side can choose it.
fn session_id(ke1_hash: &[u8; 32], ke2_hash: &[u8; 32], ke3_hash: &[u8; 32]) -> SessionId {
    let hash = derive_key("kfs 2026-11 session id v1", &[ke1_hash, ke2_hash, ke3_hash]);
    SessionId(hash.as_bytes()[..16].try_into().expect("16 bytes"))
}

fn check_password(password: &[u8]) -> Result<(), LoginError> {
    match password.len() {
        0..=MAX_PASSWORD_BYTES => Ok(()),
        _ => Err(LoginError::PasswordTooLong),
    }
}

#[cfg(test)]
mod tests;
