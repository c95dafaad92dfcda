//! Decides how much of which files to prefetch. It does no I/O and reads no clock.
//!
//! A predicted open only advances a queue. The order is detected after a miss, and queues are refilled in batches.

use super::HIGH_LATENCY_MS;
use super::budget::{Budget, FILE_COST_BYTES};
use super::folders::Folders;
use super::order::{Cursor, File, OrderDetector, Tree};
use foldhash::HashSet;
use proto::Ino;
use proto::chunk::CHUNK_BYTES;
use proto::message::FileKind;
use std::collections::VecDeque;

const CHUNK: u64 = CHUNK_BYTES as u64;
const MAX_STREAMS: usize = 8;
/// A stream ends after this many opens of other files.
const MAX_IDLE_OPENS: u64 = 32;
/// The limit on queued files: a base, an addition per millisecond of round-trip time, and a cap. Content takes two round
/// trips, and a program reads about ten files per millisecond.
const BASE_FILES: u64 = 256;
const FILES_PER_MS: u64 = 32;
const MAX_FILES: u64 = 1024;
/// A queue gets this many extent maps whatever the budget.
const MIN_FILES: usize = 8;
/// The most requests in flight, because a program's own request would queue behind them.
const MAX_REQUESTS: usize = 256;
/// The requests per Kafka record. A small record arrives sooner, but costs the broker as much as a large one.
const URGENT_BATCH: usize = 16;
const BATCH: usize = 64;
/// A link that carries no more than this ahead is *thin*.
const MAX_THIN_BYTES: u64 = 4 << 20;
/// After this many misses without a hit, only one in as many makes a new plan.
const FUTILE_MISSES: u32 = 12;
/// This many misses in quick succession indicate a program rather than a person.
const RAPID_MISSES: u32 = 3;
const MAX_MISS_GAP_MS: u64 = 1000;
/// The limits on the guesses after one miss. In a larger directory, few would be right until [`Folders`] wants it all.
const MAX_GUESS_BYTES: u64 = 2 << 20;
const MAX_GUESS_ENTRIES: usize = 256;
/// After misses in this many subdirectories of one parent, such as `.git/objects`, the guesses cover all of them.
const SIBLING_MISSES: usize = 3;
/// Only directories with at most this many entries are guessed as siblings.
const MAX_SIBLING_ENTRIES: usize = 16;

#[derive(Clone, Copy, Default)]
pub struct Link {
    pub round_trip_ms: u64,
    /// The most bytes to fetch ahead.
    pub max_bytes: u64,
    /// The prefetch requests in flight.
    pub requests: usize,
    /// The downloads in flight.
    pub loading_bytes: u64,
    pub cache_bytes: u64,
}

#[derive(Default)]
pub struct Prefetch {
    /// The files whose extent maps are needed.
    pub maps: Vec<Ino>,
    pub maps_per_record: usize,
    /// The files to download, each up to an offset.
    pub content: Vec<(File, u64)>,
    /// The size of the large files that the program is about to read in.
    pub expected_bytes: u64,
}

/// How much of the last large file was read.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Usage {
    #[default]
    Unknown,
    Prefix(u64),
    Whole,
}

/// The work that an open leaves for [`Planner::plan`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Due {
    Refill,
    Detect,
    DetectAndGuess,
}

/// The predicted files of one program or thread.
struct Stream {
    current: File,
    wants_data: bool,
    queue: VecDeque<File>,
    /// `None` in a directory that is too large to list.
    cursor: Option<Cursor>,
    /// The value of [`Planner::opens`] when `current` was opened.
    used_at: u64,
    /// The queue length at which a refill is due.
    refill_at: usize,
}

#[derive(Default)]
pub struct Planner {
    order: OrderDetector,
    budget: Budget,
    folders: Folders,
    /// Most recently used first.
    streams: VecDeque<Stream>,
    usage: Usage,
    /// Whether the file that is being planned for was opened for reading.
    wants_data: bool,
    /// A large file was passed over, and none has been opened since.
    skips_large: bool,
    link: Link,
    /// The directories of the latest misses, each with its parent.
    missed_dirs: VecDeque<File>,
    opens: u64,
    /// The misses since the last hit, and since the last pause.
    futile_misses: u32,
    rapid_misses: u32,
    missed_ms: u64,
}

impl Planner {
    pub fn usage(&self) -> Usage {
        self.usage
    }

    /// Records that a large file was closed after its first `read_bytes` were read.
    pub fn closed(&mut self, size: u64, read_bytes: u64) {
        self.usage = match self.usage {
            _ if read_bytes < size => Usage::Prefix(read_bytes),
            Usage::Prefix(bytes) if size <= bytes => self.usage,
            _ => Usage::Whole,
        };
    }

