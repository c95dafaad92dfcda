//! Authenticated encryption ("sealing") with XChaCha20-Poly1305.
//!
//! A record's body is encrypted. Its header, payload hash, direction, topic and partition are associated data, and so
//! is the request's hash in a reply. A record therefore cannot be forged, altered or moved to another topic, partition
//! or request. Nonces are 24 random bytes, which makes collisions negligible. They never derive from sequence numbers,
//! because a resent number may carry other content.
//!
//! The payload is only authenticated: it is an encrypted chunk (`chunk.rs`) or blob already. [`seal_blob`] encrypts
//! small values outside a record's body.

mod compressed;

use crate::frame::{Frame, FrameError, HEADER_BYTES, Header, Kind, TAG_BYTES};
use crate::ids::{Epoch, NamespaceId};
use crate::log::{MAX_RECORD_BYTES, Topic};
use crate::msgpack;
pub use crate::random::random;
use bytes::Bytes;
pub use compressed::{open_reply, seal_compressed};
use kfs_codec::cipher;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

/// Bytes of a nonce.
pub const NONCE_BYTES: usize = 24;

/// The size that [`seal_blob`] adds to its plaintext.
pub const BLOB_OVERHEAD_BYTES: usize = NONCE_BYTES + TAG_BYTES;

/// A 32-byte symmetric key. It is wiped when dropped and hidden from `Debug`. Serialise it only into encrypted bodies,
/// such as tickets, or into the server's state.
#[derive(Clone, Zeroize, ZeroizeOnDrop, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Key(#[serde(with = "serde_bytes")] [u8; 32]);

impl Key {
    pub fn from_bytes(bytes: [u8; 32]) -> Key {
        Key(bytes)
    }

    /// Generates a random key.
    pub fn random() -> Key {
        Key(random())
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Derives a subkey. `context` must be unique to the purpose, and `input` must have a fixed length for each
    /// context.
    pub fn derive(&self, context: &'static str, input: &[u8]) -> Key {
        derive_key(context, &[&self.0, input])
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// BLAKE3's key derivation over the concatenation of `material`.
pub(crate) fn derive_key(context: &'static str, material: &[&[u8]]) -> Key {
    let mut hasher = blake3::Hasher::new_derive_key(context);
    for part in material {
        hasher.update(part);
    }
    Key(*hasher.finalize().as_bytes())
}

/// A record's direction. It is authenticated, so a record cannot be reflected to its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Direction {
    ToServer = 1,
    ToClient = 2,
    /// A server's own record in the log.
    ServerToLog = 3,
}

/// The associated data that a reader knows independently of the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    pub direction: Direction,
    pub topic: Topic,
    pub partition: u32,
    /// In a reply, the [`Frame::hash`] of its request.
    pub answers: Option<[u8; 32]>,
}

/// The header fields that a record's writer chooses; the rest follows from its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub kind: Kind,
    pub namespace: NamespaceId,
    pub epoch: Epoch,
    pub sender: [u8; 16],
    pub number: u64,
}

/// A record ready to be appended.
#[derive(Clone, Debug)]
pub struct Sealed {
    pub record: Bytes,
    /// BLAKE3 of the payload, which is also part of a chunk's name.
    pub payload_hash: [u8; 32],
}

/// An authentic record's content.
#[derive(Clone, Debug)]
pub struct Opened<T> {
    pub body: T,
    /// BLAKE3 of the payload, which is also part of a chunk's name.
    pub payload_hash: [u8; 32],
}

