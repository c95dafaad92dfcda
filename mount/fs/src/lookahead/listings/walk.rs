//! Tracks a program's walk through a directory tree, and predicts the next directories. No I/O.

use lru::LruCache;
use proto::Ino;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;

/// The initial and maximum number of upcoming directories to prefetch.
const INITIAL_BATCH: usize = 16;
const MAX_BATCH: usize = 64;
/// Bounds unused prefetches: each prefetched directory costs one credit.
const MAX_CREDIT: usize = 256;
/// The credit earned when a program visits a prefetched directory, and any other directory. So a walk that skips
/// subtrees wastes little, and random access costs at most twice as many listings.
const CREDIT_PER_HIT: usize = 2;
const CREDIT_PER_MISS: usize = 1;
/// Lookups count as a tree walk after this many moves to a directory outside the current subtree.
const MIN_SIDEWAYS_MOVES: u32 = 2;
/// The most directories remembered as candidates for prefetching.
pub const MAX_CANDIDATES: usize = 4096;
/// The greatest depth tracked below the start of a walk.
const MAX_DEPTH: usize = 64;
/// The most visited directories that are remembered.
const MAX_RECENT: usize = 256;

/// A directory's path from the start of the walk, as its index in the listing at each level. Positions sort in
/// depth-first order.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct TreePosition(Vec<u32>);

impl TreePosition {
    fn is_inside(&self, other: &TreePosition) -> bool {
        self.0.starts_with(&other.0)
    }

    fn child(&self, number: u32) -> TreePosition {
        TreePosition([&self.0[..], &[number]].concat())
    }
}

/// The state of the current tree walk.
#[derive(Debug)]
pub struct Walk {
    /// The directories that a program has visited recently.
    recent: LruCache<Ino, TreePosition>,
    /// Discovered directories that no program has visited, each with whether it was prefetched.
    candidates: BTreeMap<TreePosition, (Ino, bool)>,
    positions: BTreeMap<Ino, TreePosition>,
    /// The directory that the program visited last.
    at: TreePosition,
    /// Counts moves to a directory outside the current subtree.
    sideways_moves: u32,
    /// Counts visited directories that were in no known listing.
    unlisted: u32,
    pub batch: usize,
    credit: usize,
    /// The number of directories whose prefetch has not finished.
    in_flight: usize,
    /// Another mount uses the upcoming directories, so listing them needs recalls.
    pub is_shared: bool,
}

impl Default for Walk {
    fn default() -> Walk {
        let recent = LruCache::new(NonZeroUsize::new(MAX_RECENT).expect("the bound is not zero"));
        let (candidates, positions) = (BTreeMap::new(), BTreeMap::new());
        let (sideways_moves, unlisted, batch, in_flight) = (0, 0, 0, 0);
        let (at, credit, is_shared) = (TreePosition::default(), MAX_CREDIT, false);
        Walk { recent, candidates, positions, at, sideways_moves, unlisted, batch, credit, in_flight, is_shared }
    }
}

impl Walk {
    /// Whether the directory was prefetched and no program has visited it since.
    pub fn is_unread(&self, dir: Ino) -> bool {
        let position = self.positions.get(&dir);
        position.and_then(|position| self.candidates.get(position)).is_some_and(|(_, is_requested)| *is_requested)
    }

    /// Records that a program lists a directory that was uncached or prefetched.
    pub fn record_listing(&mut self, dir: Ino, parent: Option<Ino>) {
        if self.record_visit(dir, parent) {
            self.grow_batch();
        }
    }

    /// Like [`Self::record_listing`], for a lookup. Lookups that only descend along a path are no tree walk.
    pub fn record_lookup(&mut self, dir: Ino, parent: Option<Ino>) {
        if self.record_visit(dir, parent) && self.sideways_moves >= MIN_SIDEWAYS_MOVES {
            self.grow_batch();
        }
    }

    /// Moves to a directory and updates the credit. Returns whether the visit continues the current walk.
    fn record_visit(&mut self, dir: Ino, parent: Option<Ino>) -> bool {
        let was_prefetched = self.is_unread(dir);
        let follows = was_prefetched || parent.is_some_and(|parent| self.recent.contains(&parent));
        let earned = if was_prefetched { CREDIT_PER_HIT } else { CREDIT_PER_MISS };
        let credit = if follows { (self.credit + earned).min(MAX_CREDIT) } else { self.credit };
        if !follows {
            // The program has moved to another tree.
            *self = Walk::default();
        }
        self.credit = credit;
        if !was_prefetched {
            // The program has overtaken the prefetch, so stop batching. The requests in flight may be waiting for a
            // recall.
            self.in_flight = 0;
        }
        self.move_to(dir, parent);
        follows
    }

    fn grow_batch(&mut self) {
        self.batch = if self.batch == 0 { INITIAL_BATCH } else { (self.batch * 2).min(MAX_BATCH) };
    }

