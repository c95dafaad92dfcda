//! Encrypts file content, names chunks and wraps their keys.
//!
//! The writing client compresses content if that helps, and encrypts it once under a single-use key. The content stays
//! encrypted in Kafka, on the server's disk and in disk caches. Each extent that references a chunk carries its key
//! ([`WrappedKey`]), so cloning and key rotation do not rewrite content. Small values (xattrs, symlink targets) are
//! encrypted directly under the namespace's key ([`SealedValue`]).
//!
//! Content is authenticated before it is decompressed, and never decompresses to more than [`CHUNK_BYTES`].

mod blocks;
mod excerpt;
mod frames;

pub use blocks::{BlockHashes, BlockSet};
pub use excerpt::{Encoding, Excerpt};

use crate::frame::{Frame, Kind, TAG_BYTES};
use crate::ids::{Epoch, NamespaceId, Position, SessionId};
use crate::keys::{ClusterKey, NamespaceKey};
use crate::log::{MAX_RECORD_BYTES, Topic};
use crate::seal::{
    BLOB_OVERHEAD_BYTES, Context, Direction, Head, Key, SealError, Sealed, decrypt_hashed, hash_of, open_blob, random,
    seal_blob, seal_hashed,
};
use bytes::Bytes;
use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use openssl::error::ErrorStack;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::fmt;
use std::sync::LazyLock;
use zeroize::{Zeroize, ZeroizeOnDrop};

/// The maximum plaintext size of a chunk.
pub const CHUNK_BYTES: usize = 512 * 1024;

/// The maximum plaintext size of content that is sent inside its request. Larger content is uploaded first, and later
/// changes to the file wait for that upload.
pub const INLINE_BYTES: usize = 256 * 1024;

/// The maximum overhead of encryption: the format byte and the tag.
pub const SEALED_OVERHEAD_BYTES: usize = 1 + TAG_BYTES;

/// The maximum size of an encrypted chunk.
pub const SEALED_MAX_BYTES: usize = CHUNK_BYTES + SEALED_OVERHEAD_BYTES;

/// The size of an encrypted empty chunk.
pub const SEALED_MIN_BYTES: usize = SEALED_OVERHEAD_BYTES;

const _: () = assert!(SEALED_MAX_BYTES + 1024 < MAX_RECORD_BYTES);

/// Identifies an encrypted chunk by its log position, its uploader and its BLAKE3 hash. Extents reference a chunk by
/// this name, and the hash prevents substitution.
///
/// The encoding has [`ChunkName::BYTES`] bytes and sorts in the same order as the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(
    try_from = "serde_bytes::ByteArray<{ ChunkName::BYTES }>",
    into = "serde_bytes::ByteArray<{ ChunkName::BYTES }>"
)]
pub struct ChunkName {
    /// [`Topic::Chunks`], or [`Topic::Requests`] for content that came inside a request.
    pub topic: Topic,
    pub epoch: Epoch,
    pub partition: u32,
    pub offset: u64,
    /// Distinguishes the inline chunks of one record. As in a [`Position`], the high bits are the frame; the low bits
    /// are the piece within its payload. 0 in the `chunks` topic.
    pub index: u32,
    /// The session that uploaded the chunk.
    pub session: SessionId,
    /// BLAKE3 of the sealed content.
    pub hash: [u8; 32],
}

/// The bytes do not encode a [`ChunkName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid chunk name: the topic {topic} holds no content")]
pub struct ChunkNameError {
    topic: u8,
}

impl ChunkName {
    /// The name of inline content: piece number `piece` in the payload of the request at position `request`.
    pub fn inline(request: Position, piece: u32, session: SessionId, hash: [u8; 32]) -> ChunkName {
        let Position { epoch, partition, offset, index } = request;
        ChunkName { topic: Topic::Requests, epoch, partition, offset, index: index + piece, session, hash }
    }

    /// The encoded size. Bytes per field: topic 1, epoch 4, partition 4, offset 8, index 4, session 16, hash 32.
    /// Numbers are big-endian.
    pub const BYTES: usize = 1 + 4 + 4 + 8 + 4 + 16 + 32;

    pub fn to_bytes(self) -> [u8; ChunkName::BYTES] {
        let mut out = [0; ChunkName::BYTES];
        out[0] = self.topic as u8;
        out[1..5].copy_from_slice(&self.epoch.0.to_be_bytes());
        out[5..9].copy_from_slice(&self.partition.to_be_bytes());
        out[9..17].copy_from_slice(&self.offset.to_be_bytes());
        out[17..21].copy_from_slice(&self.index.to_be_bytes());
        out[21..37].copy_from_slice(&self.session.0);
        out[37..69].copy_from_slice(&self.hash);
        out
    }

