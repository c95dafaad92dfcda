//! Prefetches the files that a program will open next.
//!
//! Programs such as grep, tar and cp open one small file after another, at a round trip each. The next files are
//! fetched in parallel, with their content. Their order is that of the listing, of names (rsync, git, a shell's `*`) or
//! of creation, which matches numbered output files. The order is detected across directories, because a directory may
//! have too few files to show it.
//!
//! * No file is requested twice, and a reader of the whole directory would send the same requests.
//! * This module fetches no names. It needs a fully cached listing, or the names that `large.rs` predicts.
//! * Prefetching continues into the next cached directories. `listings.rs` may have fetched them, or a program that
//!   scans the tree before it opens files (rsync, `find | xargs`, git).
//! * The prefetch depth follows the hit rate, from [`INITIAL_BATCH`] to [`BASE_DEPTH`], and further with high latency.
//!   Random access causes a growing backoff, during which only `speculation.rs` prefetches.
//! * Only the first chunk of a large file is fetched. Empty files are prefetched but not scored, because tar and git
//!   never open them.
//! * Write-only opens (cp over a tree, touch) prefetch metadata and no content.

mod speculation;

use super::Lookahead;
use super::listings::{InFlight, RequestGuard};
use crate::error::FsError;
use crate::meta::{CachedEntry, content_view};
use kfs_client::WaitLimit;
use lru::LruCache;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, FileKind};
use proto::{Ino, Name};
use speculation::Speculation;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// The initial and maximum number of opens that must miss the cache before prefetching starts.
const INITIAL_MISS_THRESHOLD: u32 = 3;
const MAX_MISS_THRESHOLD: u32 = 192;
/// A directory's prediction is discarded after this many misses without a hit.
const MAX_MISPREDICTIONS: u32 = 4;
/// The initial and maximum number of files per prefetch batch.
const INITIAL_BATCH: usize = 8;
const MAX_BATCH: usize = 128;
/// The limit on prefetched, unopened files: a base, an addition per millisecond of round-trip time, and a cap. Content
/// takes two round trips, and a program reads about ten files per millisecond.
const BASE_DEPTH: usize = 256;
const DEPTH_PER_LATENCY_MS: usize = 32;
const MAX_DEPTH: usize = 1024;
/// The share of the memory cache assumed for each prefetched file.
const CACHE_BYTES_PER_FILE: usize = 128 << 10;
/// Prefetching pauses at this many requests in flight, because a program's own request would queue behind them.
const MAX_IN_FLIGHT: usize = 256;
/// After a search of the tree finds too few files, the next search waits for this many opens.
const SEARCH_PAUSE_OPENS: u32 = 16;
/// The most directories whose opens are tracked.
const MAX_DIRS: usize = 64;
/// Larger directories are not sorted, and are prefetched in listing order.
const MAX_SORTED: usize = 4096;
/// The order counters are halved at the maximum. Up to the minimum, listing order is assumed.
const MAX_ORDER_SAMPLES: u32 = 16;
const MIN_ORDER_SAMPLES: u32 = 4;
/// From this score on, prefetching runs ahead without waiting for the current directory's files to be opened.
const TRUSTED_SCORE: usize = 32;
/// Limits on the search for further files: the directories visited, and the levels climbed.
const MAX_FOLLOWING_DIRS: usize = 64;
const MAX_ANCESTORS: usize = 64;
/// The prefetch requests per Kafka record: few, so that the first files do not wait for the last.
const FILES_PER_RECORD: usize = 16;
/// Replaces [`FILES_PER_RECORD`] once this many prefetched files are unopened. There is no hurry then, and a record
/// costs the broker more than a file costs the mount.
const FILES_PER_LATER_RECORD: usize = 64;
/// The content prefetched per file, and per [`FILES_PER_RECORD`] files. Inline data arrives regardless.
const HEAD_BYTES: u64 = CHUNK_BYTES as u64;
const BYTES_PER_RECORD: u64 = 1 << 20;

