//! Uploads chunks to the `chunks` topic.
//!
//! * A writer waits while too many uploaded bytes are in no acknowledged request.
//! * A chunk stays here or in the journal until a server has it on disk, because the log can lose it.

use super::window::Window;
use crate::auth::{Link, SealedContent};
use crate::context::ClientContext;
use crate::core::content::referenced_chunks;
use crate::journal::Journal;
use crate::types::CallError;
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::chunk::{self, ChunkName};
use proto::log::{LogError, Topic};
use proto::message::Op;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A chunk that no acknowledged request references within this time no longer counts against the window.
const REFERENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// After the first delay an upload may fill twice the window, and after the second it ignores the window. A file's
/// requests are sent in order, so those that would free the window may be waiting for this very chunk.
const SPACE_WAIT: Duration = Duration::from_millis(250);
const MAX_SPACE_WAIT: Duration = Duration::from_secs(5);

/// The delay after a failed append.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The limit on concurrent chunk uploads. With the chunks being encrypted, they use 24 MiB of memory.
pub const UPLOADS_MOST: usize = 24;

pub struct Uploader {
    context: Arc<ClientContext>,
    journal: Option<Arc<Journal>>,
    uploads: Mutex<Uploads>,
    /// Keeps new uploads in order while they wait for a checkpoint or a replay.
    admission: tokio::sync::Mutex<()>,
    /// Held by the upload that is next to get space in the window.
    reserving: tokio::sync::Mutex<()>,
    space_freed: Notify,
}

#[derive(Default)]
struct Uploads {
    bytes: u64,
    /// The number of appends in flight, for which `window` gives the target.
    appending: usize,
    window: Window,
    /// Uploaded and not on a server's disk. Bounded by the writers' buffers and by the limit on retained changes.
    uploaded: HashMap<ChunkName, Uploaded>,
}

struct Uploaded {
    /// The bytes that count against the window.
    bytes: u64,
    since: Instant,
    /// The chunk's content, unless the journal has it.
    sealed: Option<Bytes>,
}

impl Uploader {
    pub fn new(context: Arc<ClientContext>, journal: Option<Arc<Journal>>) -> Uploader {
        let (uploads, admission, reserving, space_freed) = Default::default();
        Uploader { context, journal, uploads, admission, reserving, space_freed }
    }

    /// Uploads a chunk once `copy_space` resolves. Uploads wait for it one at a time, in order.
    pub async fn upload(
        &self,
        content: &SealedContent,
        copy_space: impl Future<Output = ()>,
    ) -> Result<ChunkName, CallError> {
        let reserved = {
            let _admission = self.admission.lock().await;
            copy_space.await;
            self.reserve(content.sealed.len() as u64).await?
        };
        let name = self.append(reserved, content.sealed.clone(), content.hash).await?;
        if let Some(journal) = &self.journal
            && journal.keep(&name, &content.sealed)
            && let Some(uploaded) = lock(&self.uploads).uploaded.get_mut(&name)
        {
            uploaded.sealed = None;
        }
        Ok(name)
    }

    /// [`Self::upload`] of content that the journal holds already, and whose BLAKE3 is `hash`.
    pub async fn upload_again(&self, sealed: Bytes, hash: [u8; 32]) -> Result<ChunkName, CallError> {
        let reserved = self.reserve(sealed.len() as u64).await?;
        self.append(reserved, sealed, hash).await
    }

    pub fn bytes_in_flight(&self) -> u64 {
        lock(&self.uploads).bytes
    }

    /// How many concurrent uploads fill the link, judging by the latest ones.
    pub fn uploads_at_once(&self) -> usize {
        let extra = self.context.config.log.link_status().extra_upload_connections;
        lock(&self.uploads).window.capacity_with(extra).min(UPLOADS_MOST)
    }

    pub fn uploads_wait(&self) -> bool {
        self.reserving.try_lock().is_err()
    }

    /// A write was acknowledged: its chunks leave the window, and their copies stay.
    pub fn acknowledged(&self, op: &Op) {
        for name in referenced_chunks(op) {
            let mut uploads = lock(&self.uploads);
            let bytes = uploads.uploaded.get_mut(&name).map_or(0, |upload| std::mem::take(&mut upload.bytes));
            uploads.bytes -= bytes;
            self.space_freed.notify_waiters();
        }
    }

    /// Frees the window for a replay, which the writes that fill it have to wait for.
    pub fn reset_window(&self) {
        let mut uploads = lock(&self.uploads);
        let bytes: u64 = uploads.uploaded.values_mut().map(|upload| std::mem::take(&mut upload.bytes)).sum();
        uploads.bytes -= bytes;
        self.space_freed.notify_waiters();
    }

    /// The content of an uploaded chunk, unless the journal has it.
    pub fn copy_of(&self, name: &ChunkName) -> Option<Bytes> {
        lock(&self.uploads).uploaded.get(name)?.sealed.clone()
    }

    /// A request will not be sent again: drops the chunks that it references.
    pub fn release_chunks(&self, op: &Op) {
        let names = referenced_chunks(op);
        if names.is_empty() {
            return;
        }
        let mut uploads = lock(&self.uploads);
        let before = uploads.bytes;
        for name in &names {
            uploads.remove(name);
        }
        if uploads.bytes < before {
            self.space_freed.notify_waiters();
        }
    }

