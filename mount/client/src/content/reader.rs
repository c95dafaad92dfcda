//! Gets the plain content of extents from memory, a local disk or the server. All reads of all interfaces end here.
//!
//! A failed background load is ignored: the read repeats it, and reports the error.

use super::blocks::{BlockReader, Blocks};
use super::cache::{ChunkCache, Found, Load, Plain, WHOLE};
use super::{Content, Spill};
use crate::auth::part;
use crate::chunks::Reader;
use crate::types::{CallError, WaitLimit};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use proto::chunk::{ChunkName, WrappedKey};
use proto::message::StoredExtent;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;

/// A chunk of at least this many times an extent's length probably has other parts of the file.
const MIN_SCATTER: usize = 2;

pub struct ChunkReader {
    content: Arc<Content>,
    cache: Arc<ChunkCache>,
    disk: Option<Arc<dyn ChunkStore>>,
    blocks: BlockReader,
    runtime: Handle,
}

/// Maps `len` bytes of a file to the decrypted content of `chunk`, starting at `chunk_from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    pub len: u32,
    pub chunk: ChunkName,
    pub chunk_from: u32,
    pub key: WrappedKey,
}

/// How to get the content that is not cached.
#[derive(Clone, Default)]
pub struct Fetch {
    /// The handle that waits for the content, or `None` for read-ahead.
    pub reader: Option<Reader>,
    /// Downloads only the blocks that an extent needs, instead of its whole chunk.
    pub is_exact: bool,
    /// For a file that exceeds the memory cache.
    pub spill: Option<Arc<Spill>>,
}

/// A disk cache of encrypted chunks. It treats its own failures as misses.
pub trait ChunkStore: Send + Sync {
    /// Returns only content that matches the name's hash.
    fn get<'a>(&'a self, name: &'a ChunkName) -> BoxFuture<'a, Option<Bytes>>;
    /// Whether each chunk seems to be stored.
    fn seen<'a>(&'a self, names: &'a [ChunkName]) -> BoxFuture<'a, Vec<bool>>;
    fn put(&self, name: &ChunkName, sealed: &Bytes);
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Call(#[from] CallError),
    /// The content does not decrypt, or is shorter than its extent.
    #[error("{0}")]
    Unreadable(String),
}

/// A load that has yet to start, with its part of the read-ahead budget.
type Missing = (Extent, Load, Option<OwnedSemaphorePermit>);

impl ChunkReader {
    /// Call this inside the runtime.
    pub fn new(content: Arc<Content>, cache: Arc<ChunkCache>, disk: Option<Arc<dyn ChunkStore>>) -> Arc<ChunkReader> {
        Arc::new(ChunkReader { content, cache, disk, blocks: BlockReader::default(), runtime: Handle::current() })
    }

    pub fn cache(&self) -> &Arc<ChunkCache> {
        &self.cache
    }

    pub async fn read(&self, extent: &Extent, fetch: &Fetch, timeout: &WaitLimit) -> Result<Bytes, ReadError> {
        let (mut range, mut earlier) = (extent.range(), Vec::new());
        loop {
            let Plain { span, bytes } = match self.find(extent, range.clone(), fetch) {
                Found::Ready(plain) => plain,
                // Boxed to keep the future of a cached read small.
                Found::Loading(load) | Found::Missing(load) => {
                    Box::pin(self.wait_for(load, extent, fetch, timeout)).await?
                }
            };
            let end = range.end.min(span.end);
            let short = || ReadError::Unreadable("the file's content is shorter than its extents say".to_owned());
            let piece = part(&bytes, range.start - span.start, end - range.start).ok_or_else(short)?;
            if earlier.is_empty() && end == range.end {
                return Ok(piece);
            }
            earlier.extend_from_slice(&piece);
            range.start = end;
            if range.is_empty() {
                return Ok(earlier.into());
            }
        }
    }

    /// Brings all of an extent's chunk into memory, with the priority of read-ahead.
    pub async fn cache_whole(&self, extent: &Extent, timeout: &WaitLimit) -> Result<(), ReadError> {
        if self.cache.whole(&extent.chunk).is_none() {
            let sealed = self.content.download(&extent.chunk, None, timeout).await?;
            self.cache.insert(extent.chunk, self.decrypt(extent, sealed).await?);
        }
        Ok(())
    }