/// Tracks which files programs open, and decides how many to prefetch. No I/O.
#[derive(Debug)]
struct OpenPattern {
    dirs: LruCache<Ino, DirProgress>,
    /// Prefetched files that have not been opened, with their directories, oldest first.
    unread: LruCache<Ino, Ino>,
    /// Prefetch hits minus wasted prefetches; at most half of `depth`.
    score: usize,
    /// The limit on the size of `unread`.
    depth: usize,
    /// The opens left until the next search of the tree. A miss ends the pause.
    search_pause: u32,
    /// The misses since the last backoff. Prefetching resumes at `miss_threshold`.
    waited: u32,
    miss_threshold: u32,
    order: OrderDetector,
    speculation: Speculation,
}

/// An order in which programs open files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SortKey {
    Listing,
    /// Creation order, by inode number.
    Age,
    Name,
}

impl SortKey {
    /// Sorts entries that are in listing order by this key.
    fn sort<T>(self, entries: &mut [T], of: impl Fn(&T) -> (&Name, Ino)) {
        match self {
            SortKey::Listing => {}
            SortKey::Age => entries.sort_unstable_by_key(|entry| of(entry).1),
            SortKey::Name => entries.sort_unstable_by(|a, b| of(a).0.cmp(of(b).0)),
        }
    }
}

/// Detects the order of opens. It samples the first opens and later misses, because hits only confirm the prediction.
#[derive(Debug, Default)]
struct OrderDetector {
    /// The directory and inode of the last opened file.
    last: (Ino, Ino),
    /// The samples that came after the previous file in listing, creation and name order.
    following: [u32; 3],
    all: u32,
}

impl OrderDetector {
    fn count(&mut self, is_after: [bool; 3]) {
        for (following, is_after) in self.following.iter_mut().zip(is_after) {
            *following += u32::from(is_after);
        }
        self.all += 1;
        if self.all == MAX_ORDER_SAMPLES {
            self.all /= 2;
            self.following = self.following.map(|following| following / 2);
        }
    }

    fn best_key(&self) -> SortKey {
        match self.following {
            [listing, age, name] if self.all <= MIN_ORDER_SAMPLES || listing >= age.max(name) => SortKey::Listing,
            [_, age, name] if name > age => SortKey::Name,
            _ => SortKey::Age,
        }
    }
}

/// The prefetch state of one directory.
#[derive(Debug, Default)]
struct DirProgress {
    /// The directory's prefetched, unopened files. `batch` is the size of its last batch.
    ahead: usize,
    batch: usize,
    /// The misses since prefetching began here, or since the last hit.
    missed: u32,
    /// The listing hash reached so far. `is_done` means that no file is left to prefetch.
    after: u64,
    is_done: bool,
    /// The last file requested in creation or name order.
    last_requested: Ino,
}

impl Default for OpenPattern {
    fn default() -> OpenPattern {
        OpenPattern {
            dirs: LruCache::new(NonZeroUsize::new(MAX_DIRS).expect("the bound is not zero")),
            unread: LruCache::unbounded(),
            score: 0,
            depth: BASE_DEPTH,
            search_pause: 0,
            waited: 0,
            miss_threshold: INITIAL_MISS_THRESHOLD,
            order: OrderDetector::default(),
            speculation: Speculation::default(),
        }
    }
}

impl OpenPattern {
    fn dir(&mut self, dir: Ino) -> &mut DirProgress {
        self.dirs.get_or_insert_mut(dir, DirProgress::default)
    }