    pub fn from_bytes(bytes: &[u8; ChunkName::BYTES]) -> Result<ChunkName, ChunkNameError> {
        fn part<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
            bytes[at..at + N].try_into().expect("the range has the array's length")
        }
        Ok(ChunkName {
            topic: [Topic::Requests, Topic::Chunks]
                .into_iter()
                .find(|t| *t as u8 == bytes[0])
                .ok_or(ChunkNameError { topic: bytes[0] })?,
            epoch: Epoch(u32::from_be_bytes(part(bytes, 1))),
            partition: u32::from_be_bytes(part(bytes, 5)),
            offset: u64::from_be_bytes(part(bytes, 9)),
            index: u32::from_be_bytes(part(bytes, 17)),
            session: SessionId(part(bytes, 21)),
            hash: part(bytes, 37),
        })
    }

    /// The chunk's log position. Positions are comparable only within one topic.
    pub fn position(&self) -> Position {
        Position { epoch: self.epoch, partition: self.partition, offset: self.offset, index: self.index }
    }
}

impl From<ChunkName> for serde_bytes::ByteArray<{ ChunkName::BYTES }> {
    fn from(name: ChunkName) -> Self {
        name.to_bytes().into()
    }
}

impl TryFrom<serde_bytes::ByteArray<{ ChunkName::BYTES }>> for ChunkName {
    type Error = ChunkNameError;
    fn try_from(bytes: serde_bytes::ByteArray<{ ChunkName::BYTES }>) -> Result<ChunkName, ChunkNameError> {
        ChunkName::from_bytes(&bytes)
    }
}

impl fmt::Display for ChunkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} of {}", self.topic.suffix(), self.position(), self.session)
    }
}

/// The key of one chunk. It encrypts once, and afterwards only decrypts or compares content.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct ContentKey([u8; 32]);

impl fmt::Debug for ContentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ContentKey(..)")
    }
}

/// Why content or its key cannot be encrypted or decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    #[error("{bytes} bytes exceed the chunk size limit of {CHUNK_BYTES}")]
    TooLarge { bytes: usize },
    #[error("the content failed authentication: it is damaged, was replaced, or uses another key")]
    Forged,
    /// Authentic but not decodable: the writer is faulty or has another version.
    #[error("the content is authentic but malformed: {reason}")]
    Malformed { reason: &'static str },
    #[error("encrypted under namespace key epoch {needed}, but the available key is for epoch {have}")]
    KeyEpoch { needed: u32, have: u32 },
}

/// First byte of the plaintext: the rest is the content itself.
const FORMAT_RAW: u8 = 0;
/// First byte of the plaintext: then the content's length (u32, little-endian), then zstd frames.
const FORMAT_ZSTD: u8 = 1;
const ZSTD_PREFIX_BYTES: usize = 1 + 4;
const ZSTD_LEVEL: i32 = 1;

/// The size of the sample that is compressed first, to skip incompressible content cheaply.
const SAMPLE_BYTES: usize = 16 * 1024;

/// The nonce of all content. AES-GCM forbids reusing a pair of key and nonce. Each key is random and encrypts a single
/// message, so the nonce can be fixed.
const CONTENT_NONCE: [u8; 12] = [0; 12];

/// Seals at most [`CHUNK_BYTES`] of content under a fresh key, compressed if that saves a sixteenth.
pub fn seal_content(plain: &[u8]) -> Result<(Vec<u8>, ContentKey), ContentError> {
    if plain.len() > CHUNK_BYTES {
        return Err(ContentError::TooLarge { bytes: plain.len() });
    }
    let key = ContentKey(random());
    Ok((seal_with(&key, plain, None), key))
}

/// Whether the chunk with this key and hash holds `plain`, without having the chunk.
///
/// `true` is certain. `false` can also mean that the writer compressed the same content differently.
pub fn has_content(key: &ContentKey, hash: &[u8; 32], plain: &[u8]) -> bool {
    // This reuses the key and nonce, so neither the ciphertext nor its hash may leave this function.
    let matches = |frame_bytes| blake3::hash(&seal_with(key, plain, frame_bytes)) == *hash;
    // Releases before 0.2 have stored only large frames.
    plain.len() <= CHUNK_BYTES && (matches(None) || plain.len() > INLINE_BYTES && matches(Some(frames::LARGE_BYTES)))
}

