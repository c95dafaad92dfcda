//! Fetches and caches the extent maps of files, and applies this mount's acknowledged changes to them.

use super::Meta;
use super::lease_spans::LeaseSpan;
use crate::context::{ExtentMap, Part};
use crate::error::FsError;
use futures_util::future::try_join_all;
use kfs_client::reply::Extents;
use kfs_client::{CallError, Reply, Request, Submitted, WaitLimit};
use proto::message::{Attr, Extension, HistoryRequest, View, When};
use proto::{Ino, Position};
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

/// The extents requested when a file is opened. Most files have fewer.
const OPEN_EXTENTS: u32 = 64;
/// The extents per page, which cover 128 MiB of a sequentially written file.
const READ_EXTENTS: u32 = 256;
/// Attempts to map a range from the live file before a mark is used. A mark makes history keep one more version.
const LIVE_ATTEMPTS: u32 = 2;
/// The total number of attempts, reached in a namespace that keeps no history.
const MAP_ATTEMPTS: u32 = 16;
/// The most pages of an extent map that are requested together.
const BATCH_PAGES: usize = 256;

/// The extents of a range of a file.
pub struct Mapped {
    /// The file's size on the server.
    pub size: u64,
    pub parts: Vec<Part>,
    /// The parts come from more than one version of the file.
    is_mixed: bool,
}

impl Meta {
    /// The extents of `from..to`, clamped to the file's size. Each was current at some time during the call.
    pub async fn content(&self, ino: Ino, from: u64, to: u64, timeout: &WaitLimit) -> Result<Mapped, FsError> {
        self.map_range(ino, from..to, &mut Vec::new(), timeout).await
    }

    /// Like [`Self::content`], but all extents belong to one version of the file.
    pub async fn consistent_content(
        &self,
        ino: Ino,
        from: u64,
        to: u64,
        timeout: &WaitLimit,
    ) -> Result<Mapped, FsError> {
        let (started, mut page_starts) = (Instant::now(), Vec::new());
        let mut previous: Option<Mapped> = None;
        for attempt in 0..MAP_ATTEMPTS {
            if attempt == LIVE_ATTEMPTS {
                // Boxed to keep the future of every other read small.
                match Box::pin(self.map_at_mark(ino, from..to, timeout)).await {
                    Ok(mapped) => return Ok(mapped),
                    Err(error) if error.refusal().is_none() => return Err(error.into()),
                    Err(error) => tracing::debug!(ino = ino.0, "cannot read a changing file at a mark: {error}"),
                }
            }
            let mapped = self.map_range(ino, from..to, &mut page_starts, timeout).await?;
            if !mapped.is_mixed {
                return Ok(mapped);
            }
            // The same extents twice: the changes were appends or outside the range.
            if let Some(unchanged) = previous.filter(|previous| mapped.parts.starts_with(&previous.parts)) {
                return Ok(unchanged);
            }
            previous = Some(mapped);
        }
        tracing::warn!(
            ino = ino.0,
            "a read failed because another mount kept changing the file and history kept no version of it; use a \
             file lock, or raise `kfs history retention`"
        );
        Err(CallError::TimedOut { waited: started.elapsed() }.into())
    }

    /// Maps a range at a new mark, where no writer can change it.
    ///
    /// A mark recalls no delegation, so the caller must have read the live file first.
    async fn map_at_mark(&self, ino: Ino, range: Range<u64>, timeout: &WaitLimit) -> Result<Mapped, CallError> {
        let (client, unexpected) = (self.context.client(), CallError::WrongAnswer { op: "read" });
        let now = Extension::History(HistoryRequest::Resolve(When::Now));
        let mark = client.requests().ask(now, timeout).await?;
        let (mut map, mut next) = (ExtentMap::default(), range.start);
        loop {
            let at = Extension::At { mark, cache: false };
            let request = Request::from(extents_view(ino, next)).with_modifier(at);
            let reply = client.requests().call(request, timeout).await?.typed::<Extents>()?;
            let Extents { attr, extents, end } = &reply.outcome;
            self.chunks.cache_inline(extents, &reply.payload);
            self.kernel.expire_pages_unless_leased(ino, &reply);
            map.insert_page(next, extents, *end);
            let to = range.end.min(attr.size);
            match if range.start < to { map.parts(range.start, to) } else { Ok(Vec::new()) } {
                Ok(parts) => return Ok(Mapped { size: attr.size, parts, is_mixed: false }),
                Err(gap) if gap > next => next = gap,
                Err(_) => return Err(unexpected),
            }
        }
    }