    /// Records an open; `waited` says that it had to wait for the server. Returns how many more files to prefetch.
    fn opened(&mut self, dir: Ino, ino: Ino, waited: bool) -> usize {
        let was_prefetched = self.unread.pop(&ino).is_some();
        self.waited += u32::from(waited);
        if was_prefetched {
            (self.score, self.miss_threshold) = ((self.score + 1).min(self.depth / 2), INITIAL_MISS_THRESHOLD);
        }
        let is_trusted = self.is_trusted();
        let progress = self.dir(dir);
        progress.ahead = progress.ahead.saturating_sub(usize::from(was_prefetched));
        progress.missed = if was_prefetched { 0 } else { progress.missed + u32::from(waited) };
        if progress.ahead > 0 && progress.missed >= MAX_MISPREDICTIONS {
            self.discard_prediction(dir);
            return 0;
        }
        if waited && !was_prefetched && progress.is_done {
            // The directory's files are no longer cached, so start again.
            (progress.after, progress.is_done) = (0, false);
        }
        // Fetch the next batch while the second half of the last batch is read. A tree walk gets one large batch across
        // directories instead of a few files from each.
        let is_due_here = progress.ahead <= progress.batch / 2 && !(was_prefetched && is_trusted);
        let mut batch = if progress.batch == 0 { INITIAL_BATCH } else { (progress.batch * 2).min(MAX_BATCH) };
        let max = (INITIAL_BATCH + 2 * self.score).min(self.depth);
        self.search_pause = if waited { 0 } else { self.search_pause.saturating_sub(1) };
        let is_due_anywhere =
            is_trusted && self.search_pause == 0 && self.unread.len() + (max / 2).min(MAX_BATCH) <= max;
        if !(was_prefetched || waited) || !(is_due_here || is_due_anywhere) || self.waited < self.miss_threshold {
            return 0;
        }
        if is_due_anywhere {
            batch = MAX_BATCH;
        }
        let capacity = max.saturating_sub(self.unread.len());
        if capacity == 0 && waited && !was_prefetched {
            self.record_waste();
        }
        let more = batch.min(capacity);
        if more > 0 {
            self.dir(dir).batch = batch;
        }
        more
    }

    /// Whether the program seems to be reading a whole tree.
    fn is_trusted(&self) -> bool {
        self.score >= TRUSTED_SCORE
    }

    /// Forgets a directory's prefetched files, because the program opens other files there.
    fn discard_prediction(&mut self, dir: Ino) {
        let of_dir: Vec<Ino> = self.unread.iter().filter(|(_, of)| **of == dir).map(|(ino, _)| *ino).collect();
        self.score = self.score.saturating_sub(of_dir.len());
        for ino in of_dir {
            self.unread.pop(&ino);
        }
        let progress = self.dir(dir);
        (progress.ahead, progress.batch, progress.missed) = (0, 0, 0);
        if self.score == 0 {
            (self.waited, self.miss_threshold) = (0, (self.miss_threshold * 3 / 2).min(MAX_MISS_THRESHOLD));
        }
    }

    /// Handles a miss while the prefetch window is full of unopened files.
    fn record_waste(&mut self) {
        if let Some((_, dir)) = self.unread.pop_lru()
            && let Some(progress) = self.dirs.peek_mut(&dir)
        {
            progress.ahead = progress.ahead.saturating_sub(1);
        }
        if self.score == 0 {
            (self.waited, self.miss_threshold) = (0, (self.miss_threshold * 3 / 2).min(MAX_MISS_THRESHOLD));
            self.unread.clear();
            self.dirs.clear();
        }
        self.score = self.score.saturating_sub(1);
    }

    /// Marks files of a directory as prefetched. Returns those that were not marked before.
    fn mark_requested(&mut self, dir: Ino, mut inos: Vec<Ino>) -> Vec<Ino> {
        inos.retain(|ino| self.unread.put(*ino, dir).is_none());
        let progress = self.dir(dir);
        if progress.ahead == 0 {
            progress.missed = 0;
        }
        progress.ahead += inos.len();
        inos
    }
}