fn seal_with(key: &ContentKey, plain: &[u8], frame_bytes: Option<usize>) -> Vec<u8> {
    let sealed = match compressed(plain, frame_bytes) {
        Some(text) => encrypt(key, &[&text]),
        None => encrypt(key, &[&[FORMAT_RAW], plain]),
    };
    sealed.expect("the cipher takes any text of a chunk's size")
}

/// Decrypts and decompresses a chunk. The result has at most [`CHUNK_BYTES`].
pub fn open_content(key: &ContentKey, sealed: &[u8]) -> Result<Bytes, ContentError> {
    if sealed.len() > SEALED_MAX_BYTES {
        return Err(ContentError::TooLarge { bytes: sealed.len() });
    }
    let (text, tag) = sealed.split_last_chunk::<TAG_BYTES>().ok_or(ContentError::Forged)?;
    let text = decrypt(key, text, tag).map_err(|_| ContentError::Forged)?;
    match text.first() {
        Some(&FORMAT_RAW) => Ok(Bytes::from(text).slice(1..)),
        Some(&FORMAT_ZSTD) => decompressed(&text).map(Bytes::from),
        _ => Err(ContentError::Malformed { reason: "an unknown format" }),
    }
}

// Content uses the AES-256-GCM of OpenSSL, which the Kafka client already links. On chunks it is five times as fast as
// the pure-Rust implementation.

/// The cipher is fetched once. OpenSSL would otherwise look it up for each key, which is slower than encrypting 4 KiB.
static AES_GCM: LazyLock<Cipher> =
    LazyLock::new(|| Cipher::fetch(None, "AES-256-GCM", None).expect("the OpenSSL that is built in has it"));

/// Encrypts the concatenation of `parts`, without copying them first, and appends the tag.
fn encrypt(key: &ContentKey, parts: &[&[u8]]) -> Result<Vec<u8>, ErrorStack> {
    let mut cipher = CipherCtx::new()?;
    cipher.encrypt_init(Some(&AES_GCM), Some(&key.0), Some(&CONTENT_NONCE))?;
    let mut sealed = Vec::with_capacity(parts.iter().map(|part| part.len()).sum::<usize>() + TAG_BYTES);
    for part in parts {
        append_output(&mut cipher, part, &mut sealed)?;
    }
    cipher.cipher_final(&mut [])?;
    let mut tag = [0; TAG_BYTES];
    cipher.tag(&mut tag)?;
    sealed.extend_from_slice(&tag);
    Ok(sealed)
}

fn decrypt(key: &ContentKey, text: &[u8], tag: &[u8; TAG_BYTES]) -> Result<Vec<u8>, ErrorStack> {
    let mut cipher = CipherCtx::new()?;
    cipher.decrypt_init(Some(&AES_GCM), Some(&key.0), Some(&CONTENT_NONCE))?;
    let mut plain = Vec::with_capacity(text.len());
    append_output(&mut cipher, text, &mut plain)?;
    cipher.set_tag(tag)?;
    cipher.cipher_final(&mut [])?;
    Ok(plain)
}

/// Grows `output` in steps that fit the CPU cache. jemalloc zeroes a large `vec![0; n]` by returning its pages to the
/// kernel, which then costs a page fault for every 4 KiB.
fn append_output(cipher: &mut CipherCtx, input: &[u8], output: &mut Vec<u8>) -> Result<(), ErrorStack> {
    const STEP_BYTES: usize = 16 << 10;
    input.chunks(STEP_BYTES).try_for_each(|step| cipher.cipher_update_vec(step, output).map(drop))
}

thread_local! {
    // Reused, because creating a zstd context costs more than compressing a small chunk.
    static COMPRESSOR: RefCell<zstd::bulk::Compressor<'static>> =
        RefCell::new(zstd::bulk::Compressor::new(ZSTD_LEVEL).expect("only a lack of memory prevents it"));
    static DECOMPRESSOR: RefCell<zstd::bulk::Decompressor<'static>> =
        RefCell::new(zstd::bulk::Decompressor::new().expect("only a lack of memory prevents it"));
}