    /// Maps a range from the cache or page by page, and replaces `page_starts` with the offsets for a retry.
    ///
    /// The pages at `page_starts` are requested together. No other mount's write comes between those in one record.
    async fn map_range(
        &self,
        ino: Ino,
        Range { start: from, end: to }: Range<u64>,
        page_starts: &mut Vec<u64>,
        timeout: &WaitLimit,
    ) -> Result<Mapped, FsError> {
        if let Some(content) = self.cache.content(self.context.leases(), ino, from, to)
            && let Ok(parts) = content.parts
        {
            return Ok(Mapped { size: content.size, parts, is_mixed: false });
        }
        let mut batch = self.fetch_pages(ino, std::mem::take(page_starts), timeout).await?;
        // Collected here as well, because the cache keeps nothing without a lease.
        let mut map = ExtentMap::default();
        let (mut next, mut version, mut is_mixed) = (from, None, false);
        loop {
            // Of the requested pages that leave no gap, the last one reaches furthest.
            let usable = batch.partition_point(|(start, _)| *start <= next);
            let requested = batch.drain(..usable).next_back();
            let (start, reply) = match requested {
                Some(page) => page,
                None => (next, self.context.view(extents_view(ino, next), timeout).await?),
            };
            let Extents { attr, extents, end } = &reply.outcome;
            let size = attr.size;
            self.kernel.expire_pages_unless_leased(ino, &reply);
            is_mixed |= version.replace(attr.version).is_some_and(|before| before != attr.version);
            let reached = map.insert_page(start, extents, *end);
            if page_starts.len() + 2 <= BATCH_PAGES {
                // Pages of a retry overlap by half, so they still join after writes have split some extents.
                page_starts.push(start);
                page_starts.extend(extents.get(extents.len() / 2).map(|middle| middle.offset.max(start)));
            }
            self.cache_extents(start, reply);
            let to = to.min(size);
            if from >= to {
                return Ok(Mapped { size, parts: Vec::new(), is_mixed: false });
            }
            match map.parts(from, to) {
                Ok(parts) => return Ok(Mapped { size, parts, is_mixed }),
                Err(_) if reached <= start => return Err(FsError::WrongAnswer { op: "read" }),
                Err(_) => next = next.max(reached),
            }
        }
    }

    /// Fetches the pages of a retry together, in rising order.
    ///
    /// The first attempt has recalled the writer's delegation. Waiting for another recall would separate the pages.
    async fn fetch_pages(
        &self,
        ino: Ino,
        mut starts: Vec<u64>,
        timeout: &WaitLimit,
    ) -> Result<Vec<(u64, Reply<Extents>)>, CallError> {
        starts.sort_unstable();
        starts.dedup();
        let fetch = |start| async move {
            let request = Request::from(extents_view(ino, start)).with_modifier(Extension::NoRecall);
            Ok((start, self.context.client().requests().call_batched(request, timeout).await?.typed()?))
        };
        try_join_all(starts.into_iter().map(fetch)).await
    }

    /// Caches a page of extents and its inline data.
    pub fn cache_extents(&self, from: u64, reply: Reply<Extents>) {
        let Extents { attr, extents, end } = &reply.outcome;
        // Cache the data first. A reader that found the map without the data would download it.
        self.chunks.cache_inline(extents, &reply.payload);
        self.cache.update(self.context.leases(), &reply, |update| update.extents(attr, from, extents, *end));
        self.chunks.merge_later(attr.ino, extents, from == 0 && *end);
    }

    /// The version of a file's content, if it is cached under a valid lease.
    pub fn known_version(&self, ino: Ino) -> Option<Position> {
        self.cache.content(self.context.leases(), ino, 0, 0).map(|content| content.version)
    }

    /// Requests a file's version, first extents and inline data for a waiting caller.
    pub fn request_version(&self, ino: Ino) -> Submitted {
        let request = self.context.client().requests().submit(content_view(ino));
        self.context.client().requests().somebody_waits();
        request
    }

    /// Waits for the reply to [`Self::request_version`] and caches it.
    pub async fn content_version(&self, request: Submitted, timeout: &WaitLimit) -> Result<Position, FsError> {
        let reply = self.context.client().requests().wait(request, timeout).await??.typed::<Extents>()?;
        let version = reply.outcome.attr.version;
        self.cache_extents(0, reply);
        Ok(version)
    }

    /// Identifies the current uninterrupted period of the lease on a file's content, if the lease is valid.
    pub fn content_span(&self, ino: Ino) -> Option<LeaseSpan> {
        self.cache.content_span(self.context.leases(), ino)
    }

    /// Applies an acknowledged change of content to the cached map. The kernel's pages already reflect it.
    pub fn content_changed<T>(self: &Arc<Self>, reply: &Reply<T>, attr: &Attr, change: impl FnOnce(&mut ExtentMap)) {
        let (mut before, was_mapped) = (None, self.cache.mapped_version(attr.ino).is_some());
        self.cache.update(self.context.leases(), reply, |update| before = update.content_changed(attr, change));
        self.kernel.advance_pages_version(attr.ino, before, attr.version);
        if was_mapped && attr.size > 0 && self.cache.mapped_version(attr.ino) < Some(attr.version) {
            // Further writes then find the map incomplete, and start no second fetch.
            self.cache.forget_extents(attr.ino);
            self.refetch_extents(attr.ino, 0);
        }
    }
}

pub(super) fn extents_view(ino: Ino, from: u64) -> View {
    View::Extents { ino, from, limit: READ_EXTENTS }
}

/// The request that opening a file needs: its attributes and first extents.
pub fn content_view(ino: Ino) -> View {
    View::Extents { ino, from: 0, limit: OPEN_EXTENTS }
}
