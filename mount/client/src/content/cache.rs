//! The memory cache of decrypted chunks and their parts, and the register of those that are being loaded.
//!
//! Chunks are immutable, so only the extent map that refers to them needs a lease.

use bytes::Bytes;
use foldhash::HashMap;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use proto::chunk::{CHUNK_BYTES, ChunkName};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};

/// The span of a whole chunk, whose size is unknown until it arrives.
pub(super) const WHOLE: Range<u32> = 0..u32::MAX;
/// Memory per cached part, excluding its content.
const OVERHEAD_BYTES: usize = 200;
/// The budget for all read-ahead in flight.
const AHEAD_BYTES: usize = 32 << 20;
/// The least that a load takes of the budget, because even a small extent may download its whole chunk.
const MIN_LOAD_BYTES: u32 = 64 << 10;
/// A sequential reader that has this much of a chunk downloads only the rest.
const MIN_PREFIX_BYTES: u32 = CHUNK_BYTES as u32 / 8;

/// The volumes of a mount share one cache. A command has one for each file.
pub struct ChunkCache {
    state: Mutex<State>,
    ahead: Arc<Semaphore>,
}

struct State {
    ready: BytesLru<ChunkName, Vec<Plain>>,
    loading: HashMap<ChunkName, Vec<(Range<u32>, LoadCell)>>,
}

/// The first reader fills it, and the others wait.
type LoadCell = Arc<OnceCell<Plain>>;

/// A span of a chunk's content.
#[derive(Clone)]
pub(super) struct Plain {
    pub span: Range<u32>,
    pub bytes: Bytes,
}

/// The source of the first bytes of a range.
pub(super) enum Found {
    Ready(Plain),
    Loading(Load),
    Missing(Load),
}

/// A share in a load. All readers of a span wait for one cell, and dropping this caches its result.
pub(super) struct Load {
    cache: Arc<ChunkCache>,
    name: ChunkName,
    pub span: Range<u32>,
    pub cell: LoadCell,
}

impl ChunkCache {
    pub fn new(limit_bytes: usize) -> Arc<ChunkCache> {
        let state = Mutex::new(State { ready: BytesLru::new(limit_bytes), loading: HashMap::default() });
        Arc::new(ChunkCache { state, ahead: Arc::new(Semaphore::new(AHEAD_BYTES)) })
    }

    pub fn limit_bytes(&self) -> usize {
        lock(&self.state).ready.limit()
    }

    /// The part of the read-ahead budget that is in use.
    pub fn loading_bytes(&self) -> u64 {
        (AHEAD_BYTES - self.ahead.available_permits()) as u64
    }

    /// The chunk, if all of it is cached.
    pub fn whole(&self, name: &ChunkName) -> Option<Bytes> {
        Some(lock(&self.state).ready.get(name)?.iter().find(|plain| plain.span == WHOLE)?.bytes.clone())
    }

    pub fn insert(&self, name: ChunkName, bytes: Bytes) {
        lock(&self.state).insert(name, Plain { span: WHOLE, bytes });
    }

    /// Evicts a chunk that a sequential reader has used up to `end`, unless it has later bytes. A chunk of scattered
    /// writes holds ranges from all over its file, in offset order.
    pub fn evict_if_consumed(&self, name: &ChunkName, end: u32) {
        let ready = &mut lock(&self.state).ready;
        let is_consumed = |plain: &Plain| plain.span.start as usize + plain.bytes.len() <= end as usize;
        if ready.peek(name).is_some_and(|parts| parts.iter().all(is_consumed)) {
            ready.remove(name);
        }
    }

    pub(super) fn try_reserve(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        self.ahead.clone().try_acquire_many_owned(bytes.max(MIN_LOAD_BYTES)).ok()
    }