/// The compressed plaintext with its prefix, or `None` if
/// that would save less than a sixteenth.
fn compressed(plain: &[u8], mut frame_bytes: Option<usize>) -> Option<Vec<u8>> {
    // The largest output that is worth keeping. zstd stops when its output buffer is full.
    let max_output = |bytes: usize| (bytes - bytes / 16).saturating_sub(ZSTD_PREFIX_BYTES);
    COMPRESSOR.with_borrow_mut(|zstd| {
        if plain.len() > 2 * SAMPLE_BYTES {
            let mut scratch = [0; SAMPLE_BYTES];
            let bytes =
                zstd.compress_to_buffer(&plain[..SAMPLE_BYTES], &mut scratch[..max_output(SAMPLE_BYTES)]).ok()?;
            // A small read downloads a whole frame, and content that hardly compresses gains nothing from a large one.
            frame_bytes = frame_bytes.or((bytes > SAMPLE_BYTES / 4 * 3).then_some(frames::SMALL_BYTES));
        }
        let capacity = max_output(plain.len());
        // Not `vec![0; n]`: see `append_output`.
        let mut text = Vec::with_capacity(ZSTD_PREFIX_BYTES + capacity);
        text.push(FORMAT_ZSTD);
        text.extend_from_slice(&(plain.len() as u32).to_le_bytes());
        kfs_codec::append_zeros(&mut text, capacity);
        let out = &mut text[ZSTD_PREFIX_BYTES..];
        let bytes = match plain.len() > INLINE_BYTES {
            true => frames::compress(zstd, plain, frame_bytes.unwrap_or(frames::LARGE_BYTES), out)?,
            false => zstd.compress_to_buffer(plain, out).ok()?,
        };
        text.truncate(ZSTD_PREFIX_BYTES + bytes);
        Some(text)
    })
}

/// Decompresses an authenticated plaintext that starts with [`FORMAT_ZSTD`].
fn decompressed(text: &[u8]) -> Result<Vec<u8>, ContentError> {
    let (prefix, frame) = text
        .split_first_chunk::<ZSTD_PREFIX_BYTES>()
        .ok_or(ContentError::Malformed { reason: "its length is missing" })?;
    let bytes = u32::from_le_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
    if bytes > CHUNK_BYTES {
        return Err(ContentError::TooLarge { bytes });
    }
    let mut plain: Vec<u8> = Vec::with_capacity(bytes);
    // The buffer bounds what is written, whatever the zstd frame says about itself.
    match DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress_to_buffer(frame, &mut plain)) {
        Ok(written) if written == bytes => Ok(plain),
        _ => Err(ContentError::Malformed { reason: "it does not decompress to its length" }),
    }
}

/// A [`ContentKey`], encrypted under one key generation of a namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WrappedKey {
    pub key_epoch: u32,
    /// The nonce (24 bytes), the encrypted key (32) and the tag (16).
    #[serde(with = "serde_bytes")]
    pub wrapped: [u8; WrappedKey::BYTES],
}

impl WrappedKey {
    pub const BYTES: usize = 32 + BLOB_OVERHEAD_BYTES;

    const PURPOSE: &str = "kfs content key v1";

    /// Encrypts a chunk's key for extents of this namespace. The result is bound to the chunk's hash, so it cannot be
    /// used for another chunk.
    pub fn wrap(under: &NamespaceKey, namespace: NamespaceId, hash: &[u8; 32], key: &ContentKey) -> WrappedKey {
        let data = WrappedKey::associated_data(namespace, under.epoch, hash);
        let wrapped = seal_blob(&under.wrapping_key(), WrappedKey::PURPOSE, &data, &key.0);
        WrappedKey {
            key_epoch: under.epoch,
            wrapped: wrapped.try_into().expect("a key of 32 bytes gives a blob of a fixed length"),
        }
    }

    /// Decrypts the chunk's key. `under` must have the generation [`WrappedKey::key_epoch`].
    pub fn unwrap(
        &self,
        under: &NamespaceKey,
        namespace: NamespaceId,
        hash: &[u8; 32],
    ) -> Result<ContentKey, ContentError> {
        check_key_epoch(self.key_epoch, under)?;
        let data = WrappedKey::associated_data(namespace, self.key_epoch, hash);
        let plain = open_blob(&under.wrapping_key(), WrappedKey::PURPOSE, &data, &self.wrapped)
            .map_err(|_| ContentError::Forged)?;
        Ok(ContentKey(plain[..].try_into().expect("a wrapped key's length is fixed")))
    }

    fn associated_data(namespace: NamespaceId, key_epoch: u32, hash: &[u8; 32]) -> [u8; 40] {
        let mut data = [0; 40];
        data[..4].copy_from_slice(&namespace.0.to_le_bytes());
        data[4..8].copy_from_slice(&key_epoch.to_le_bytes());
        data[8..].copy_from_slice(hash);
        data
    }
}

/// The kind of a [`SealedValue`]. It is authenticated, so a value cannot be presented as another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValuePurpose {
    Xattr,
    SymlinkTarget,
}