    /// Makes `dir` the current position.
    pub fn move_to(&mut self, dir: Ino, parent: Option<Ino>) {
        let known = self.positions.get(&dir).or_else(|| self.recent.peek(&dir)).cloned();
        let position = known.or_else(|| self.unlisted_position(parent?)).unwrap_or_default();
        self.forget(&position);
        self.sideways_moves = self.sideways_moves.saturating_add(u32::from(!position.is_inside(&self.at)));
        self.at.clone_from(&position);
        self.recent.put(dir, position);
    }

    /// Assigns a position after all listed siblings to a directory that is in no known listing.
    fn unlisted_position(&mut self, parent: Ino) -> Option<TreePosition> {
        self.unlisted = self.unlisted.wrapping_add(1);
        let number = u32::MAX / 2 + self.unlisted % (u32::MAX / 2);
        Some(self.recent.peek(&parent)?.child(number))
    }

    fn forget(&mut self, position: &TreePosition) {
        if let Some((dir, _)) = self.candidates.remove(position) {
            self.positions.remove(&dir);
        }
    }

    /// Adds the subdirectories of a listed directory as candidates.
    pub fn add_subdirs(&mut self, dir: Ino, inside: &[Ino]) {
        let Some(position) = self.positions.get(&dir).or_else(|| self.recent.peek(&dir)).cloned() else { return };
        if position.0.len() >= MAX_DEPTH {
            return;
        }
        for (number, dir) in (0..).zip(inside) {
            if !self.recent.contains(dir) && !self.positions.contains_key(dir) {
                let position = position.child(number);
                // The listing may have changed, so another directory may have this position.
                self.forget(&position);
                self.candidates.insert(position.clone(), (*dir, false));
                self.positions.insert(*dir, position);
            }
        }
        while self.candidates.len() > MAX_CANDIDATES {
            self.forget_last();
        }
    }

    /// Drops the least likely candidate, preferably a directory that the program has passed.
    fn forget_last(&mut self) {
        let passed = self.candidates.range(..&self.at).next_back();
        if let Some(position) =
            passed.or_else(|| self.candidates.last_key_value()).map(|(position, _)| position.clone())
        {
            self.forget(&position);
        }
    }

    /// Returns the batch to prefetch, once a directory in the first half of the upcoming window is not requested yet.
    /// Returns nothing while prefetches are in flight, so the subdirectories that they reveal form one batch.
    pub fn take_due(&mut self) -> Vec<Ino> {
        if self.in_flight > 0 {
            return Vec::new();
        }
        // Passed directories stay candidates, because the program may walk in name order.
        let order = self.candidates.range(&self.at..).chain(self.candidates.range(..&self.at));
        let upcoming: Vec<(TreePosition, Ino, bool)> = order
            .take(self.batch)
            .map(|(position, (dir, is_requested))| (position.clone(), *dir, *is_requested))
            .collect();
        if upcoming.iter().take(self.batch.div_ceil(2)).all(|(_, _, is_requested)| *is_requested) {
            return Vec::new();
        }
        let mut due = Vec::new();
        for (position, dir, _) in upcoming.into_iter().filter(|(_, _, is_requested)| !is_requested) {
            if self.credit == 0 {
                break;
            }
            self.candidates.insert(position, (dir, true));
            self.credit -= 1;
            due.push(dir);
        }
        self.in_flight = due.len();
        due
    }

    /// Marks a directory as prefetched with its parent's subtree, or as due again because a reply omitted it.
    pub fn set_prefetched(&mut self, dir: Ino, is_prefetched: bool) {
        if let Some((_, was_prefetched)) =
            self.positions.get(&dir).and_then(|position| self.candidates.get_mut(position))
            && std::mem::replace(was_prefetched, is_prefetched) != is_prefetched
        {
            self.credit = if is_prefetched { self.credit.saturating_sub(1) } else { self.credit + 1 };
        }
    }

