//! Reads and writes file content, for mounts, commands, sync and the library.
//!
//! Callers choose what to transfer and when. This module decides which thread encrypts, what travels inside a request,
//! and which blocks of a chunk a small read needs.

mod reader;

pub use crate::transfer::Throttle;
pub use reader::{ExtentReader, MAX_WINDOW};

use crate::{CallError, Client, KeyError, Partial, Reader, SealedContent, WaitLimit};
use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, FutureExt, TryFutureExt};
use proto::chunk::{ChunkName, INLINE_BYTES, SEALED_MAX_BYTES, SEALED_OVERHEAD_BYTES, WrappedKey};
use proto::message::{Piece, Source};
use proto::mutex::lock;
use std::future::ready;
use std::ops::Range;
use tokio::time::Instant;

/// Up to this size, content is encrypted or decrypted faster than another thread wakes.
const SMALL_BYTES: usize = 64 << 10;
/// The embedded broker keeps only a few megabytes of requests.
const VOLATILE_INLINE_BYTES: usize = 64 << 10;

/// The result of [`start`].
pub type Started<T> = BoxFuture<'static, Result<T, CallError>>;

pub struct SealedPiece {
    pub piece: Piece,
    /// The hash of the encrypted content.
    pub hash: [u8; 32],
    /// The encrypted content, if it travels in the write request.
    pub payload: Bytes,
}

pub enum ChunkPart {
    Plain(Bytes),
    /// The server has sent the whole encrypted chunk.
    Whole(Bytes),
}

/// Encrypts at most one chunk, and uploads it unless it fits into the write request.
pub async fn new_piece(client: &Client, offset: u64, plain: Bytes) -> Result<SealedPiece, CallError> {
    let len = plain.len() as u32;
    let content = encrypt(client, plain).await.map_err(|reason| CallError::Unsendable { reason })?;
    let mut piece = inline_piece(&content, offset, len, 0);
    if content.sealed.len() <= inline_bytes(client) + SEALED_OVERHEAD_BYTES {
        return Ok(SealedPiece { piece, hash: content.hash, payload: content.sealed });
    }
    piece.source = Source::Chunk(client.upload_chunk(&content, &client.patience()).await?);
    Ok(SealedPiece { piece, hash: content.hash, payload: Bytes::new() })
}

/// The most content that travels inside a write request instead of as a chunk.
pub fn inline_bytes(client: &Client) -> usize {
    if client.volatile() { VOLATILE_INLINE_BYTES } else { INLINE_BYTES }
}

/// The piece for `len` plain bytes at `offset`, whose encrypted form starts at `payload_from` of the request.
pub fn inline_piece(content: &SealedContent, offset: u64, len: u32, payload_from: u32) -> Piece {
    let source = Source::Inline { payload_from, payload_len: content.sealed.len() as u32 };
    Piece { offset, len, source, chunk_from: 0, key: content.key.clone() }
}

/// Starts to encrypt at most one chunk. The error is the reason.
pub fn encrypt(client: &Client, plain: Bytes) -> impl Future<Output = Result<SealedContent, String>> + use<> {
    let client = client.clone();
    run_cipher(plain.len(), move || client.keys().seal_content(&plain))
}

/// Decrypts a chunk whose extent has `len` bytes. The error is the reason.
pub async fn decrypt(
    client: &Client,
    key: WrappedKey,
    hash: [u8; 32],
    len: u32,
    sealed: Bytes,
) -> Result<Bytes, String> {
    let client = client.clone();
    run_cipher(sealed.len().max(len as usize), move || client.keys().open_content(&key, &hash, &sealed)).await
}

/// Downloads only the blocks that hold `len` plain bytes of a chunk. `None` if that needs the whole chunk. `on_reply`
/// gets the start and the size of each download of blocks.
pub async fn read_blocks(
    client: &Client,
    (name, key, from, len): (&ChunkName, &WrappedKey, u32, u32),
    reader: Option<Reader>,
    wait_limit: &WaitLimit,
    on_reply: impl Fn(Instant, usize),
) -> Result<Option<ChunkPart>, CallError> {
    let Ok(key) = client.keys().unwrap(&name.hash, key) else { return Ok(None) };
    let range = from as usize..from as usize + len as usize;
    let encodings = || lock(&client.inner.downloader.encodings);
    let mut known = encodings().of_chunks.get(name).cloned();
    loop {
        let blocks = known.as_ref().map_or_else(|| encodings().guess_blocks(reader, &range), |it| it.blocks(&range));
        let Some(blocks) = blocks else { return Ok(None) };
        if reader.is_some() {
            client.count_wait();
        }
        let started = Instant::now();
        let excerpt = match client.download_blocks(name, blocks, wait_limit).await? {
            Some(Partial::Blocks(excerpt)) => excerpt,
            Some(Partial::Whole(sealed)) => return Ok(Some(ChunkPart::Whole(sealed))),
            None => return Ok(None),
        };
        on_reply(started, blocks.runs(SEALED_MAX_BYTES).iter().map(Range::len).sum());
        let Some(encoding) = known.clone().or_else(|| excerpt.encoding(&key)) else { return Ok(None) };
        if known.is_none() {
            encodings().of_chunks.put(*name, encoding.clone());
            encodings().of_readers.put(reader, encoding.clone());
        }
        let plain = excerpt.open(&key, &encoding, &range);
        if plain.is_some() || known.replace(encoding).is_some() {
            return Ok(plain.map(ChunkPart::Plain));
        }
    }
}

/// Runs `work` up to its first wait, and the rest in a task. Its requests are therefore queued in the order of the
/// calls, and can share a record. Dropping the result does not cancel the work.
pub fn start<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Started<T> {
    let mut work = Box::pin(work);
    match work.as_mut().now_or_never() {
        Some(output) => ready(Ok(output)).boxed(),
        None => proto::task::spawn(work).map_err(|_| CallError::Closed).boxed(),
    }
}

fn run_cipher<T: Send + Unpin + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T, KeyError> + Send + 'static,
) -> impl Future<Output = Result<T, String>> {
    let result = match bytes <= SMALL_BYTES {
        true => Either::Left(ready(Ok(work()))),
        false => Either::Right(proto::task::offload(work)),
    };
    result.map(|result| result.map_err(|panic| panic.to_string())?.map_err(|error| error.to_string()))
}