    /// Stops tracking a chunk, and returns its copy unless the journal has that.
    pub fn take_copy(&self, name: &ChunkName) -> Option<Bytes> {
        let uploaded = lock(&self.uploads).remove(name)?;
        self.space_freed.notify_waiters();
        uploaded.sealed
    }

    /// Waits until `bytes` more fit in the window; a single chunk always fits. Callers are served in order, or a writer
    /// could wait for space that only its own later chunks hold.
    async fn reserve(&self, bytes: u64) -> Result<Reserved<'_>, CallError> {
        let _reserving = self.reserving.lock().await;
        let since = Instant::now();
        loop {
            // Register before the check, so that no wake-up is missed.
            let mut space_freed = std::pin::pin!(self.space_freed.notified());
            space_freed.as_mut().enable();
            let window = self.live().await?.window_bytes;
            {
                let mut uploads = lock(&self.uploads);
                let waited = since.elapsed();
                if uploads.bytes + bytes > window {
                    uploads.expire_unreferenced();
                }
                let limit = if waited < SPACE_WAIT { window } else { window.saturating_mul(2) };
                if uploads.bytes == 0 || uploads.bytes + bytes <= limit || waited >= MAX_SPACE_WAIT {
                    uploads.bytes += bytes;
                    return Ok(Reserved { uploader: self, bytes });
                }
            }
            let _ = tokio::time::timeout(SPACE_WAIT, space_freed).await;
        }
    }

    async fn append(&self, mut reserved: Reserved<'_>, sealed: Bytes, hash: [u8; 32]) -> Result<ChunkName, CallError> {
        loop {
            let link = self.live().await?;
            let upload = chunk::Uploader {
                session: link.session,
                namespace: link.namespace,
                epoch: link.epoch,
                partition: link.partition,
            };
            let record = chunk::chunk_record(&link.chunk_key, &upload, &sealed, hash)
                .map_err(|error| CallError::Unsendable { reason: error.to_string() })?
                .record;
            let appending = Appending::begin(self);
            match self.context.config.log.append_unordered(Topic::Chunks, link.partition, record).await {
                Ok(offset) => {
                    appending.note_arrival(sealed.len());
                    self.context.traffic.up.add(proto::clock::monotonic_ms(), sealed.len());
                    let name = ChunkName {
                        topic: Topic::Chunks,
                        epoch: link.epoch,
                        partition: link.partition,
                        offset,
                        index: 0,
                        session: link.session,
                        hash,
                    };
                    let bytes = std::mem::take(&mut reserved.bytes);
                    let uploaded = Uploaded { bytes, since: Instant::now(), sealed: Some(sealed) };
                    lock(&self.uploads).uploaded.insert(name, uploaded);
                    self.context.counters.uploaded.fetch_add(1, Ordering::Relaxed);
                    return Ok(name);
                }
                // The chunk's offset is unknown, so no request can reference this copy. A broker that has just started
                // may not know its topics yet.
                Err(
                    error @ (LogError::NotAppended { .. } | LogError::Unreachable { .. } | LogError::NoTopic { .. }),
                ) => {
                    self.context.log_error(&error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(CallError::Log(error)),
            }
        }
    }

    /// Waits until a session has opened, and returns its parameters.
    async fn live(&self) -> Result<Arc<Link>, CallError> {
        let mut live = self.context.watch_link();
        live.wait_for(Option::is_some).await.ok().and_then(|link| link.clone()).ok_or(CallError::Closed)
    }
}

impl Uploads {
    fn remove(&mut self, name: &ChunkName) -> Option<Uploaded> {
        let uploaded = self.uploaded.remove(name)?;
        self.bytes -= uploaded.bytes;
        Some(uploaded)
    }

    fn expire_unreferenced(&mut self) {
        for uploaded in self.uploaded.values_mut() {
            if uploaded.since.elapsed() >= REFERENCE_TIMEOUT {
                self.bytes -= std::mem::take(&mut uploaded.bytes);
            }
        }
    }
}

/// Frees its space in the window on drop, unless the log has stored the chunk.
struct Reserved<'a> {
    uploader: &'a Uploader,
    bytes: u64,
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            lock(&self.uploader.uploads).bytes -= self.bytes;
            self.uploader.space_freed.notify_waiters();
        }
    }
}

/// Counts an append as in flight until it is dropped.
struct Appending<'a>(&'a Uploader, Instant);

impl Appending<'_> {
    fn begin(uploader: &Uploader) -> Appending<'_> {
        lock(&uploader.uploads).appending += 1;
        Appending(uploader, Instant::now())
    }

    fn note_arrival(self, bytes: usize) {
        let mut uploads = lock(&self.0.uploads);
        let in_flight = uploads.appending;
        uploads.window.note_arrival(Instant::now(), self.1, bytes, in_flight, UPLOADS_MOST);
    }
}

impl Drop for Appending<'_> {
    fn drop(&mut self) {
        lock(&self.0.uploads).appending -= 1;
    }
}
