//! Downloads the extents of a file concurrently, and delivers them in order.
//!
//! Nearby extents of the same chunk, which edits leave, share one download.

use super::{ChunkPart, Content, Started, start};
use crate::auth::part;
use crate::chunks::Reader;
use crate::types::CallError;
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture};
use proto::chunk::{CHUNK_BYTES, ChunkName};
use proto::message::StoredExtent;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Two chunks for each of the most connections.
pub const MAX_WINDOW: usize = 32;
const FIRST_WINDOW: usize = 4;
/// If a chunk takes longer than this, fewer are requested at once, because small files queue behind them.
const MAX_CHUNK_DELAY: Duration = Duration::from_secs(1);
/// A refill exceeds the window by this part of it, so that its requests share a Kafka record.
const BATCH_DIVISOR: usize = 4;
const MAX_KEPT_CHUNKS: usize = 8;
/// A range that needs more of a chunk downloads all of it, because partial downloads bypass the client's window.
const MAX_PARTIAL_BYTES: u32 = CHUNK_BYTES as u32 / 2;

/// Returns the plain content of an extent that came with this payload. A mount may do that for a command.
type ReadExtent<E> = Arc<dyn Fn(StoredExtent, Bytes) -> BoxFuture<'static, Plain<E>> + Send + Sync>;
type Plain<E> = Result<Bytes, E>;

pub struct ExtentReader<E> {
    read: ReadExtent<E>,
    payload: Bytes,
    uses: BTreeMap<ChunkName, Uses>,
    /// The chunks that later extents need, least recently used first.
    kept: VecDeque<(ChunkName, Arc<OnceCell<Plain<E>>>)>,
    running: VecDeque<Started<(StoredExtent, Plain<E>, Duration)>>,
    window: usize,
    bounds: RangeInclusive<usize>,
    is_refilling: bool,
    /// See [`ExtentReader::within`].
    range: Option<(Range<u64>, Reader, Option<Arc<Content>>)>,
}

#[derive(Clone, Copy, Default)]
struct Uses {
    /// The end of the referenced bytes in the chunk.
    chunk_end: u32,
    last_offset: u64,
}

impl<E: From<CallError> + Clone + Send + Sync + 'static> ExtentReader<E> {
    /// The number of downloads in flight follows the link's speed within `bounds`.
    pub fn new(read: ReadExtent<E>, bounds: RangeInclusive<usize>) -> Self {
        let window = FIRST_WINDOW.clamp(*bounds.start(), *bounds.end());
        let (payload, uses, kept, running) = Default::default();
        ExtentReader { read, payload, uses, kept, running, window, bounds, is_refilling: false, range: None }
    }

    /// Cuts each extent to `range`, which it must overlap. With `partial`, it downloads a small rest without its whole chunk.
    pub fn within(self, range: Range<u64>, reader: Reader, partial: Option<Arc<Content>>) -> Self {
        ExtentReader { range: Some((range, reader, partial)), ..self }
    }

    /// Announces the extents that will be read next, and the payload that came with them. Downloads keep running.
    pub fn turn_page(&mut self, extents: &[StoredExtent], payload: Bytes) {
        self.payload = payload;
        self.uses.clear();
        self.kept.clear();
        for extent in extents {
            let uses = self.uses.entry(extent.chunk).or_default();
            uses.chunk_end = uses.chunk_end.max(extent.chunk_from.saturating_add(extent.len));
            uses.last_offset = extent.offset;
        }
    }

    /// Passes the offset and the content of each extent to `sink`, in order. See [`Self::has_room`] for `share`.
    pub async fn read_page<F: From<E>>(
        mut self,
        (extents, payload): (&[StoredExtent], &Bytes),
        share: impl Fn(usize) -> usize,
        mut sink: impl FnMut(u64, &[u8]) -> Result<(), F>,
    ) -> Result<(), F> {
        self.turn_page(extents, payload.clone());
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
        let mut partial = None;
        if let Some((range, reader, source)) = &self.range {
            let whole_len = extent.len;
            let skipped = range.start.saturating_sub(extent.offset) as u32;
            extent.len = (range.end - extent.offset).min(whole_len.into()) as u32 - skipped;
            extent.offset += u64::from(skipped);
            extent.chunk_from = extent.chunk_from.saturating_add(skipped);
            let is_partial = extent.inline.is_none() && extent.len < whole_len && extent.len <= MAX_PARTIAL_BYTES;
            let source = source.clone().filter(|_| is_partial);
            partial = source.map(|source| Box::pin(read_part(source, extent.clone(), *reader, self.read.clone())));
        }
        let whole = self.read(&extent);
        self.running.push_back(start(async move {
            turn.await;
            let started = Instant::now();
            let content = match OptionFuture::from(partial).await.flatten() {
                Some(content) => content,
                None => whole.await,
            };
            (extent, content, started.elapsed())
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

    /// The content of one of the page's extents, outside the window. Call this in the order of their offsets.
    pub fn read(&mut self, extent: &StoredExtent) -> impl Future<Output = Plain<E>> + use<E> {
        let &StoredExtent { offset, chunk, chunk_from, len, .. } = extent;
        let uses = self.uses[&chunk];
        let kept = self.kept.iter().position(|(name, _)| *name == chunk).and_then(|index| self.kept.remove(index));
        let content = kept.map(|(_, content)| content).unwrap_or_default();
        if offset < uses.last_offset {
            if self.kept.len() == MAX_KEPT_CHUNKS {
                self.kept.pop_front();
            }
            self.kept.push_back((chunk, Arc::clone(&content)));
        }
        let span = StoredExtent { chunk_from: 0, len: uses.chunk_end, ..extent.clone() };
        let read = self.read.clone();
        let payload = self.payload.clone();
        async move {
            let plain = content.get_or_init(|| read(span, payload)).await.clone()?;
            part(&plain, chunk_from, len).ok_or_else(|| CallError::WrongAnswer { op: "the request" }.into())
        }
    }
}

/// `None` if the whole chunk must be downloaded.
async fn read_part<E: From<CallError>>(
    source: Arc<Content>,
    extent: StoredExtent,
    reader: Reader,
    read: ReadExtent<E>,
) -> Option<Plain<E>> {
    let wanted = (&extent.chunk, &extent.key, extent.chunk_from, extent.len);
    Some(match source.read_blocks(wanted, Some(reader), &source.context.wait_limit(), |_, _| ()).await.transpose()? {
        Ok(ChunkPart::Plain(plain)) => Ok(plain),
        Ok(ChunkPart::Whole(sealed)) => {
            read(StoredExtent { inline: Some((0, sealed.len() as u32)), ..extent }, sealed).await
        }
        Err(error) => Err(error.into()),
    })
}