    pub fn opened(&mut self, file: File, wants_data: bool, is_miss: bool) -> Option<Due> {
        if !self.order.record(file) {
            return None;
        }
        (self.wants_data, self.opens) = (wants_data, self.opens + 1);
        self.skips_large &= !file.is_large();
        let requested = self.budget.opened(file.ino);
        if is_miss {
            return Some(Due::DetectAndGuess);
        }
        let Some(requested) = requested else { return file.is_large().then_some(Due::Detect) };
        self.futile_misses = 0;
        let found =
            self.streams.iter().enumerate().find_map(|(index, stream)| {
                Some((index, stream.queue.iter().position(|queued| queued.ino == file.ino)?))
            });
        // A jump beyond the prefetched content suggests another order.
        if requested == 0 && self.wanted_bytes(file) > 0 && found.is_none_or(|(_, skipped)| skipped > 0) {
            return Some(Due::Detect);
        }
        let (index, skipped) = found?;
        self.budget.earn(self.wanted_bytes(file));
        let mut stream = self.streams.remove(index)?;
        self.skips_large |= !file.is_large() && stream.queue.range(..skipped).any(|file| file.is_large());
        stream.queue.drain(..=skipped).take(skipped).for_each(|file| self.waste(file));
        let is_due = stream.queue.len() <= stream.refill_at;
        self.streams.push_front(Stream { current: file, wants_data, used_at: self.opens, ..stream });
        is_due.then_some(Due::Refill)
    }

    pub fn plan(&mut self, tree: &dyn Tree, file: File, due: Due, link: &Link, now_ms: u64) -> Prefetch {
        let mut prefetch = Prefetch { maps_per_record: URGENT_BATCH, ..Prefetch::default() };
        self.link = *link;
        let is_worthwhile = due == Due::Refill || self.count_miss(link, now_ms);
        if is_worthwhile {
            self.follow_order(tree, file, due, link, now_ms, &mut prefetch);
        }
        if due != Due::DetectAndGuess || link.round_trip_ms < HIGH_LATENCY_MS {
            return prefetch;
        }
        let is_rapid = self.rapid_misses >= RAPID_MISSES;
        if !self.is_current(file.ino) && self.folders.count_miss(file.dir, now_ms) && is_rapid {
            self.guess_all(tree, file, link, &mut prefetch);
        }
        let dirs = self.neighbourhood(tree, file);
        if is_worthwhile && is_rapid && !file.is_large() {
            self.guess(tree, file, dirs, &mut prefetch);
        }
        prefetch
    }

    fn follow_order(
        &mut self,
        tree: &dyn Tree,
        file: File,
        due: Due,
        link: &Link,
        now_ms: u64,
        prefetch: &mut Prefetch,
    ) {
        let mut abandoned = self.end_streams(|stream, opens| stream.used_at + MAX_IDLE_OPENS < opens);
        if due != Due::Refill {
            abandoned.extend(self.end_streams(|stream, _| stream.current.dir == file.dir || stream.queue.is_empty()));
            self.start_stream(tree, file, now_ms);
        }
        self.refill(tree, file.ino, link, now_ms, prefetch);
        if !abandoned.is_empty() {
            let queued = HashSet::from_iter(self.streams.iter().flat_map(|stream| &stream.queue).map(|file| file.ino));
            abandoned.into_iter().filter(|file| !queued.contains(&file.ino)).for_each(|file| self.waste(file));
        }
        // The content after a large file waits for that file's reads, which come first.
        if !file.is_large() {
            prefetch.content = self.read(file.ino, file.size, link).content;
        }
    }

    /// Whether other files are predicted to follow this one.
    pub fn is_current(&self, ino: Ino) -> bool {
        self.streams.iter().any(|stream| stream.current.ino == ino && !stream.queue.is_empty())
    }