/// Why encryption or decryption failed.
#[derive(Debug, thiserror::Error)]
pub enum SealError {
    /// The record is not a well-formed frame.
    #[error(transparent)]
    Malformed(#[from] FrameError),
    /// Forged, damaged, moved from elsewhere, or under another key. Such records
    /// are counted and skipped.
    #[error("failed authentication: forged, damaged, misplaced, or encrypted with another key")]
    Forged,
    /// The record is authentic, but this program cannot decode it. It must not be skipped.
    #[error("authentic, but cannot be decoded (written by another version of kfs?): {reason}")]
    Unreadable { reason: String },
    #[error("the encrypted record would have {bytes} bytes; the limit is {MAX_RECORD_BYTES}")]
    TooLarge { bytes: usize },
    /// A bug of the caller: a body that MessagePack cannot express.
    #[error("cannot encode the body: {reason}")]
    Unwritable { reason: String },
}

/// Builds a record from an encrypted body, as MessagePack with named fields, and an unchanged payload. Fails only if
/// the record is too large or the body cannot be encoded.
pub fn seal<T: Serialize + ?Sized>(
    key: &Key,
    head: &Head,
    context: &Context,
    body: &T,
    payload: &[u8],
) -> Result<Sealed, SealError> {
    seal_hashed(key, head, context, body, payload, hash_of(payload))
}

/// [`seal`] for a payload whose BLAKE3 is known already, which halves the work for content.
/// With a wrong `payload_hash`, the record fails authentication.
pub fn seal_hashed<T: Serialize + ?Sized>(
    key: &Key,
    head: &Head,
    context: &Context,
    body: &T,
    payload: &[u8],
    payload_hash: [u8; 32],
) -> Result<Sealed, SealError> {
    seal_with_nonce(key, head, context, body, payload, payload_hash, random())
}

fn seal_with_nonce<T: Serialize + ?Sized>(
    key: &Key,
    head: &Head,
    context: &Context,
    body: &T,
    payload: &[u8],
    payload_hash: [u8; 32],
    nonce: [u8; NONCE_BYTES],
) -> Result<Sealed, SealError> {
    // The body is encoded and encrypted in place, and the payload is copied only once.
    let mut record = Vec::with_capacity(HEADER_BYTES + INITIAL_BODY_CAPACITY + TAG_BYTES + payload.len());
    record.resize(HEADER_BYTES, 0);
    rmp_serde::encode::write_named(&mut record, body)
        .map_err(|error| SealError::Unwritable { reason: error.to_string() })?;
    encrypt_record(key, head, context, record, payload, payload_hash, nonce)
}

/// `record` holds space for the header, then the body. Not generic, so that it is compiled once for all body types.
fn encrypt_record(
    key: &Key,
    head: &Head,
    context: &Context,
    mut record: Vec<u8>,
    payload: &[u8],
    payload_hash: [u8; 32],
    nonce: [u8; NONCE_BYTES],
) -> Result<Sealed, SealError> {
    let bytes = record.len() + TAG_BYTES + payload.len();
    if bytes > MAX_RECORD_BYTES {
        return Err(SealError::TooLarge { bytes });
    }
    let header = Header {
        kind: head.kind,
        namespace: head.namespace,
        body_bytes: (record.len() - HEADER_BYTES + TAG_BYTES) as u32,
        payload_bytes: payload.len() as u32,
        epoch: head.epoch,
        sender: head.sender,
        number: head.number,
        nonce,
    }
    .encode();
    record[..HEADER_BYTES].copy_from_slice(&header);
    let tag =
        cipher::encrypt(&key.0, &nonce, &associated_data(&header, context, &payload_hash), &mut record[HEADER_BYTES..]);
    record.extend_from_slice(&tag);
    record.extend_from_slice(payload);
    Ok(Sealed { record: record.into(), payload_hash })
}

/// The initial capacity for a body. A larger body costs a reallocation.
const INITIAL_BODY_CAPACITY: usize = 512;

/// Authenticates a record and its payload in `context`, then decrypts and decodes its body.
pub fn open<T: DeserializeOwned + Send>(key: &Key, frame: &Frame, context: &Context) -> Result<Opened<T>, SealError> {
    decrypt_hashed(key, frame, context, hash_of(&frame.payload()))
}

/// [`open`] for a caller that has computed `payload_hash` from this frame's payload.
pub(crate) fn decrypt_hashed<T: DeserializeOwned + Send>(
    key: &Key,
    frame: &Frame,
    context: &Context,
    payload_hash: [u8; 32],
) -> Result<Opened<T>, SealError> {
    let body = decrypt_record(key, frame, context, payload_hash)?;
    Ok(Opened { body: read_body(&body)?, payload_hash })
}

/// Not generic, like [`encrypt_record`].
fn decrypt_record(
    key: &Key,
    frame: &Frame,
    context: &Context,
    payload_hash: [u8; 32],
) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let (text, tag) = frame.body().split_last_chunk::<TAG_BYTES>().ok_or(SealError::Forged)?;
    let header = frame.header_bytes().try_into().expect("a frame has a whole header");
    let mut body = text.to_vec();
    cipher::decrypt(&key.0, &frame.header().nonce, &associated_data(header, context, &payload_hash), &mut body, tag)
        .map_err(|_| SealError::Forged)?;
    Ok(Zeroizing::new(body))
}

