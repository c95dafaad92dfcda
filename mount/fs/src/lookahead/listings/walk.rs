//! A program's walk from directory to directory through a tree, and which ones it comes to next. Pure.

use lru::LruCache;
use proto::Ino;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;

/// Directories of those that come next which are to be listed ahead, at first and at most.
const INITIAL_BATCH: usize = 16;
const MAX_BATCH: usize = 64;
/// So many more directories are listed ahead than programs have listed of those.
const MAX_CREDIT: usize = 256;
/// How many more for each one that a program has come to, and for each other one: so a walk of those only that stand beside each
/// other costs little, and one that goes here and there no more than twice as much.
const CREDIT_PER_HIT: usize = 2;
const CREDIT_PER_MISS: usize = 1;
/// Who looks for names goes through a tree when it has gone so often from a directory to one that is not inside.
const MIN_SIDEWAYS_MOVES: u32 = 2;
/// Directories that are known and may be listed next.
pub const MAX_CANDIDATES: usize = 4096;
/// How deep below where it began a walk is followed.
const MAX_DEPTH: usize = 64;
/// Directories that a program has listed lately.
const MAX_RECENT: usize = 256;

/// Where a directory stands in a walk through a tree: which one it is in the listing above it, for each step down from
/// where the walk began. What is inside comes right behind a directory, before what is beside it.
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

/// Who lists what. Pure.
#[derive(Debug)]
pub struct Walk {
    /// By a program.
    recent: LruCache<Ino, TreePosition>,
    /// Known, and listed by no program since; those that are listed ahead are marked.
    candidates: BTreeMap<TreePosition, (Ino, bool)>,
    positions: BTreeMap<Ino, TreePosition>,
    /// Where the program is.
    at: TreePosition,
    /// How often it has gone from a directory to one that is not inside.
    sideways_moves: u32,
    /// Directories that came up without standing in a listing.
    unlisted: u32,
    pub batch: usize,
    credit: usize,
    /// Directories that were due and are neither listed yet nor given up.
    in_flight: usize,
    /// Another mount has to do with what comes, so none of it can be had without waiting.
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
    /// Whether it was listed ahead and no program has listed it since.
    pub fn is_unread(&self, dir: Ino) -> bool {
        let position = self.positions.get(&dir);
        position.and_then(|position| self.candidates.get(position)).is_some_and(|(_, is_requested)| *is_requested)
    }

    /// A program begins to list a directory, which was not known or had been asked for ahead.
    pub fn record_listing(&mut self, dir: Ino, parent: Option<Ino>) {
        if self.record_visit(dir, parent) {
            self.grow_batch();
        }
    }

    /// The same for one that looks for a name there: whoever only goes down to something goes through nothing.
    pub fn record_lookup(&mut self, dir: Ino, parent: Option<Ino>) {
        if self.record_visit(dir, parent) && self.sideways_moves >= MIN_SIDEWAYS_MOVES {
            self.grow_batch();
        }
    }

    /// Whether a program that comes to this directory goes on with what it has been going through.
    fn record_visit(&mut self, dir: Ino, parent: Option<Ino>) -> bool {
        let was_prefetched = self.is_unread(dir);
        let follows = was_prefetched || parent.is_some_and(|parent| self.recent.contains(&parent));
        let earned = if was_prefetched { CREDIT_PER_HIT } else { CREDIT_PER_MISS };
        let credit = if follows { (self.credit + earned).min(MAX_CREDIT) } else { self.credit };
        if !follows {
            // Another tree.
            *self = Walk::default();
        }
        self.credit = credit;
        if !was_prefetched {
            // The program has to ask itself: no time to gather. What is under way may wait for another mount's word.
            self.in_flight = 0;
        }
        self.move_to(dir, parent);
        follows
    }

    fn grow_batch(&mut self) {
        self.batch = if self.batch == 0 { INITIAL_BATCH } else { (self.batch * 2).min(MAX_BATCH) };
    }