    /// Plans the content after a file that has been read up to `end`. The rest of that file comes out of the budget.
    pub fn read(&mut self, ino: Ino, end: u64, link: &Link) -> Prefetch {
        let mut prefetch = Prefetch { maps_per_record: BATCH, ..Prefetch::default() };
        let Some(index) = self.streams.iter().position(|stream| stream.current.ino == ino) else { return prefetch };
        (self.link, self.wants_data) = (*link, self.streams[index].wants_data);
        let (mut left, stream) = (self.budget.share(link.max_bytes, self.streams.len()), &self.streams[index]);
        let expected = Some(self.wanted_bytes(stream.current)).filter(|wanted| end <= *wanted);
        left = left.saturating_sub(expected.unwrap_or(stream.current.size).saturating_sub(end));
        let mut covered = 0;
        for file in &stream.queue {
            let wanted = self.wanted_bytes(*file);
            let bytes = if wanted <= left { wanted } else { left / CHUNK * CHUNK };
            if self.budget.request(file.ino, bytes) {
                prefetch.content.push((*file, bytes));
            }
            // Small files do not wait behind a large one that does not fit.
            let spent = if file.is_large() && !stream.current.is_large() { bytes } else { wanted };
            let Some(rest) = left.checked_sub(spent + FILE_COST_BYTES) else { break };
            (left, covered) = (rest, covered + 1);
        }
        if prefetch.content.iter().any(|(file, _)| file.is_large()) {
            prefetch.expected_bytes = stream.queue.iter().filter(|file| file.is_large()).map(|file| file.size).sum();
        }
        self.streams[index].refill_at = stream.queue.len() - (covered / 3).min(MAX_REQUESTS / 2);
        prefetch
    }

    /// The bytes that reading the file will probably download.
    fn wanted_bytes(&self, file: File) -> u64 {
        file.size.min(match self.usage {
            _ if !self.wants_data => 0,
            _ if !file.is_large() => file.size,
            _ if self.skips_large => 0,
            Usage::Whole => file.size,
            // A distant link downloads only the blocks of a prefix.
            Usage::Prefix(bytes) if self.link.round_trip_ms >= HIGH_LATENCY_MS => bytes,
            Usage::Prefix(bytes) => bytes.next_multiple_of(CHUNK),
            Usage::Unknown if self.is_thin() => 0,
            Usage::Unknown => CHUNK,
        })
    }

    /// On a thin link, a wasted large file delays the program far more than a hit speeds it up.
    fn waste(&mut self, file: File) {
        self.budget.waste(file.ino, if file.is_large() && self.is_thin() { 16 } else { 2 });
    }

    fn is_thin(&self) -> bool {
        self.link.round_trip_ms >= HIGH_LATENCY_MS && self.link.max_bytes <= MAX_THIN_BYTES
    }

    /// Returns whether the miss is worth a new plan.
    fn count_miss(&mut self, link: &Link, now_ms: u64) -> bool {
        if now_ms > std::mem::replace(&mut self.missed_ms, now_ms) + MAX_MISS_GAP_MS + 2 * link.round_trip_ms {
            (self.futile_misses, self.rapid_misses) = (0, 0);
        }
        self.rapid_misses = self.rapid_misses.saturating_add(1);
        self.futile_misses = self.futile_misses.wrapping_add(1);
        self.futile_misses < FUTILE_MISSES || self.futile_misses.is_multiple_of(FUTILE_MISSES)
    }

    /// Returns the files that the ended streams had queued.
    fn end_streams(&mut self, has_ended: impl Fn(&Stream, u64) -> bool) -> Vec<File> {
        let (ended, kept): (VecDeque<_>, _) = self.streams.drain(..).partition(|stream| has_ended(stream, self.opens));
        self.streams = kept;
        ended.into_iter().flat_map(|stream| stream.queue).collect()
    }

    fn start_stream(&mut self, tree: &dyn Tree, file: File, now_ms: u64) {
        let is_unlisted = tree.take_expected(file, 0).is_some();
        let cursor = if is_unlisted { None } else { self.order.detect(tree, file, now_ms) };
        if is_unlisted || cursor.is_some() {
            self.budget.earn(self.wanted_bytes(file));
            self.streams.truncate(MAX_STREAMS - 1);
            let (queue, wants_data, used_at) = (VecDeque::new(), self.wants_data, self.opens);
            self.streams.push_front(Stream {
                current: file,
                wants_data,
                queue,
                cursor,
                used_at,
                refill_at: usize::MAX,
            });
        } else if self.streams.is_empty() {
            self.budget.reset();
        }
    }

