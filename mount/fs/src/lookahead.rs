//! Prefetches what three predictors expect programs to read. The predictors do no I/O and read no clock.
//!
//! | Predictor | Predicts | Driver |
//! |---|---|---|
//! | `ranges/plan.rs` | The next bytes of an open file | `ranges.rs` |
//! | `files/plan.rs` | The next files, and how much of each | `files.rs` |
//! | `listings/plan.rs` | The next names and directories | `listings.rs` |
//!
//! All content goes through the client's download queue, behind the reads that programs wait for, and within the chunk
//! cache's one budget. A failed prefetch is ignored; the real request reports the error.

mod files;
mod listings;
mod ranges;

pub use ranges::ReadPattern;

use crate::chunks::{Chunks, READ_AHEAD_BYTES};
use crate::context::Context;
use crate::error::FsError;
use crate::meta::{Found, LookupOutcome, Meta};
use files::FilePrefetcher;
use kfs_client::WaitLimit;
use listings::ListingPrefetcher;
use proto::message::{Attr, Refusal};
use proto::{Ino, Name, Position};
use std::sync::Arc;

/// From this round-trip time on, speculative prefetching gains more than it costs.
const HIGH_LATENCY_MS: u64 = 4;

/// The access patterns of one volume, and its prefetches in flight.
pub struct Lookahead {
    context: Arc<Context>,
    chunks: Arc<Chunks>,
    meta: Arc<Meta>,
    listings: ListingPrefetcher,
    files: FilePrefetcher,
}

impl Lookahead {
    pub fn new(context: Arc<Context>, chunks: Arc<Chunks>, meta: Arc<Meta>) -> Lookahead {
        Lookahead { listings: ListingPrefetcher::default(), files: FilePrefetcher::default(), context, chunks, meta }
    }

    /// Whether a round trip takes longer than a few needless requests.
    pub fn is_far(&self) -> bool {
        self.context.client().health().trips().least_ms >= HIGH_LATENCY_MS
    }

    /// The most bytes to fetch ahead of a program, within its file and beyond.
    fn read_ahead_limit(&self) -> u64 {
        let affordable = self.context.client().content().max_read_ahead_bytes();
        affordable.min(READ_AHEAD_BYTES).min(self.chunks.capacity_bytes() as u64 / 4)
    }

    /// Looks up a name, using a prefetch in flight if there is one, and prefetches the names likely to follow.
    pub async fn lookup_attr(self: &Arc<Self>, dir: Ino, name: &Name, timeout: &WaitLimit) -> Result<Attr, FsError> {
        let mut found = self.meta.cached_name(dir, name);
        // The name may be in a listing that is in flight or has just arrived.
        if found.is_none() {
            self.wait_for_listing(dir, timeout).await?;
            found = self.meta.cached_name(dir, name);
        }
        let is_unknown = found.is_none();
        if !is_unknown {
            self.record_lookup(dir);
        }
        let (outcome, result) = match found {
            Some(Found::Entry(attr)) => (LookupOutcome::Cached, Ok(attr)),
            Some(Found::Absent) => (LookupOutcome::Cached, Err(FsError::refused(Refusal::NotFound))),
            Some(Found::Inode(_)) | None => {
                let started = tokio::time::Instant::now();
                let sent = if is_unknown { self.prefetch_listing(dir, name) } else { None };
                match self.meta.fetch_name(dir, name, sent, timeout).await {
                    Err(error) if error.is(Refusal::NotFound) => (LookupOutcome::Absent(started.elapsed()), Err(error)),
                    result => (LookupOutcome::Present(started.elapsed()), Ok(result?)),
                }
            }
        };
        self.prefetch_in_large_dir(dir, name, outcome);
        result
    }

    /// The content version of a file that is being opened. Prefetches the files likely to follow.
    pub async fn open_version(
        self: &Arc<Self>,
        ino: Ino,
        wants_data: bool,
        timeout: &WaitLimit,
    ) -> Result<Position, FsError> {
        match self.meta.known_version(ino) {
            Some(version) => {
                self.prefetch_after_open(ino, wants_data, false);
                Ok(version)
            }
            None => self.fetch_version(ino, wants_data, timeout).await,
        }
    }

    /// Gets a file's content version from a prefetch in flight, or else from a new request.
    async fn fetch_version(
        self: &Arc<Self>,
        ino: Ino,
        wants_data: bool,
        timeout: &WaitLimit,
    ) -> Result<Position, FsError> {
        // The order matters: a prefetch caches its reply before it stops counting as in flight.
        let is_requested = self.is_prefetching(ino) || self.meta.known_version(ino).is_some();
        // Send the request that the program waits for before the prefetches, and separately from them.
        let request = (!is_requested).then(|| self.meta.request_version(ino));
        self.prefetch_after_open(ino, wants_data, !is_requested);
        let request = match request {
            Some(request) => request,
            None => {
                self.wait_for_prefetch(ino, timeout).await?;
                if let Some(version) = self.meta.known_version(ino) {
                    return Ok(version);
                }
                self.meta.request_version(ino)
            }
        };
        self.meta.content_version(request, timeout).await
    }
}
