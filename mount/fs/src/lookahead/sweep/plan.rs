//! Decides how much of which files to prefetch in one directory. It does no I/O and reads no clock.

use super::order::{ListedFile, Orders};
use proto::Ino;
use proto::chunk::CHUNK_BYTES;
use std::collections::VecDeque;
use std::ops::Range;

const RECENT_FILES: usize = 8;
/// Extent maps are small, so they are fetched further ahead than content: this many per step of confidence.
const MAPS_PER_STEP: usize = 8;
/// Reading one file completely predicts the same for files of up to this multiple of its size.
const SIZE_FACTOR: u64 = 4;
/// Up to this many bytes per file, a program counts as reading only headers, and gets no read-ahead within a file.
const MAX_HEAD_BYTES: u64 = 1 << 20;
/// New files and file types cause at most this many sorts per interval.
const MAX_SORTS: u32 = 4;
const SORT_INTERVAL_MS: u64 = 10_000;

/// One program's progress through the files of a directory.
#[derive(Default)]
pub struct Sweep {
    /// The recently read files, newest last.
    recent: VecDeque<Visit>,
    orders: Orders,
    sorts: u32,
    sorts_reset_ms: u64,
    confidence: usize,
    upcoming: Vec<Upcoming>,
}

#[derive(Default)]
pub struct Prefetch {
    /// The files whose extent maps are needed.
    pub maps: Vec<Ino>,
    pub ranges: Vec<(Ino, Range<u64>)>,
    /// The program will probably leave the current file after its first blocks.
    pub reads_heads: bool,
}

struct Visit {
    ino: Ino,
    size: u64,
    read_bytes: u64,
}

struct Upcoming {
    ino: Ino,
    size: u64,
    requested_bytes: u64,
}

impl Sweep {
    /// Notes a read of `len` bytes. The rest of that file and all prefetched content stay within `budget` bytes.
    pub fn read(
        &mut self,
        now_ms: u64,
        (ino, size): (Ino, u64),
        len: u64,
        budget: u64,
        list: impl FnOnce() -> Option<Vec<ListedFile>>,
    ) -> Prefetch {
        let mut prefetch = Prefetch::default();
        if let Some(visit) = self.recent.iter_mut().find(|visit| visit.ino == ino) {
            visit.read_bytes += len;
        } else {
            if self.recent.len() == RECENT_FILES {
                self.recent.pop_front();
            }
            self.recent.push_back(Visit { ino, size, read_bytes: len });
            let recent = Vec::from_iter(self.recent.iter().map(|visit| visit.ino));
            if recent.len() > 1 && !self.orders.contains(ino) {
                self.sort(now_ms, &recent, list);
            }
            prefetch.maps = self.predict(&recent);
        }
        if self.confidence > 0 {
            self.plan_content(ino, budget, &mut prefetch);
        }
        prefetch
    }

    fn sort(&mut self, now_ms: u64, recent: &[Ino], list: impl FnOnce() -> Option<Vec<ListedFile>>) {
        if now_ms >= self.sorts_reset_ms {
            (self.sorts, self.sorts_reset_ms) = (0, now_ms + SORT_INTERVAL_MS);
        }
        if self.sorts < MAX_SORTS
            && let Some(files) = list()
        {
            self.orders = Orders::new(files, recent);
            self.sorts += 1;
        }
    }

    /// Updates the list of upcoming files, and returns those that are new to it.
    fn predict(&mut self, recent: &[Ino]) -> Vec<Ino> {
        let Some(prediction) = self.orders.predict(recent, RECENT_FILES * MAPS_PER_STEP) else {
            self.confidence = 0;
            return Vec::new();
        };
        self.confidence = prediction.confidence;
        let (before, mut added) = (std::mem::take(&mut self.upcoming), Vec::new());
        for (ino, size) in prediction.files.into_iter().take(self.confidence * MAPS_PER_STEP) {
            let known = before.iter().find(|file| file.ino == ino);
            added.extend(known.is_none().then_some(ino));
            self.upcoming.push(Upcoming { ino, size, requested_bytes: known.map_or(0, |file| file.requested_bytes) });
        }
        added
    }

