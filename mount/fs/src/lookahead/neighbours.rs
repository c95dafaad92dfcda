//! Reading ahead from file to file. Programs that look through a tree (grep, tar, cp)
//! open one small file of a directory after the other, and each costs a round trip; so
//! those that come next are asked for side by side, content included: in the order of its listing, of the names (rsync, git, a
//! shell's `*`), or in which they were made, which is that of numbers in what programs have written. Which of these
//! it is shows over all directories, or a tree with two files in each would never tell.
//!
//! * Nothing is asked for twice, and what is asked for is what a reader of the whole
//!   directory asks for anyway.
//! * Only in a directory that is known as a whole, or whose next names are (`large.rs`), so that this itself asks for none.
//! * Who has read through a directory goes on in the next ones, as far as they are listed: ahead (`ahead.rs`), or by a program
//!   that has looked through the whole tree before it opens a file (rsync, `find | xargs`, git).
//! * How many may be ahead of what is opened is learnt from how many of them were opened, over all directories: from
//!   [`BATCH_FIRST`] to [`UNREAD_NEAR`], and more far from the server. Who reads here and there is left alone for longer and
//!   longer, but for what `around.rs` guesses.
//! * Of a large file the first chunk comes. Empty ones are asked for like others but count for nothing: tar and git never open them.
//! * Who only writes (cp over a tree, touch) gets what opening takes, and no content.

mod speculation;

use super::Lookahead;
use super::listings::{InFlight, RequestGuard};
use crate::error::FsError;
use crate::meta::{CachedEntry, content_view};
use kfs_client::Patience;
use lru::LruCache;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, FileKind};
use proto::{Ino, Name};
use speculation::Speculation;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Files that are opened and waited for before others are thought to follow, at first and at most.
const INITIAL_MISS_THRESHOLD: u32 = 3;
const MAX_MISS_THRESHOLD: u32 = 192;
/// So many files of a directory are opened and waited for, and none of those that were thought to come next: these do not.
const MAX_MISPREDICTIONS: u32 = 4;
/// Files asked for at once, at first and at most.
const INITIAL_BATCH: usize = 8;
const MAX_BATCH: usize = 128;
/// Files that have been asked for and not opened: near the server, more for each millisecond of a round trip (content takes two, and
/// a program reads some ten files in one), and at most.
const BASE_DEPTH: usize = 256;
const DEPTH_PER_LATENCY_MS: usize = 32;
const MAX_DEPTH: usize = 1024;
/// Bytes of the cache for each of them.
const CACHE_BYTES_PER_FILE: usize = 128 << 10;
/// While so many have not been answered no more are asked for: what a program waits for would stand behind them.
const MAX_IN_FLIGHT: usize = 256;
/// Where fewer were found than wanted, so many files are opened before the tree is searched again.
const SEARCH_PAUSE_OPENS: u32 = 16;
/// Directories in which it is known what was opened.
const MAX_DIRS: usize = 64;
/// Of a directory with more entries the order in which they were made is not looked at.
const MAX_SORTED: usize = 4096;
/// So many of the last files that tell the order count, and half as many; fewer than those do not.
const MAX_ORDER_SAMPLES: u32 = 16;
const MIN_ORDER_SAMPLES: u32 = 4;
/// So many opened as expected, less those that were not: then more is asked for before those of the directory have been opened.
const TRUSTED_SCORE: usize = 32;
/// Directories behind the one in which a file is opened that are looked at for more, and how far up in the tree.
const MAX_FOLLOWING_DIRS: usize = 64;
const MAX_ANCESTORS: usize = 64;
/// Asked for with one record: the first ones are not to wait for the last ones.
const FILES_PER_RECORD: usize = 16;
/// The same where a program has as many to read before it comes to these: a record costs the broker more than a file costs us.
const FILES_PER_LATER_RECORD: usize = 64;
/// So much of a file is fetched ahead; and of each [`AT_ONCE`] no more than this, in bytes, unless it comes along.
const HEAD_BYTES: u64 = CHUNK_BYTES as u64;
const BYTES_PER_RECORD: u64 = 1 << 20;