/// The cached directories after `dir`, in depth-first order. A program may list them as it goes, or all before it opens
/// a file.
///
/// [`MAX_FOLLOWING_DIRS`] and [`MAX_ANCESTORS`] bound the search, because parents cached at different times can form a
/// cycle.
fn following_dirs(dir: Ino, parent: impl Fn(Ino) -> Option<Ino>, dirs_in: impl Fn(Ino) -> Vec<Ino>) -> Vec<Ino> {
    let mut following = Vec::new();
    let mut left = vec![dirs_in(dir).into_iter()];
    // The root is its own parent.
    let up = |dir: &Ino| parent(*dir).filter(|parent| parent != dir);
    let mut above = std::iter::successors(Some(dir), up).take(MAX_ANCESTORS).peekable();
    while following.len() < MAX_FOLLOWING_DIRS {
        match left.last_mut().map(Iterator::next) {
            Some(Some(next)) => {
                following.push(next);
                left.push(dirs_in(next).into_iter());
            }
            Some(None) => drop(left.pop()),
            None => {
                let (Some(done), Some(parent)) = (above.next(), above.peek()) else { break };
                let mut beside = dirs_in(*parent).into_iter();
                beside.by_ref().find(|dir| *dir == done);
                left.push(beside);
            }
        }
    }
    following
}

#[derive(Default)]
pub struct Neighbours {
    pattern: Mutex<OpenPattern>,
    /// The prefetches in flight, bounded by the number of prefetched, unopened files.
    requested: InFlight,
}

impl Lookahead {
    /// Whether a prefetch of the file is in flight.
    pub(super) fn is_prefetching(&self, ino: Ino) -> bool {
        self.neighbours.requested.contains(ino)
    }

    /// Waits for the file's prefetch, if one is in flight.
    pub(super) async fn wait_for_prefetch(&self, ino: Ino, timeout: &WaitLimit) -> Result<(), FsError> {
        self.neighbours.requested.wait(ino, timeout).await.map(|_| ())
    }

    /// Records an open, and prefetches the files likely to be opened next.
    pub(super) fn prefetch_neighbours(self: &Arc<Self>, ino: Ino, wants_data: bool, waited: bool) {
        let Some(Attr { parent: Some(dir), size, .. }) = self.meta.last_attr(ino) else { return };
        let trips = self.context.client().trips();
        let mut pattern = self.neighbours.pattern.lock().unwrap_or_else(PoisonError::into_inner);
        let far = BASE_DEPTH + DEPTH_PER_LATENCY_MS * trips.least_ms as usize;
        pattern.depth = far.min(MAX_DEPTH).min(self.chunks.capacity_bytes() / CACHE_BYTES_PER_FILE).max(BASE_DEPTH);
        if pattern.speculation.opened(ino) {
            // A correct guess scores like any other prefetch hit.
            pattern.mark_requested(dir, vec![ino]);
        }
        let waited = waited && size > 0;
        let is_missed = waited && !pattern.unread.contains(&ino);
        let last = std::mem::replace(&mut pattern.order.last, (dir, ino));
        // Sample all of the first opens. Otherwise the order would show only after a wrong prediction was discarded.
        let is_sample = pattern.order.all <= MIN_ORDER_SAMPLES || is_missed;
        if is_sample && let Some(is_after) = self.is_after(last, (dir, ino)) {
            pattern.order.count(is_after);
        }
        let wanted = pattern.opened(dir, ino, waited);
        let guesses = if is_missed { pattern.speculation.missed(proto::clock::monotonic_ms(), trips) } else { 0 };
        if wanted + guesses == 0 || self.neighbours.requested.count() >= MAX_IN_FLIGHT {
            return;
        }
        let per_record =
            if pattern.unread.len() >= FILES_PER_LATER_RECORD { FILES_PER_LATER_RECORD } else { FILES_PER_RECORD };
        let mut next = self.upcoming(&mut pattern, dir, ino, wanted);
        let guessed = self.guess_files(dir, ino, &next, guesses);
        pattern.speculation.mark_requested(&guessed);
        drop(pattern);
        next.extend(guessed);
        self.prefetch_files(next, per_record, if wants_data { BYTES_PER_RECORD } else { 0 });
    }

