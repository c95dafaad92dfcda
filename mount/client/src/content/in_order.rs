//! Reads the extents of a file concurrently, and delivers them in order.

use super::{Started, start};
use crate::types::CallError;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use proto::chunk::{CHUNK_BYTES, INLINE_BYTES};
use proto::log::Topic;
use proto::message::StoredExtent;
use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Two chunks for each of the most connections.
pub const MAX_WINDOW: usize = 32;
const FIRST_WINDOW: usize = 4;
/// If a chunk takes longer than this, fewer are requested at once, because small files queue behind them.
const MAX_CHUNK_DELAY: Duration = Duration::from_secs(1);
/// A refill exceeds the window by this part of it, so that its requests share a Kafka record.
const BATCH_DIVISOR: usize = 4;
/// A range that needs more of a chunk downloads all of it, which the next range probably needs.
const MAX_EXACT_BYTES: u32 = CHUNK_BYTES as u32 / 2;

/// Returns the plain content of an extent that came with this payload. The flag is [`super::Fetch::is_exact`].
pub type ReadExtent<E> = Arc<dyn Fn(StoredExtent, Bytes, bool) -> BoxFuture<'static, Plain<E>> + Send + Sync>;
type Plain<E> = Result<Bytes, E>;

pub struct ExtentReader<E> {
    read: ReadExtent<E>,
    payload: Bytes,
    running: VecDeque<Started<(StoredExtent, Plain<E>, Duration)>>,
    window: usize,
    bounds: RangeInclusive<usize>,
    is_refilling: bool,
    range: Range<u64>,
}

impl<E: From<CallError> + Send + 'static> ExtentReader<E> {
    /// The number of downloads in flight follows the link's speed within `bounds`.
    pub fn new(read: ReadExtent<E>, bounds: RangeInclusive<usize>) -> Self {
        let window = FIRST_WINDOW.clamp(*bounds.start(), *bounds.end());
        let (payload, running) = Default::default();
        ExtentReader { read, payload, running, window, bounds, is_refilling: false, range: 0..u64::MAX }
    }

    /// Cuts each extent to `range`, which it must overlap. A small rest is downloaded without its whole chunk.
    pub fn within(self, range: Range<u64>) -> Self {
        ExtentReader { range, ..self }
    }

    /// Sets the payload that came with the next extents. Downloads keep running.
    pub fn turn_page(&mut self, payload: Bytes) {
        self.payload = payload;
    }

    /// Passes the offset and the content of each extent to `sink`, in order. See [`Self::has_room`] for `share`.
    pub async fn read_page<F: From<E>>(
        &mut self,
        (extents, payload): (&[StoredExtent], &Bytes),
        share: impl Fn(usize) -> usize,
        mut sink: impl FnMut(u64, &[u8]) -> Result<(), F>,
    ) -> Result<(), F> {
        self.turn_page(payload.clone());
        let mut extents = extents.iter();
        loop {
            while self.has_room(&share)
                && let Some(extent) = extents.next()
            {
                self.start(extent.clone(), std::future::ready(()));
            }
            let Some((extent, content)) = self.finish_oldest().await? else { return Ok(()) };
            sink(extent.offset, &content)?;
        }
    }

    /// Whether to start another download. `share` gives this file's part of a window, which is at least 1.
    pub fn has_room(&mut self, share: impl Fn(usize) -> usize) -> bool {
        let window = share(self.window);
        let batch = if self.is_refilling { window / BATCH_DIVISOR } else { 0 };
        self.is_refilling = self.running.len() < window + batch;
        self.is_refilling
    }

    /// Downloads one of the page's extents after `turn`. The download continues while the caller blocks.
    pub fn start(&mut self, mut extent: StoredExtent, turn: impl Future<Output = ()> + Send + 'static) {
        let whole_len = extent.len;
        let skipped = self.range.start.saturating_sub(extent.offset) as u32;
        extent.len = (self.range.end - extent.offset).min(whole_len.into()) as u32 - skipped;
        extent.offset += u64::from(skipped);
        extent.chunk_from = extent.chunk_from.saturating_add(skipped);
        // Small content is compressed as a whole.
        let is_divisible = extent.chunk.topic == Topic::Chunks || whole_len as usize > INLINE_BYTES;
        let is_exact = is_divisible && extent.len < whole_len && extent.len <= MAX_EXACT_BYTES;
        let content = (self.read)(extent.clone(), self.payload.clone(), is_exact);
        self.running.push_back(start(async move {
            turn.await;
            let started = Instant::now();
            (extent, content.await, started.elapsed())
        }));
    }

    /// Waits for the oldest download. `None` if none is running.
    pub async fn finish_oldest(&mut self) -> Result<Option<(StoredExtent, Bytes)>, E> {
        let Some(oldest) = self.running.pop_front() else { return Ok(None) };
        let (extent, content, delay) = oldest.await?;
        let window = if delay > MAX_CHUNK_DELAY { self.window - 1 } else { self.window + 1 };
        self.window = window.clamp(*self.bounds.start(), *self.bounds.end());
        Ok(Some((extent, content?)))
    }
}
