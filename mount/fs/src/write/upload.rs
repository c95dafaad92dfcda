//! Encrypts and uploads write batches in parallel, but starts them in order.
//!
//! Requests reference a file's batches in order, and an upload holds space in the client's window until it is
//! referenced. So a batch must never hold space that an earlier batch waits for. The client grants space in FIFO order,
//! and one task per file requests it in batch order.

use super::Writer;
use super::batch::{self, Stage};
use super::file::{File, State};
use crate::context::lost;
use crate::error::FsError;
use kfs_base::mutex::lock;
use kfs_client::content::start;
use kfs_client::{UPLOADS_MOST, WaitLimit};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most batches of one file that are encrypted at once.
const MAX_CONCURRENT_SEALS: usize = 4;

/// Limits the batches being encrypted and uploaded, across all files, to what the link can carry. Slots are granted in
/// FIFO order, so a small file does not wait for all of a large file.
pub struct UploadSlots {
    free: Arc<Semaphore>,
    /// The number of slots, including those in use.
    total: Mutex<usize>,
}

impl Default for UploadSlots {
    fn default() -> UploadSlots {
        UploadSlots { free: Arc::new(Semaphore::new(UPLOADS_MOST)), total: Mutex::new(UPLOADS_MOST) }
    }
}

impl UploadSlots {
    /// Releases a slot and moves the total towards `wanted`. The total shrinks by at most one per release.
    fn release(&self, slot: OwnedSemaphorePermit, wanted: usize) {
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

impl Writer {
    /// Encrypts a small batch on the calling thread.
    pub(super) fn seal_inline(&self, ino: proto::Ino, state: &mut State, draft: &batch::BatchDraft) -> Stage {
        let seal = |part: &batch::Part| {
            let plain = &draft.plain[part.from as usize..(part.from + part.len) as usize];
            let sealed = self.context.client().content().encrypt_now(plain);
            sealed.inspect(|sealed| self.context.keep_for_offline(sealed.hash, &sealed.sealed))
        };
        match draft.parts.iter().map(seal).collect() {
            Ok(sealed) => Stage::Inline(sealed),
            Err(error) => {
                let failure = FsError::Sealed { what: "written content", reason: error.to_string() };
                state.failures.add(self.context.record_loss(ino, failure));
                Stage::Failed
            }
        }
    }

    /// Uploads a file's batches until none is queued.
    pub(super) async fn upload_all(self: Arc<Self>, file: Arc<File>) {
        let mut sealing = VecDeque::new();
        loop {
            while sealing.len() < MAX_CONCURRENT_SEALS {
                let slots = self.uploads.free.clone();
                let slot = match sealing.is_empty() {
                    true => slots.acquire_owned().await.expect("never closed"),
                    false => match slots.try_acquire_owned() {
                        Ok(slot) => slot,
                        Err(_) => break,
                    },
                };
                let next = {
                    let mut state = file.state();
                    let next = state.uploads.pop_front();
                    if next.is_none() && sealing.is_empty() {
                        state.uploading = false;
                        return;
                    }
                    next
                };
                let Some((seq, plain)) = next else { break };
                sealing.push_back((seq, self.context.client().content().encrypt(plain), slot));
            }
            let Some((seq, sealed, slot)) = sealing.pop_front() else { continue };
            let sealed = sealed.await.inspect(|sealed| self.context.keep_for_offline(sealed.hash, &sealed.sealed));
            let (writer, file) = (self.clone(), file.clone());
            self.context.client().content().prepare_queued_uploads();
            // Uploads queue for window space in batch order.
            drop(start(async move {
                let stage = match sealed {
                    Ok(sealed) => {
                        match writer.context.client().content().upload_chunk(&sealed, &WaitLimit::for_ever()).await {
                            Ok(name) => Ok(Stage::Chunk(name, sealed.key)),
                            Err(error) => Err(FsError::from(error)),
                        }
                    }
                    Err(reason) => Err(FsError::Sealed { what: "written content", reason }),
                };
                writer.uploads.release(slot, writer.context.client().content().uploads_at_once());
                writer.uploaded(&file, seq, stage);
            }));
        }
    }

    fn uploaded(self: &Arc<Self>, file: &Arc<File>, seq: u64, stage: Result<Stage, FsError>) {
        let mut state = file.state();
        let stage = stage.unwrap_or_else(|error| {
            state.failures.add(self.context.record_loss(file.ino, lost(file.ino, &error)));
            Stage::Failed
        });
        if let Some(batch) = state.batches.iter_mut().find(|p| p.seq == seq) {
            batch.stage = stage;
        }
        drop(state);
        self.send_ready(file, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slot_count_follows_the_upload_window() {
        let slots = UploadSlots::default();
        let take = || slots.free.clone().try_acquire_owned().ok();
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