/// Parses a record and decrypts it with [`open`].
pub fn open_record<T: DeserializeOwned + Send>(
    key: &Key,
    record: Bytes,
    context: &Context,
) -> Result<(Frame, Opened<T>), SealError> {
    let frame = Frame::parse(record)?;
    let opened = open(key, &frame, context)?;
    Ok((frame, opened))
}

fn read_body<T: DeserializeOwned + Send>(bytes: &[u8]) -> Result<T, SealError> {
    msgpack::decode_body(bytes).map_err(|error| SealError::Unreadable { reason: error.to_string() })
}

const ASSOCIATED_BYTES: usize = HEADER_BYTES + 1 + 1 + 4 + 32 + 32;

/// The layout in bytes: header 72, direction 1, topic 1, partition 4, payload hash 32, request hash 32 (zeros unless
/// the record is a reply).
fn associated_data(header: &[u8; HEADER_BYTES], context: &Context, payload_hash: &[u8; 32]) -> [u8; ASSOCIATED_BYTES] {
    let mut out = [0; ASSOCIATED_BYTES];
    out[..72].copy_from_slice(header);
    out[72] = context.direction as u8;
    out[73] = context.topic as u8;
    out[74..78].copy_from_slice(&context.partition.to_le_bytes());
    out[78..110].copy_from_slice(payload_hash);
    out[110..142].copy_from_slice(&context.answers.unwrap_or_default());
    out
}

/// BLAKE3 of a payload.
pub fn hash_of(payload: &[u8]) -> [u8; 32] {
    *blake3::hash(payload).as_bytes()
}

/// Encrypts a small value as `nonce 24 | ciphertext | tag 16`. Decryption needs the same constant `purpose` and the
/// same associated data.
pub fn seal_blob(key: &Key, purpose: &str, associated: &[u8], plain: &[u8]) -> Vec<u8> {
    blob_with_nonce(key, purpose, associated, plain, random())
}

pub(crate) fn blob_with_nonce(
    key: &Key,
    purpose: &str,
    associated: &[u8],
    plain: &[u8],
    nonce: [u8; NONCE_BYTES],
) -> Vec<u8> {
    let mut blob = Vec::with_capacity(plain.len() + BLOB_OVERHEAD_BYTES);
    blob.extend_from_slice(&nonce);
    blob.extend_from_slice(plain);
    let tag = cipher::encrypt(&key.0, &nonce, &blob_associated_data(purpose, associated), &mut blob[NONCE_BYTES..]);
    blob.extend_from_slice(&tag);
    blob
}

/// Decrypts the result of [`seal_blob`]. Any other input gives [`SealError::Forged`].
pub fn open_blob(key: &Key, purpose: &str, associated: &[u8], blob: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let (nonce, rest) = blob.split_first_chunk::<NONCE_BYTES>().ok_or(SealError::Forged)?;
    let (text, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or(SealError::Forged)?;
    let mut plain = Zeroizing::new(text.to_vec());
    cipher::decrypt(&key.0, nonce, &blob_associated_data(purpose, associated), &mut plain, tag)
        .map_err(|_| SealError::Forged)?;
    Ok(plain)
}

/// [`seal_blob`] of a value, as MessagePack with named fields.
pub fn seal_blob_of<T: Serialize>(
    key: &Key,
    purpose: &str,
    associated: &[u8],
    value: &T,
) -> Result<Vec<u8>, SealError> {
    let mut plain = Zeroizing::new(Vec::with_capacity(INITIAL_BODY_CAPACITY));
    rmp_serde::encode::write_named(&mut *plain, value)
        .map_err(|error| SealError::Unwritable { reason: error.to_string() })?;
    Ok(seal_blob(key, purpose, associated, &plain))
}

/// Decrypts and decodes the result of [`seal_blob_of`].
pub fn open_blob_of<T: DeserializeOwned + Send>(
    key: &Key,
    purpose: &str,
    associated: &[u8],
    blob: &[u8],
) -> Result<T, SealError> {
    read_body(&open_blob(key, purpose, associated, blob)?)
}

/// Prefixes the purpose with its length, so that its boundary with the associated data is unambiguous.
fn blob_associated_data(purpose: &str, associated: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(4 + purpose.len() + associated.len());
    out.extend_from_slice(&(purpose.len() as u32).to_le_bytes());
    out.extend_from_slice(purpose.as_bytes());
    out.extend_from_slice(associated);
    out
}

#[cfg(test)]
mod tests;