impl ValuePurpose {
    fn name(self) -> &'static str {
        match self {
            ValuePurpose::Xattr => "kfs xattr v1",
            ValuePurpose::SymlinkTarget => "kfs symlink v1",
        }
    }
}

/// A small value, encrypted directly under one key generation of a namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SealedValue {
    pub key_epoch: u32,
    /// The nonce (24 bytes), the encrypted value and the tag (16 bytes).
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
}

impl SealedValue {
    /// The size that encryption adds to a value.
    pub const OVERHEAD_BYTES: usize = BLOB_OVERHEAD_BYTES;

    pub fn seal(under: &NamespaceKey, namespace: NamespaceId, purpose: ValuePurpose, plain: &[u8]) -> SealedValue {
        let data = SealedValue::associated_data(namespace, under.epoch);
        SealedValue { key_epoch: under.epoch, sealed: seal_blob(&under.value_key(), purpose.name(), &data, plain) }
    }

    /// Decrypts the value. `under` must have the generation [`SealedValue::key_epoch`].
    pub fn open(
        &self,
        under: &NamespaceKey,
        namespace: NamespaceId,
        purpose: ValuePurpose,
    ) -> Result<Vec<u8>, ContentError> {
        check_key_epoch(self.key_epoch, under)?;
        let data = SealedValue::associated_data(namespace, self.key_epoch);
        match open_blob(&under.value_key(), purpose.name(), &data, &self.sealed) {
            Ok(mut plain) => Ok(std::mem::take(&mut *plain)),
            Err(_) => Err(ContentError::Forged),
        }
    }

    /// The length of the plaintext, or 0 if the ciphertext is too short to be valid.
    pub fn plain_bytes(&self) -> usize {
        self.sealed.len().saturating_sub(SealedValue::OVERHEAD_BYTES)
    }

    fn associated_data(namespace: NamespaceId, key_epoch: u32) -> [u8; 8] {
        let mut data = [0; 8];
        data[..4].copy_from_slice(&namespace.0.to_le_bytes());
        data[4..].copy_from_slice(&key_epoch.to_le_bytes());
        data
    }
}

fn check_key_epoch(needed: u32, key: &NamespaceKey) -> Result<(), ContentError> {
    match key.epoch == needed {
        true => Ok(()),
        false => Err(ContentError::KeyEpoch { needed, have: key.epoch }),
    }
}

/// The body of a chunk's record. It is an empty struct so that later versions can add fields.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct ChunkBody {}

/// The session that uploads a chunk, and the chunk's destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Uploader {
    pub session: SessionId,
    pub namespace: NamespaceId,
    pub epoch: Epoch,
    /// The namespace's partition of the `chunks` topic.
    pub partition: u32,
}

/// Builds the record that uploads encrypted content to `chunks`. `chunk_key` is the session's
/// [`ClusterKey::chunk_key`]. The chunk's name needs the payload hash and the offset that Kafka assigns.
pub fn chunk_record(chunk_key: &Key, uploader: &Uploader, sealed: &[u8], hash: [u8; 32]) -> Result<Sealed, SealError> {
    let head = Head {
        kind: Kind::Chunk,
        namespace: uploader.namespace,
        epoch: uploader.epoch,
        sender: uploader.session.0,
        number: 0,
    };
    seal_hashed(chunk_key, &head, &chunk_context(uploader.partition), &ChunkBody {}, sealed, hash)
}

/// Authenticates a record from this partition of `chunks`, and returns the hash for its name and the block hashes.
/// Needs no state, because the state machine decides later who may reference the chunk.
pub fn verify_chunk_blocks(
    frame: &Frame,
    cluster: &ClusterKey,
    partition: u32,
) -> Result<([u8; 32], Option<BlockHashes>), SealError> {
    let header = frame.header();
    let plausible = SEALED_MIN_BYTES..=SEALED_MAX_BYTES;
    if header.kind != Kind::Chunk || !plausible.contains(&(header.payload_bytes as usize)) {
        return Err(SealError::Forged);
    }
    let key = cluster.chunk_key(SessionId(header.sender));
    let blocks = BlockHashes::of(&frame.payload());
    let hash = blocks.as_ref().map_or_else(|| hash_of(&frame.payload()), BlockHashes::root);
    decrypt_hashed::<ChunkBody>(&key, frame, &chunk_context(partition), hash)?;
    Ok((hash, blocks))
}

fn chunk_context(partition: u32) -> Context {
    Context { direction: Direction::ToServer, topic: Topic::Chunks, partition, answers: None }
}

#[cfg(test)]
mod tests;