    /// Starts to load what these extents lack, in as few requests as possible. Read-ahead stops where its budget ends.
    /// Returns how many extents were not ready.
    pub fn load<'a>(self: &Arc<Self>, extents: impl IntoIterator<Item = &'a Extent>, fetch: &Fetch) -> usize {
        let (mut missing, mut unready) = (Vec::new(), 0);
        'extents: for extent in extents {
            let (mut range, mut is_ready) = (extent.range(), true);
            while !range.is_empty() {
                let found = self.find(extent, range.clone(), fetch);
                is_ready &= matches!(found, Found::Ready(_));
                range.start = match found {
                    Found::Ready(plain) => plain.span.end,
                    Found::Loading(load) => {
                        fetch.reader.inspect(|reader| self.content.downloader.prioritize(extent.chunk, *reader));
                        load.span.end
                    }
                    Found::Missing(load) => {
                        let (budget, end) = (self.cache.try_reserve(extent.len), load.span.end);
                        if budget.is_none() && fetch.reader.is_none() {
                            break 'extents;
                        }
                        missing.push((extent.clone(), load, budget));
                        end
                    }
                };
            }
            unready += usize::from(!is_ready);
        }
        match self.disk.clone() {
            _ if missing.is_empty() => {}
            None => self.start(missing, fetch, None),
            Some(disk) => {
                let (this, fetch) = (self.clone(), fetch.clone());
                proto::task::spawn_on(&self.runtime, async move {
                    let seen = disk.seen(&Vec::from_iter(missing.iter().map(|(extent, ..)| extent.chunk))).await;
                    this.start(missing, &fetch, Some(&seen));
                });
            }
        }
        unready
    }

    /// Drops the read-ahead of these extents that has yet to be requested.
    pub fn cancel<'a>(&self, extents: impl IntoIterator<Item = &'a Extent>) {
        extents.into_iter().for_each(|extent| self.content.downloader.cancel(extent.chunk));
    }

    fn find(&self, extent: &Extent, range: Range<u32>, fetch: &Fetch) -> Found {
        // A disk cache takes only whole chunks.
        let is_divisible = self.disk.is_none();
        let is_spilled = fetch.spill.as_ref().is_some_and(|spill| spill.contains(&extent.chunk));
        self.cache.find(extent.chunk, range, fetch.is_exact && is_divisible || is_spilled)
    }

    async fn wait_for(
        &self,
        load: Load,
        extent: &Extent,
        fetch: &Fetch,
        limit: &WaitLimit,
    ) -> Result<Plain, ReadError> {
        let loaded = load.cell.get_or_try_init(|| {
            self.count_wait(fetch);
            self.fetch(extent, load.span.clone(), fetch, true, limit)
        });
        Ok(limit.wait_for_content(loaded, || self.content.download_progress()).await??.clone())
    }

    /// Starts loads in the background. `on_disk` has a flag for each.
    fn start(self: &Arc<Self>, missing: Vec<Missing>, fetch: &Fetch, on_disk: Option<&[bool]>) {
        if on_disk.is_none_or(|flags| flags.contains(&false)) {
            self.count_wait(fetch);
        }
        let _runtime = self.runtime.enter();
        self.content.downloader.batch(|| {
            for (index, (extent, load, budget)) in missing.into_iter().enumerate() {
                let (this, fetch, is_on_disk) = (self.clone(), fetch.clone(), on_disk.is_some_and(|all| all[index]));
                let mut task = Box::pin(async move {
                    let timeout = WaitLimit::within(this.content.context.config.timeout);
                    let fetch = || this.fetch(&extent, load.span.clone(), &fetch, is_on_disk, &timeout);
                    let _ = load.cell.get_or_try_init(fetch).await;
                    drop(budget);
                });
                // The first poll queues the download, in order and within the batch.
                if tokio::task::unconstrained(&mut task).now_or_never().is_none() {
                    proto::task::spawn_on(&self.runtime, task);
                }
            }
        });
    }

    /// Loads at least `span` of the extent's chunk.
    async fn fetch(
        &self,
        extent: &Extent,
        span: Range<u32>,
        Fetch { reader, spill, .. }: &Fetch,
        may_be_on_disk: bool,
        timeout: &WaitLimit,
    ) -> Result<Plain, ReadError> {
        let name = &extent.chunk;
        if let Some(spill) = spill
            && let Some(sealed) = spill.get(name).await
            && let Ok(bytes) = self.decrypt(extent, sealed).await
        {
            // The rest of the chunk would only evict what is needed sooner.
            return Ok(match bytes.get(span.start as usize..span.end as usize) {
                Some(wanted) => Plain { bytes: Bytes::copy_from_slice(wanted), span },
                None => Plain { bytes, span: WHOLE },
            });
        }
        if let Some(disk) = self.disk.as_ref().filter(|_| may_be_on_disk)
            && let Some(sealed) = disk.get(name).await
        {
            return Ok(Plain { bytes: self.decrypt(extent, sealed).await?, span: WHOLE });
        }
        let blocks = match span == WHOLE || self.disk.is_some() {
            true => Blocks::Unusable,
            false => self.blocks.read(&self.content, extent, span.clone(), *reader, timeout).await?,
        };
        let sealed = match blocks {
            Blocks::Plain(bytes) => return Ok(Plain { bytes, span }),
            Blocks::WholeChunk(sealed) => sealed,
            Blocks::Unusable => {
                let download = self.content.downloader.download((*name).into(), *reader, reader.is_none());
                self.content.downloaded(download, timeout).await?
            }
        };
        let bytes = self.decrypt(extent, sealed.clone()).await?;
        match (&self.disk, spill) {
            (Some(disk), _) => disk.put(name, &sealed),
            (None, Some(spill)) if extent.len as usize * MIN_SCATTER <= bytes.len() => spill.keep(*name, sealed).await,
            _ => {}
        }
        Ok(Plain { bytes, span: WHOLE })
    }

    async fn decrypt(&self, extent: &Extent, sealed: Bytes) -> Result<Bytes, ReadError> {
        let plain = self.content.decrypt(extent.key.clone(), extent.chunk.hash, extent.len, sealed);
        plain.await.map_err(ReadError::Unreadable)
    }

    fn count_wait(&self, fetch: &Fetch) {
        self.content.context.counters.waits.fetch_add(fetch.reader.is_some().into(), Ordering::Relaxed);
    }
}

impl Extent {
    /// The extent's place in its chunk.
    pub fn range(&self) -> Range<u32> {
        // No chunk has the last byte, so the range always starts within the span of a whole one.
        self.chunk_from.min(WHOLE.end - 1)..self.chunk_from.saturating_add(self.len)
    }
}

impl From<&StoredExtent> for Extent {
    fn from(stored: &StoredExtent) -> Extent {
        Extent { len: stored.len, chunk: stored.chunk, chunk_from: stored.chunk_from, key: stored.key.clone() }
    }
}