    /// Queues files for twice the budget, because an extent map must arrive before its content is requested.
    fn refill(&mut self, tree: &dyn Tree, ino: Ino, link: &Link, now_ms: u64, prefetch: &mut Prefetch) {
        let (index, streams) = (self.streams.iter().position(|stream| stream.current.ino == ino), self.streams.len());
        let Some(mut stream) = index.and_then(|index| self.streams.remove(index)) else { return };
        let max_bytes = 2 * self.budget.share(link.max_bytes, streams);
        let max_files = (BASE_FILES + FILES_PER_MS * link.round_trip_ms).min(MAX_FILES) as usize;
        let cost = |planner: &Planner, file: File| planner.wanted_bytes(file).min(CHUNK) + FILE_COST_BYTES;
        let mut bytes: u64 = stream.queue.iter().map(|file| cost(self, *file)).sum();
        if stream.queue.len() >= BATCH {
            prefetch.maps_per_record = BATCH;
        }
        for _ in 0..max_files.saturating_sub(stream.queue.len()).min(MAX_REQUESTS.saturating_sub(link.requests)) {
            let next = match &mut stream.cursor {
                _ if bytes >= max_bytes && stream.queue.len() >= MIN_FILES => None,
                Some(cursor) => self.order.advance(tree, cursor, stream.queue.len() < URGENT_BATCH, now_ms),
                None => tree.take_expected(stream.current, 1).and_then(|mut next| next.pop()),
            };
            let Some(next) = next else { break };
            let Some(file) = tree.file(next) else { continue };
            bytes += cost(self, file);
            self.budget.predict(next);
            stream.queue.push_back(file);
            prefetch.maps.push(next);
        }
        self.streams.push_front(stream);
    }

    /// Adds the next files of a directory that is wanted whole. With what is in flight, they stay within the link's limit.
    fn guess_all(&mut self, tree: &dyn Tree, opened: File, link: &Link, prefetch: &mut Prefetch) {
        // The content for the requests in flight is not among the downloads yet.
        if link.requests > 0 {
            return;
        }
        let (wants_data, wants_large) = (self.wants_data, self.usage == Usage::Whole);
        let wanted = |file: File| if wants_data && (wants_large || !file.is_large()) { file.size } else { 0 };
        let mut left = link.max_bytes.saturating_sub(link.loading_bytes);
        let Some(unread) = self.folders.unread(tree, opened.dir, wanted, link.cache_bytes) else { return };
        while prefetch.maps.len() < MAX_REQUESTS
            && let Some(&file) = unread.last()
        {
            let bytes = wanted(file).min(link.max_bytes / 2);
            if file.ino != opened.ino && !tree.is_mapped(file.ino) {
                let Some(rest) = left.checked_sub(bytes + FILE_COST_BYTES) else { break };
                left = rest;
                prefetch.maps.push(file.ino);
                prefetch.content.extend((bytes > 0).then_some((file, bytes)));
            }
            unread.pop();
        }
        prefetch.maps_per_record = BATCH;
    }

    /// Records a miss. Returns its directory and, if the misses keep moving between siblings, those too. Each comes with
    /// the number of entries from which it is too large for guesses.
    fn neighbourhood(&mut self, tree: &dyn Tree, missed: File) -> Vec<(Ino, usize)> {
        let mut dirs = vec![(missed.dir, MAX_GUESS_ENTRIES)];
        let Some(dir) = tree.file(missed.dir) else { return dirs };
        self.missed_dirs.retain(|earlier| earlier.ino != dir.ino);
        self.missed_dirs.truncate(2 * SIBLING_MISSES);
        self.missed_dirs.push_front(dir);
        if self.missed_dirs.iter().filter(|missed| missed.dir == dir.dir).count() >= SIBLING_MISSES {
            let entries = tree.entries(dir.dir, 2 * MAX_GUESS_ENTRIES).unwrap_or_default();
            let siblings = entries.iter().filter(|entry| entry.kind == FileKind::Dir && entry.ino != dir.ino);
            dirs.extend(siblings.map(|entry| (entry.ino, MAX_SIBLING_ENTRIES)));
        }
        dirs
    }

    /// Adds the other small files of these directories. Interpreters, compilers and git open many of them in no known
    /// order, and dozens take only as long as one round trip.
    fn guess(&mut self, tree: &dyn Tree, opened: File, dirs: Vec<(Ino, usize)>, prefetch: &mut Prefetch) {
        let listed = |(dir, limit)| tree.entries(dir, limit).filter(|all: &Vec<_>| all.len() < limit);
        let entries = dirs.into_iter().filter_map(listed).flatten();
        let others = entries.filter(|entry| entry.kind == FileKind::File && entry.ino != opened.ino);
        let unread = others.filter(|entry| !tree.is_mapped(entry.ino)).filter_map(|entry| tree.file(entry.ino));
        let mut left = (self.link.max_bytes / 2).min(MAX_GUESS_BYTES);
        for file in unread.filter(|file| !file.is_large()).take(MAX_REQUESTS.saturating_sub(self.link.requests)) {
            let bytes = self.wanted_bytes(file);
            if let Some(rest) = left.checked_sub(bytes + FILE_COST_BYTES)
                && self.budget.guess(file.ino, bytes)
            {
                left = rest;
                prefetch.content.push((file, bytes));
            }
        }
        if prefetch.content.len() > BATCH {
            prefetch.maps_per_record = BATCH;
        }
    }
}