/// Who opens what. Pure.
#[derive(Debug)]
struct OpenPattern {
    dirs: LruCache<Ino, DirProgress>,
    /// Asked for ahead, and not opened since, each with its directory; the oldest ones first.
    unread: LruCache<Ino, Ino>,
    /// How many of those asked for were opened, less those that were not; up to half of `depth`.
    score: usize,
    /// How many may be unread at most.
    depth: usize,
    /// Files that are still to be opened before more is looked for, unless one is waited for.
    search_pause: u32,
    /// Files waited for since something was last asked for in vain, and how many it takes to ask again.
    waited: u32,
    miss_threshold: u32,
    order: OrderDetector,
    speculation: Speculation,
}

/// In which order files are opened, over all directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SortKey {
    Listing,
    /// As they were made.
    Age,
    Name,
}

impl SortKey {
    /// Brings what stands in the order of a listing into this one.
    fn sort<T>(self, entries: &mut [T], of: impl Fn(&T) -> (&Name, Ino)) {
        match self {
            SortKey::Listing => {}
            SortKey::Age => entries.sort_unstable_by_key(|entry| of(entry).1),
            SortKey::Name => entries.sort_unstable_by(|a, b| of(a).0.cmp(of(b).0)),
        }
    }
}

/// What tells that order: the first files, and those that had to be waited for, since others came as expected.
#[derive(Debug, Default)]
struct OrderDetector {
    /// Opened last, and its directory.
    last: (Ino, Ino),
    /// How many of them came behind the one before in the listing, by age and by name.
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

/// One directory.
#[derive(Debug, Default)]
struct DirProgress {
    /// Of the unread ones, and how many were asked for the last time.
    ahead: usize,
    batch: usize,
    /// Files that were opened and waited for since others were asked for ahead, or one of those was opened.
    missed: u32,
    /// How far into the listing has been looked, and whether nothing is left to be asked for.
    after: u64,
    is_done: bool,
    /// The last one that was asked for in another order.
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

    /// A file has been opened, and was waited for or not. How many more should be asked for.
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
            // What was known is not any more.
            (progress.after, progress.is_done) = (0, false);
        }
        // While half of the last ones are being read the next ones come. Who goes through a tree gets those of all directories
        // together, not a few for each.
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

    /// Whoever opens files goes through a tree.
    fn is_trusted(&self) -> bool {
        self.score >= TRUSTED_SCORE
    }

    /// What was asked for of a directory is not what is opened in it.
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

    /// As many as may be ahead are not opened.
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

    /// These of a directory are asked for. Gives those that were not yet.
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

/// The directories that come next in the order of the tree, as far as it is known: a program may list them as it goes, or have
/// listed all of them before it opens a file. Looks at no more than [`MAX_BEHIND`], and goes up no more than [`MAX_UP`]: what is
/// above may be known from different times, and then even stand in itself.
fn following_dirs(dir: Ino, parent: impl Fn(Ino) -> Option<Ino>, dirs_in: impl Fn(Ino) -> Vec<Ino>) -> Vec<Ino> {
    let mut following = Vec::new();
    let mut left = vec![dirs_in(dir).into_iter()];
    // The root stands in itself.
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
    /// No more than have not been opened.
    requested: InFlight,
}

impl Lookahead {
    /// Whether something about a file is being asked ahead.
    pub(super) fn is_prefetching(&self, ino: Ino) -> bool {
        self.neighbours.requested.contains(ino)
    }

    /// Waits for what has been asked ahead about a file, if something has.
    pub(super) async fn wait_for_prefetch(&self, ino: Ino, timeout: &Patience) -> Result<(), FsError> {
        self.neighbours.requested.wait(ino, timeout).await.map(|_| ())
    }