    /// A program lists a directory.
    pub fn move_to(&mut self, dir: Ino, parent: Option<Ino>) {
        let known = self.positions.get(&dir).or_else(|| self.recent.peek(&dir)).cloned();
        let position = known.or_else(|| self.unlisted_position(parent?)).unwrap_or_default();
        self.forget(&position);
        self.sideways_moves = self.sideways_moves.saturating_add(u32::from(!position.is_inside(&self.at)));
        self.at.clone_from(&position);
        self.recent.put(dir, position);
    }

    /// A place for a directory that is in none of the listings: behind those that are.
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

    /// These stand in a directory that has been listed.
    pub fn add_subdirs(&mut self, dir: Ino, inside: &[Ino]) {
        let Some(position) = self.positions.get(&dir).or_else(|| self.recent.peek(&dir)).cloned() else { return };
        if position.0.len() >= MAX_DEPTH {
            return;
        }
        for (number, dir) in (0..).zip(inside) {
            if !self.recent.contains(dir) && !self.positions.contains_key(dir) {
                let position = position.child(number);
                // The listing may be another one by now.
                self.forget(&position);
                self.candidates.insert(position.clone(), (*dir, false));
                self.positions.insert(*dir, position);
            }
        }
        while self.candidates.len() > MAX_CANDIDATES {
            self.forget_last();
        }
    }

    /// Forgets what is the last to be listed: what the program has passed, if there is any.
    fn forget_last(&mut self) {
        let passed = self.candidates.range(..&self.at).next_back();
        if let Some(position) =
            passed.or_else(|| self.candidates.last_key_value()).map(|(position, _)| position.clone())
        {
            self.forget(&position);
        }
    }

    /// What is to be asked for now: many at once, as soon as one is missing in the first half of what comes next. Each listing
    /// that comes may show some; they gather until all that are under way have come, or each would be asked for by itself.
    pub fn take_due(&mut self) -> Vec<Ino> {
        if self.in_flight > 0 {
            return Vec::new();
        }
        // What was passed may be a program's that goes by name, and then it is still to come.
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

    /// A directory has been listed ahead, though it was not due itself; or has not, and is due again.
    pub fn set_prefetched(&mut self, dir: Ino, is_prefetched: bool) {
        if let Some((_, was_prefetched)) =
            self.positions.get(&dir).and_then(|position| self.candidates.get_mut(position))
            && std::mem::replace(was_prefetched, is_prefetched) != is_prefetched
        {
            self.credit = if is_prefetched { self.credit.saturating_sub(1) } else { self.credit + 1 };
        }
    }

    /// So many that were due are listed, or given up.
    pub fn finish_requests(&mut self, dirs: usize) {
        // Those of a walk that was given up may still come.
        self.in_flight = self.in_flight.saturating_sub(dirs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inos(numbers: std::ops::Range<u64>) -> Vec<Ino> {
        numbers.map(Ino).collect()
    }

    /// What is due, and is there at once.
    fn take_due(walk: &mut Walk) -> Vec<Ino> {
        let due = walk.take_due();
        walk.finish_requests(due.len());
        due
    }

    /// A program has listed a directory with these in it, and now the first of them.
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
        // All of these have come, the last one first, before the program goes on.
        walk.add_subdirs(Ino(12), &inos(1200..1205));
        assert_eq!(take_due(&mut walk), inos(1200..1205), "though enough are ahead");
        walk.add_subdirs(Ino(11), &inos(1100..1105));
        assert_eq!(take_due(&mut walk), inos(1100..1105));
        for dir in [11].into_iter().chain(1100..1105).chain([12]).chain(1200..1205) {
            assert!(walk.is_unread(Ino(dir)), "{dir}");
            walk.record_listing(Ino(dir), Some(Ino(1)));
        }
        // Whoever goes the other way round finds them as well.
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