    /// Returns up to `wanted` files after `ino`, from its directory and the next directories, and marks them as
    /// requested.
    fn upcoming(&self, pattern: &mut OpenPattern, dir: Ino, ino: Ino, wanted: usize) -> Vec<Ino> {
        let sort_key = pattern.order.best_key();
        let dirs_in = |dir| {
            let named = |name: &Name, ino| (name.clone(), ino);
            let mut dirs = self.meta.cached_subdirs(dir, MAX_SORTED, named);
            sort_key.sort(&mut dirs, |(name, ino)| (name, *ino));
            dirs.into_iter().map(|(_, ino)| ino).collect()
        };
        let others = std::iter::once_with(|| following_dirs(dir, |dir| self.meta.parent(dir), dirs_in));
        let mut dirs = std::iter::once(dir).chain(others.flatten());
        let mut upcoming = Vec::new();
        while upcoming.len() < wanted {
            let Some(dir) = dirs.next() else {
                pattern.search_pause = SEARCH_PAUSE_OPENS;
                break;
            };
            let next = self.next_in(pattern.dir(dir), sort_key, dir, ino, wanted - upcoming.len());
            let is_empty = |ino: &Ino| self.meta.last_attr(*ino).is_some_and(|attr| attr.size == 0);
            let (empty, others): (Vec<Ino>, _) = next.into_iter().partition(is_empty);
            upcoming.extend(pattern.mark_requested(dir, others));
            upcoming.extend(empty.into_iter().filter(|ino| !self.is_prefetching(*ino)));
        }
        upcoming
    }

    /// Picks up to `wanted` small files of a directory, except `opening` and `upcoming`. Picks none in a much larger
    /// directory, where few guesses would be right.
    fn guess_files(&self, dir: Ino, opening: Ino, upcoming: &[Ino], wanted: usize) -> Vec<Ino> {
        let max = 4 * wanted;
        let all = if max == 0 { None } else { self.meta.cached_listing(dir, 0, max) };
        let all = all.filter(|all| all.len() < max).unwrap_or_default();
        let is_new = |ino| !upcoming.contains(&ino) && !self.is_prefetching(ino);
        let unread = all.iter().filter(|entry| self.should_prefetch(entry, opening) && is_new(entry.ino));
        let small = unread.filter_map(|entry| entry.attr.as_ref()).filter(|attr| attr.size <= speculation::FILE_BYTES);
        let mut capacity = speculation::BATCH_BYTES;
        let fits = |attr: &Attr| {
            capacity = capacity.checked_sub(attr.size)?;
            Some(attr.ino)
        };
        small.map_while(fits).take(wanted).collect()
    }

    /// Whether `file` comes after `last` in listing, creation and name order. Files in different directories are
    /// compared where their paths diverge. `None` if the names are not cached.
    fn is_after(&self, last: (Ino, Ino), file: (Ino, Ino)) -> Option<[bool; 3]> {
        let up = |(dir, _): &(Ino, Ino)| Some((self.meta.parent(*dir).filter(|parent| parent != dir)?, *dir));
        let ancestry = |from| std::iter::successors(Some(from), up).take(MAX_ANCESTORS);
        let (dir, last, next) = ancestry(file)
            .find_map(|(dir, next)| ancestry(last).find(|(of, _)| *of == dir).map(|(_, last)| (dir, last, next)))?;
        let [(last_hash, last_name), (hash, name)] = self.meta.cached_names_of(dir, [last, next], MAX_SORTED)?;
        (last != next).then_some([hash > last_hash, next > last, name > last_name])
    }

