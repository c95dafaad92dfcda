//! Encrypts and uploads the chunks of a file in parallel, but starts their uploads in order.
//!
//! Requests reference a file's chunks in order, and an upload holds space in the session's window until it is
//! referenced. So a chunk must never hold space that an earlier one waits for.

use super::{Content, inline_piece};
use crate::auth::SealedContent;
use crate::chunks::UPLOADS_MOST;
use crate::types::{CallError, WaitLimit};
use bytes::Bytes;
use futures_util::FutureExt;
use kfs_base::mutex::lock;
use proto::chunk::{ChunkName, SEALED_OVERHEAD_BYTES};
use proto::log::Topic;
use proto::message::{Piece, Source};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// The most chunks that a client encrypts at once.
const MAX_CIPHERS: usize = 4;

/// The writer of one file.
#[derive(Default)]
pub struct ChunkWriter {
    /// These close when the latest chunk has its slot, and when its upload is queued.
    latest: Option<[oneshot::Receiver<()>; 2]>,
}

pub struct SealedPiece {
    pub piece: Piece,
    /// The hash of the encrypted content.
    pub hash: [u8; 32],
    /// The encrypted content, if it travels in the write request.
    pub payload: Bytes,
}

/// Limits the chunks being encrypted and uploaded, across all files, to what the link can carry. Each file has one
/// place in the queue for slots, so a small file does not wait for all of a large one.
pub struct UploadSlots {
    free: Semaphore,
    /// The number of slots, including those in use.
    total: Mutex<usize>,
    ciphers: Semaphore,
}

impl ChunkWriter {
    /// Encrypts at most one chunk, and uploads it unless it has at most `inline_bytes` then. The futures of a writer
    /// must run concurrently, or in order.
    pub fn write(
        &mut self,
        content: &Arc<Content>,
        plain: Bytes,
        inline_bytes: usize,
        timeout: WaitLimit,
    ) -> impl Future<Output = Result<(SealedContent, Option<ChunkName>), CallError>> + use<> {
        let (admitted, after_admitted) = oneshot::channel();
        let (queued, after_queued) = oneshot::channel();
        let earlier = self.latest.replace([after_admitted, after_queued]);
        let (admission, queueing) = earlier.map(|[admission, queueing]| (admission, queueing)).unzip();
        let content = content.clone();
        async move {
            closed(admission).await;
            let slot = if plain.len() > inline_bytes { content.slots.free.acquire().await.ok() } else { None };
            drop(admitted);
            let cipher = if slot.is_some() { content.slots.ciphers.acquire().await.ok() } else { None };
            let sealed = content.encrypt(plain).await.map_err(|reason| CallError::Unsendable { reason })?;
            drop(cipher);
            closed(queueing).await;
            if inline_bytes > 0 && sealed.sealed.len() <= inline_bytes + SEALED_OVERHEAD_BYTES {
                return Ok((sealed, None));
            }
            content.prepare_transfer(Topic::Chunks, content.uploader.bytes_in_flight());
            let name = {
                let mut upload = pin!(content.upload_chunk(&sealed, &timeout));
                let early = tokio::task::unconstrained(&mut upload).now_or_never();
                drop(queued);
                if let Some(done) = early { done } else { upload.await }
            };
            slot.into_iter().for_each(|slot| content.slots.release(slot, content.uploads_at_once()));
            Ok((sealed, Some(name?)))
        }
    }

    /// [`ChunkWriter::write`] for the piece of a write request at `offset`.
    pub fn piece(
        &mut self,
        content: &Arc<Content>,
        offset: u64,
        plain: Bytes,
    ) -> impl Future<Output = Result<SealedPiece, CallError>> + use<> {
        let len = plain.len() as u32;
        self.write(content, plain, content.inline_bytes(), content.context.wait_limit()).map(move |written| {
            let (content, name) = written?;
            let (piece, hash) = (inline_piece(&content, offset, len, 0), content.hash);
            Ok(match name {
                Some(name) => {
                    SealedPiece { piece: Piece { source: Source::Chunk(name), ..piece }, hash, payload: Bytes::new() }
                }
                None => SealedPiece { piece, hash, payload: content.sealed },
            })
        })
    }
}

impl Default for UploadSlots {
    fn default() -> UploadSlots {
        let ciphers = Semaphore::new(MAX_CIPHERS);
        UploadSlots { free: Semaphore::new(UPLOADS_MOST), total: Mutex::new(UPLOADS_MOST), ciphers }
    }
}

impl UploadSlots {
    /// Releases a slot and moves the total towards `wanted`. The total shrinks by at most one per release.
    fn release(&self, slot: SemaphorePermit<'_>, wanted: usize) {
        let mut total = lock(&self.total);
        if *total > wanted {
            slot.forget();
            *total -= 1;
        } else {
            self.free.add_permits(wanted - *total);
            *total = wanted;
        }
    }
}

async fn closed(signal: Option<oneshot::Receiver<()>>) {
    if let Some(signal) = signal {
        // No value is ever sent.
        let _ = signal.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slot_count_follows_the_upload_window() {
        let slots = UploadSlots::default();
        let take = || slots.free.try_acquire().ok();
        let mut taken: Vec<_> = std::iter::from_fn(take).collect();
        assert_eq!(taken.len(), UPLOADS_MOST);
        for slot in taken.drain(..) {
            slots.release(slot, 2);
        }
        let mut taken: Vec<_> = std::iter::from_fn(take).collect();
        assert_eq!(taken.len(), 2);
        slots.release(taken.pop().expect("was taken"), 5);
        let more: Vec<_> = std::iter::from_fn(take).collect();
        assert_eq!(more.len(), 4, "5 less the other one");
    }
}