    fn plan_content(&mut self, ino: Ino, budget: u64, prefetch: &mut Prefetch) {
        let each = self.bytes_per_file();
        let is_within = |visit: &Visit| visit.ino == ino && visit.read_bytes <= each && each < visit.size;
        prefetch.reads_heads = each <= MAX_HEAD_BYTES && self.recent.iter().any(is_within);
        let rest = self.recent.back().map_or(0, |current| {
            let expected = if current.read_bytes > each { current.size } else { each.min(current.size) };
            expected.saturating_sub(current.read_bytes)
        });
        let mut budget = budget.saturating_sub(rest);
        // Content is downloaded in whole chunks.
        let chunk = CHUNK_BYTES as u64;
        for file in self.upcoming.iter_mut().take(self.confidence * self.confidence) {
            let wanted = file.size.min(each.next_multiple_of(chunk));
            let end = if wanted <= budget { wanted } else { budget / chunk * chunk };
            if end > file.requested_bytes {
                // Request the extent map again, because its lease may have ended.
                prefetch.maps.push(file.ino);
                prefetch.ranges.push((file.ino, file.requested_bytes..end));
                file.requested_bytes = end;
            }
            budget = budget.saturating_sub(wanted);
        }
    }

    /// How much of each file the program will probably read. The largest earlier file is the best evidence.
    fn bytes_per_file(&self) -> u64 {
        match self.recent.iter().rev().skip(1).max_by_key(|visit| visit.size) {
            Some(visit) if visit.read_bytes >= visit.size => visit.size.saturating_mul(SIZE_FACTOR),
            Some(visit) => visit.read_bytes,
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Name;

    const FILES: usize = 200;
    const MIB: u64 = 1 << 20;
    const SIZE: u64 = 2 * MIB;
    const BUDGET: u64 = 20 * MIB;

    /// Listing, creation and names each have another order. Every photo has a video beside it.
    fn listing() -> Vec<ListedFile> {
        let file = |index: usize| {
            let name = format!("{}.{}", index * 37 % FILES, if index < FILES { "jpg" } else { "mov" });
            ListedFile {
                ino: Ino((index * 91 % (2 * FILES)) as u64),
                name: Name::new(name.as_bytes()).unwrap(),
                size: SIZE,
            }
        };
        (0..2 * FILES).map(file).collect()
    }

    fn photos(numbers: impl IntoIterator<Item = usize>) -> Vec<ListedFile> {
        let all = listing();
        let find = |name: String| all.iter().find(|file| file.name.as_bytes() == name.as_bytes()).unwrap().clone();
        numbers.into_iter().map(|number| find(format!("{number}.jpg"))).collect()
    }

    /// Reads `len` bytes of each file. Returns the files that were not prefetched, and the bytes prefetched in vain.
    fn cost(files: &[ListedFile], len: u64, budget: u64) -> (usize, u64) {
        let (mut sweep, mut unread, mut misses) = (Sweep::default(), vec![0u64; 2 * FILES], 0);
        for file in files {
            let ahead = &mut unread[file.ino.0 as usize];
            misses += usize::from(*ahead < len);
            *ahead = ahead.saturating_sub(len);
            for (ino, range) in sweep.read(0, (file.ino, SIZE), len, budget, || Some(listing())).ranges {
                unread[ino.0 as usize] = range.end;
            }
        }
        (misses, unread.iter().sum())
    }

    #[test]
    fn every_common_order_is_predicted_without_waste() {
        let sorted = |key: fn(&ListedFile) -> Vec<u8>| {
            let mut files = photos(0..FILES);
            files.sort_by_key(key);
            files
        };
        let orders = [
            listing()[..FILES].to_vec(),
            photos(0..FILES),
            photos((0..FILES).rev()),
            sorted(|file| file.name.as_bytes().to_vec()),
            sorted(|file| file.name.as_bytes().iter().copied().filter(|byte| *byte != b'.').collect()),
            sorted(|file| file.ino.0.to_be_bytes().to_vec()),
        ];
        for (index, files) in orders.iter().enumerate() {
            for len in [SIZE, MIB / 2] {
                let (misses, wasted) = cost(files, len, BUDGET);
                assert!(misses <= 3 && wasted <= SIZE, "order {index}: {misses} misses, {wasted} bytes");
            }
        }
    }

    #[test]
    fn parallel_workers_are_followed() {
        let (misses, _) = cost(&photos((0..FILES).map(|number| number ^ 1)), SIZE, BUDGET);
        assert!(misses <= 6, "{misses}");
    }

    #[test]
    fn a_program_that_stops_wastes_no_more_than_the_budget() {
        for (count, budget, wasted) in [(1, BUDGET, 0), (2, BUDGET, SIZE), (50, BUDGET, BUDGET), (50, 3 * MIB, 3 * MIB)]
        {
            assert_eq!(cost(&photos(2..2 + count), SIZE, budget).1, wasted, "after {count} files");
        }
    }

    #[test]
    fn scattered_reads_prefetch_nothing() {
        assert_eq!(cost(&photos((3..60).map(|number| number * number % 199)), SIZE, BUDGET).1, 0);
        assert_eq!(cost(&photos((20..100).step_by(2)), SIZE, BUDGET).1, 0);
    }
}