    /// Notes that a file has been opened, and sets on its way what will be opened next.
    pub(super) fn prefetch_neighbours(self: &Arc<Self>, ino: Ino, wants_data: bool, waited: bool) {
        let Some(Attr { parent: Some(dir), size, .. }) = self.meta.last_attr(ino) else { return };
        let trips = self.context.client().trips();
        let mut pattern = self.neighbours.pattern.lock().unwrap_or_else(PoisonError::into_inner);
        let far = BASE_DEPTH + DEPTH_PER_LATENCY_MS * trips.least_ms as usize;
        pattern.depth = far.min(MAX_DEPTH).min(self.chunks.capacity_bytes() / CACHE_BYTES_PER_FILE).max(BASE_DEPTH);
        if pattern.speculation.opened(ino) {
            // A right guess counts as any file that was asked for ahead.
            pattern.mark_requested(dir, vec![ino]);
        }
        let waited = waited && size > 0;
        let is_missed = waited && !pattern.unread.contains(&ino);
        let last = std::mem::replace(&mut pattern.order.last, (dir, ino));
        // The first ones all tell it, or it would be known only when what was thought to come has been given up.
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

    /// So many files that come behind one, in its directory and in the next ones. They count as asked for.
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

    /// So many small files of a directory, but for one that is being opened and those that are `coming` anyway. In a directory
    /// with many more entries than that hardly any guess would be right.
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

    /// Whether a file comes behind another one in the listing, by age and by name: itself, or the directories that they are in,
    /// where their ways part. `None` where that is not known.
    fn is_after(&self, last: (Ino, Ino), file: (Ino, Ino)) -> Option<[bool; 3]> {
        let up = |(dir, _): &(Ino, Ino)| Some((self.meta.parent(*dir).filter(|parent| parent != dir)?, *dir));
        let ancestry = |from| std::iter::successors(Some(from), up).take(MAX_ANCESTORS);
        let (dir, last, next) = ancestry(file)
            .find_map(|(dir, next)| ancestry(last).find(|(of, _)| *of == dir).map(|(_, last)| (dir, last, next)))?;
        let [(last_hash, last_name), (hash, name)] = self.meta.cached_names_of(dir, [last, next], MAX_SORTED)?;
        (last != next).then_some([hash > last_hash, next > last, name > last_name])
    }

    /// So many that come next in a directory; `ino` is being opened, here or elsewhere.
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
                // From the first one on again: some may have been left out.
                let round = all[later..].iter().chain(&all[..later]).filter(|entry| self.should_prefetch(entry, ino));
                let next: Vec<Ino> = round.take(wanted).map(|entry| entry.ino).collect();
                progress.last_requested = next.last().copied().unwrap_or(ino);
                progress.is_done = next.is_empty();
                next
            }
            _ => self.next_listed(progress, dir, ino, wanted),
        }
    }

    /// So many that come next in the listing.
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

    /// Whether it is to be asked for; `but` is being opened, and asked for by itself.
    fn should_prefetch(&self, entry: &CachedEntry, opening: Ino) -> bool {
        entry.ino != opening && entry.attr.as_ref().is_some_and(|attr| self.is_unread(attr))
    }

    /// A file whose content is not known.
    fn is_unread(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::File && self.meta.known_version(attr.ino).is_none()
    }

    /// Of each [`AT_ONCE`] files up to `bytes` of content are fetched.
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
            // Each by itself: one that others have may come late, and whoever opens another one does not wait for it.
            self.context.on_background_reply(self, submitted, move |lookahead, reply| {
                if let Some(reply) = reply {
                    lookahead.meta.cache_extents(0, reply);
                    let content = lookahead.meta.cached_content(ino, 0, HEAD_BYTES);
                    let take = |size| {
                        capacity
                            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |capacity| capacity.checked_sub(size))
                    };
                    if let Some(content) = content.filter(|content| take(content.size.min(HEAD_BYTES)).is_ok()) {
                        // What did not come along.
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