    /// Registers a load if the start of `range` is missing. Without `is_exact`, that load is for the whole chunk.
    pub(super) fn find(self: &Arc<Self>, name: ChunkName, range: Range<u32>, is_exact: bool) -> Found {
        let State { ready, loading } = &mut *lock(&self.state);
        let cached = ready.get(&name).map_or(&[][..], |parts| parts);
        if let Some(plain) = cached.iter().find(|plain| plain.span.contains(&range.start)) {
            return Found::Ready(plain.clone());
        }
        let loads = loading.entry(name).or_default();
        let share = |(span, cell)| Load { cache: self.clone(), name, span, cell };
        if let Some(load) = loads.iter().find(|(span, _)| span.contains(&range.start)) {
            return Found::Loading(share(load.clone()));
        }
        let spans = || cached.iter().map(|plain| &plain.span).chain(loads.iter().map(|(span, _)| span));
        let known_bytes: usize = spans().map(ExactSizeIterator::len).sum();
        let continues = known_bytes >= MIN_PREFIX_BYTES as usize && spans().any(|span| span.end == range.start);
        let end = spans().map(|span| span.start).filter(|start| range.contains(start)).min().unwrap_or(range.end);
        let is_part = (is_exact || continues) && (range.start..end).len() < CHUNK_BYTES;
        let load = (if is_part { range.start..end } else { WHOLE }, Arc::default());
        loads.push(load.clone());
        Found::Missing(share(load))
    }
}

impl State {
    fn insert(&mut self, name: ChunkName, plain: Plain) {
        let mut parts = self.ready.remove(&name).filter(|_| plain.span != WHOLE).unwrap_or_default();
        if !parts.iter().any(|known| known.span == WHOLE) {
            parts.reserve_exact(1);
            parts.push(plain);
        }
        let bytes = parts.iter().map(|plain| plain.bytes.len() + OVERHEAD_BYTES).sum();
        self.ready.insert(name, parts, bytes);
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let mut state = lock(&self.cache.state);
        // Released under the lock, so that the last of several failed readers sees that it is the last.
        let cell = std::mem::take(&mut self.cell);
        let Some(loads) = state.loading.get_mut(&self.name) else { return };
        let is_over = cell.initialized() || Arc::strong_count(&cell) == 2;
        let was_registered = loads.extract_if(.., |(_, other)| is_over && Arc::ptr_eq(other, &cell)).count() > 0;
        if loads.is_empty() {
            state.loading.remove(&self.name);
        }
        if let Some(plain) = cell.get().filter(|_| was_registered) {
            state.insert(self.name, plain.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u32 = 1 << 10;

    fn name() -> ChunkName {
        ChunkName::inline(proto::Position::default(), 0, proto::SessionId::default(), [0; 32])
    }

    /// Loads what the start of `range` lacks, and returns that span.
    fn load(cache: &Arc<ChunkCache>, range: Range<u32>, is_exact: bool) -> Option<Range<u32>> {
        let Found::Missing(load) = cache.find(name(), range, is_exact) else { return None };
        let bytes = vec![0; load.span.len().min(CHUNK_BYTES)].into();
        assert!(load.cell.set(Plain { span: load.span.clone(), bytes }).is_ok());
        Some(load.span.clone())
    }

    #[test]
    fn only_the_gaps_between_parts_are_loaded() {
        let cache = ChunkCache::new(1 << 20);
        assert_eq!(load(&cache, 8 * KIB..16 * KIB, true), Some(8 * KIB..16 * KIB));
        assert_eq!(load(&cache, 0..64 * KIB, true), Some(0..8 * KIB));
        assert_eq!(load(&cache, 8 * KIB..64 * KIB, true), None);
        assert_eq!(load(&cache, 16 * KIB..64 * KIB, true), Some(16 * KIB..64 * KIB));
        assert_eq!(load(&cache, 64 * KIB..300 * KIB, false), Some(64 * KIB..300 * KIB), "a sequence continues");
        assert!(cache.whole(&name()).is_none());
        assert_eq!(load(&cache, 400 * KIB..404 * KIB, false), Some(WHOLE));
        cache.evict_if_consumed(&name(), 404 * KIB);
        assert!(cache.whole(&name()).is_some());
        cache.evict_if_consumed(&name(), 512 * KIB);
        assert!(cache.whole(&name()).is_none());
    }

    #[test]
    fn a_failed_load_ends_with_its_last_reader() {
        let cache = ChunkCache::new(1 << 20);
        let find = || cache.find(name(), 0..KIB, false);
        let (first, second) = (find(), find());
        assert!(matches!((&first, &second), (Found::Missing(_), Found::Loading(_))));
        drop(first);
        assert!(matches!(find(), Found::Loading(_)));
        drop(second);
        assert!(lock(&cache.state).loading.is_empty());
    }
}