    /// Records that this many prefetches have succeeded or failed.
    pub fn finish_requests(&mut self, dirs: usize) {
        // Replies for an abandoned walk may still arrive.
        self.in_flight = self.in_flight.saturating_sub(dirs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inos(numbers: std::ops::Range<u64>) -> Vec<Ino> {
        numbers.map(Ino).collect()
    }

    /// Takes the due directories and completes their prefetches at once.
    fn take_due(walk: &mut Walk) -> Vec<Ino> {
        let due = walk.take_due();
        walk.finish_requests(due.len());
        due
    }

    /// A walk in which the program has listed a directory with these subdirectories, and then the first subdirectory.
    fn begun(inside: std::ops::Range<u64>) -> Walk {
        let mut walk = Walk::default();
        walk.record_listing(Ino(1), None);
        walk.add_subdirs(Ino(1), &inos(inside.clone()));
        walk.record_listing(Ino(inside.start), Some(Ino(1)));
        walk
    }

    #[test]
    fn directories_found_during_a_request_are_batched() {
        let mut walk = begun(10..15);
        assert_eq!(walk.take_due(), inos(11..15));
        for dir in 11..14 {
            walk.add_subdirs(Ino(dir), &inos(dir * 100..dir * 100 + 2));
            walk.finish_requests(1);
            assert_eq!(walk.take_due(), [], "one has not come");
        }
        walk.finish_requests(1);
        assert_eq!(walk.take_due(), [1100, 1101, 1200, 1201, 1300, 1301].map(Ino));
        walk.add_subdirs(Ino(1100), &[Ino(2000)]);
        assert_eq!(walk.take_due(), []);
        walk.record_listing(Ino(14), Some(Ino(1)));
        assert_eq!(walk.take_due(), [], "it was listed ahead");
        walk.record_listing(Ino(99), Some(Ino(1)));
        assert_eq!(walk.take_due(), [Ino(2000)], "the program does not wait for the others");
    }

    #[test]
    fn prefetching_grows_during_a_tree_walk() {
        let mut walk = Walk::default();
        walk.record_listing(Ino(1), None);
        walk.add_subdirs(Ino(1), &inos(10..1000));
        assert_eq!(take_due(&mut walk), [], "one directory is no walk");
        walk.record_listing(Ino(10), Some(Ino(1)));
        assert_eq!(take_due(&mut walk), inos(11..11 + INITIAL_BATCH as u64));
        for dir in 11..900 {
            assert!(walk.is_unread(Ino(dir)), "always ahead");
            walk.record_listing(Ino(dir), Some(Ino(1)));
            let _ = take_due(&mut walk);
            assert!(walk.candidates.values().filter(|(_, is_requested)| *is_requested).count() <= MAX_BATCH);
        }
        assert!(walk.is_unread(Ino(900)));
    }

    #[test]
    fn children_come_before_siblings() {
        let mut walk = begun(10..200);
        assert_eq!(take_due(&mut walk), inos(11..27));
        // The replies arrive in reverse order before the program continues.
        walk.add_subdirs(Ino(12), &inos(1200..1205));
        assert_eq!(take_due(&mut walk), inos(1200..1205), "though enough are ahead");
        walk.add_subdirs(Ino(11), &inos(1100..1105));
        assert_eq!(take_due(&mut walk), inos(1100..1105));
        for dir in [11].into_iter().chain(1100..1105).chain([12]).chain(1200..1205) {
            assert!(walk.is_unread(Ino(dir)), "{dir}");
            walk.record_listing(Ino(dir), Some(Ino(1)));
        }
        // A program that walks in reverse order also finds the directories prefetched.
        walk.record_listing(Ino(26), Some(Ino(1)));
        assert!(inos(13..26).into_iter().all(|dir| walk.is_unread(dir)));
    }

    #[test]
    fn unused_prefetches_are_bounded() {
        let mut walk = Walk::default();
        let mut requested = 0;
        walk.record_listing(Ino(1), None);
        for dir in 2..2000 {
            walk.record_listing(Ino(dir), Some(Ino(1)));
            walk.add_subdirs(Ino(dir), &inos(dir * 10_000..dir * 10_000 + 100));
            requested += take_due(&mut walk).len();
            assert!(walk.candidates.len() <= MAX_CANDIDATES && walk.candidates.len() == walk.positions.len());
        }
        assert!(requested <= MAX_CREDIT + 2000, "{requested}");
    }

    #[test]
    fn lookups_in_sibling_directories_count_as_a_walk() {
        let mut walk = Walk::default();
        walk.record_lookup(Ino(1), None);
        walk.add_subdirs(Ino(1), &inos(10..60));
        walk.record_lookup(Ino(10), Some(Ino(1)));
        walk.add_subdirs(Ino(10), &inos(1000..1005));
        walk.record_lookup(Ino(1000), Some(Ino(10)));
        assert_eq!(take_due(&mut walk), [], "it goes down");
        walk.record_lookup(Ino(11), Some(Ino(1)));
        assert_eq!(take_due(&mut walk), [], "and to another one");
        walk.record_lookup(Ino(12), Some(Ino(1)));
        assert_eq!(take_due(&mut walk), inos(13..29));
    }

    #[test]
    fn random_lookups_waste_few_listings() {
        let mut walk = Walk::default();
        let mut requested = 0;
        for dir in 0..1000 {
            let top = dir * 1_000_000;
            walk.record_lookup(Ino(top), None);
            for number in 1..5 {
                walk.add_subdirs(Ino(top), &inos(top + 1..top + 100));
                walk.record_lookup(Ino(top + number * 20), Some(Ino(top)));
                requested += take_due(&mut walk).len();
            }
        }
        assert!(requested <= MAX_CREDIT + 4000, "{requested}");
    }

    #[test]
    fn another_tree_resets_the_walk() {
        let mut walk = Walk::default();
        walk.record_listing(Ino(1), None);
        walk.record_listing(Ino(2), Some(Ino(1)));
        walk.add_subdirs(Ino(2), &[Ino(3)]);
        walk.record_listing(Ino(70), Some(Ino(69)));
        assert_eq!((take_due(&mut walk), walk.batch), (vec![], 0));
    }
}