    /// The next `wanted` files to prefetch in `dir`. `ino` is the file being opened, possibly in another directory.
    fn next_in(&self, progress: &mut DirProgress, sort_key: SortKey, dir: Ino, ino: Ino, wanted: usize) -> Vec<Ino> {
        if progress.is_done {
            return Vec::new();
        }
        if let Some(mut next) = self.meta.with_large_dir(dir, |large, _| large.take_expected_after(ino, wanted)) {
            next.retain(|next| self.meta.cached_attr(*next).is_some_and(|attr| self.is_unread(&attr)));
            return next;
        }
        let all = if sort_key == SortKey::Listing { None } else { self.meta.cached_listing(dir, 0, MAX_SORTED) };
        match all {
            Some(mut all) if all.len() < MAX_SORTED => {
                sort_key.sort(&mut all, |entry| (&entry.name, entry.ino));
                let index_after = |last| all.iter().position(|entry| entry.ino == last).map_or(0, |place| place + 1);
                let later = index_after(progress.last_requested).max(index_after(ino));
                // Wrap around, because earlier files may have been skipped.
                let round = all[later..].iter().chain(&all[..later]).filter(|entry| self.should_prefetch(entry, ino));
                let next: Vec<Ino> = round.take(wanted).map(|entry| entry.ino).collect();
                progress.last_requested = next.last().copied().unwrap_or(ino);
                progress.is_done = next.is_empty();
                next
            }
            _ => self.next_listed(progress, dir, ino, wanted),
        }
    }

    /// The next `wanted` files to prefetch in listing order.
    fn next_listed(&self, progress: &mut DirProgress, dir: Ino, opening: Ino, wanted: usize) -> Vec<Ino> {
        let mut next = Vec::new();
        while next.len() < wanted
            && !progress.is_done
            && let Some(entries) = self.meta.cached_listing(dir, progress.after, MAX_BATCH)
        {
            let Some(last) = entries.last() else {
                progress.is_done = true;
                break;
            };
            progress.after = last.hash;
            for entry in entries.iter().filter(|entry| self.should_prefetch(entry, opening)) {
                if next.len() == wanted {
                    progress.after = entry.hash - 1;
                    break;
                }
                next.push(entry.ino);
            }
        }
        next
    }

    /// Whether the entry is an uncached file other than `opening`, which has its own request.
    fn should_prefetch(&self, entry: &CachedEntry, opening: Ino) -> bool {
        entry.ino != opening && entry.attr.as_ref().is_some_and(|attr| self.is_unread(attr))
    }

    /// Whether this is a regular file without a valid cached extent map.
    fn is_unread(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::File && self.meta.known_version(attr.ino).is_none()
    }

    /// Prefetches extent maps, and up to `bytes` of content per [`FILES_PER_RECORD`] files.
    pub(super) fn prefetch_files(self: &Arc<Self>, inos: Vec<Ino>, per_record: usize, bytes: u64) {
        let begin = |ino: Ino| Some((ino, self.neighbours.requested.begin(ino)?));
        let mut begun: Vec<_> = inos.into_iter().filter_map(begin).collect();
        while !begun.is_empty() {
            let later = begun.split_off(begun.len().min(per_record));
            self.prefetch_batch(begun, bytes);
            begun = later;
        }
    }

    fn prefetch_batch(self: &Arc<Self>, begun: Vec<(Ino, RequestGuard)>, bytes: u64) {
        let submitted = self.context.client().look_ahead(begun.iter().map(|(ino, _)| content_view(*ino)).collect());
        let capacity = Arc::new(AtomicU64::new(bytes * begun.len().div_ceil(FILES_PER_RECORD) as u64));
        for ((ino, request_guard), submitted) in begun.into_iter().zip(submitted) {
            let capacity = Arc::clone(&capacity);
            // Handle each reply separately, so a file that waits for a recall does not delay opens of the others.
            self.context.on_background_reply(self, submitted, move |lookahead, reply| {
                if let Some(reply) = reply {
                    lookahead.meta.cache_extents(0, reply);
                    let content = lookahead.meta.cached_content(ino, 0, HEAD_BYTES);
                    let take = |size| {
                        capacity
                            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |capacity| capacity.checked_sub(size))
                    };
                    if let Some(content) = content.filter(|content| take(content.size.min(HEAD_BYTES)).is_ok()) {
                        // Download the content that was not inline in the reply.
                        lookahead.chunks.load_all(&content.parts.unwrap_or_default(), None);
                    }
                }
                drop(request_guard);
            });
        }
    }
}

#[cfg(test)]
mod tests;
