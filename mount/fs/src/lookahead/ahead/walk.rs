//! A program's walk from directory to directory through a tree, and which ones it comes to next. Pure.

use lru::LruCache;
use proto::Ino;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;

/// Directories of those that come next which are to be listed ahead, at first and at most.
const BATCH_FIRST: usize = 16;
const BATCH_MAX: usize = 64;
/// So many more directories are listed ahead than programs have listed of those.
const CREDIT: usize = 256;
/// How many more for each one that a program has come to, and for each other one: so a walk of those only that stand beside each
/// other costs little, and one that goes here and there no more than twice as much.
const CREDIT_BACK: usize = 2;
const CREDIT_BACK_MISSED: usize = 1;
/// Who looks for names goes through a tree when it has gone so often from a directory to one that is not inside.
const ASIDE: u32 = 2;
/// Directories that are known and may be listed next.
pub const MAX_NEXT: usize = 4096;
/// How deep below where it began a walk is followed.
const MAX_DEPTH: usize = 64;
/// Directories that a program has listed lately.
const MAX_LATELY: usize = 256;

/// Where a directory stands in a walk through a tree: which one it is in the listing above it, for each step down from
/// where the walk began. What is inside comes right behind a directory, before what is beside it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Place(Vec<u32>);

impl Place {
    fn is_inside(&self, other: &Place) -> bool {
        self.0.starts_with(&other.0)
    }

    fn inside(&self, number: u32) -> Place {
        Place([&self.0[..], &[number]].concat())
    }
}

/// Who lists what. Pure.
#[derive(Debug)]
pub struct Walk {
    /// By a program.
    lately: LruCache<Ino, Place>,
    /// Known, and listed by no program since; those that are listed ahead are marked.
    next: BTreeMap<Place, (Ino, bool)>,
    places: BTreeMap<Ino, Place>,
    /// Where the program is.
    at: Place,
    /// How often it has gone from a directory to one that is not inside.
    aside: u32,
    /// Directories that came up without standing in a listing.
    unlisted: u32,
    pub batch: usize,
    credit: usize,
    /// Directories that were due and are neither listed yet nor given up.
    under_way: usize,
    /// Another mount has to do with what comes, so none of it can be had without waiting.
    pub is_shared: bool,
}

impl Default for Walk {
    fn default() -> Walk {
        let lately = LruCache::new(NonZeroUsize::new(MAX_LATELY).expect("the bound is not zero"));
        let (next, places) = (BTreeMap::new(), BTreeMap::new());
        let (aside, unlisted, batch, under_way) = (0, 0, 0, 0);
        let (at, credit, is_shared) = (Place::default(), CREDIT, false);
        Walk { lately, next, places, at, aside, unlisted, batch, credit, under_way, is_shared }
    }
}

impl Walk {
    /// Whether it was listed ahead and no program has listed it since.
    pub fn is_unread(&self, dir: Ino) -> bool {
        let place = self.places.get(&dir);
        place.and_then(|place| self.next.get(place)).is_some_and(|(_, is_asked)| *is_asked)
    }

    /// A program begins to list a directory, which was not known or had been asked for ahead.
    pub fn lists(&mut self, dir: Ino, parent: Option<Ino>) {
        if self.follows(dir, parent) {
            self.reaches_further();
        }
    }

    /// The same for one that looks for a name there: whoever only goes down to something goes through nothing.
    pub fn looks_into(&mut self, dir: Ino, parent: Option<Ino>) {
        if self.follows(dir, parent) && self.aside >= ASIDE {
            self.reaches_further();
        }
    }

    /// Whether a program that comes to this directory goes on with what it has been going through.
    fn follows(&mut self, dir: Ino, parent: Option<Ino>) -> bool {
        let was_ahead = self.is_unread(dir);
        let follows = was_ahead || parent.is_some_and(|parent| self.lately.contains(&parent));
        let back = if was_ahead { CREDIT_BACK } else { CREDIT_BACK_MISSED };
        let credit = if follows { (self.credit + back).min(CREDIT) } else { self.credit };
        if !follows {
            // Another tree.
            *self = Walk::default();
        }
        self.credit = credit;
        if !was_ahead {
            // The program has to ask itself: no time to gather. What is under way may wait for another mount's word.
            self.under_way = 0;
        }
        self.goes_to(dir, parent);
        follows
    }

    fn reaches_further(&mut self) {
        self.batch = if self.batch == 0 { BATCH_FIRST } else { (self.batch * 2).min(BATCH_MAX) };
    }

    /// A program lists a directory.
    pub fn goes_to(&mut self, dir: Ino, parent: Option<Ino>) {
        let known = self.places.get(&dir).or_else(|| self.lately.peek(&dir)).cloned();
        let place = known.or_else(|| self.unlisted(parent?)).unwrap_or_default();
        self.forget(&place);
        self.aside = self.aside.saturating_add(u32::from(!place.is_inside(&self.at)));
        self.at.clone_from(&place);
        self.lately.put(dir, place);
    }

    /// A place for a directory that is in none of the listings: behind those that are.
    fn unlisted(&mut self, parent: Ino) -> Option<Place> {
        self.unlisted = self.unlisted.wrapping_add(1);
        let number = u32::MAX / 2 + self.unlisted % (u32::MAX / 2);
        Some(self.lately.peek(&parent)?.inside(number))
    }

    fn forget(&mut self, place: &Place) {
        if let Some((dir, _)) = self.next.remove(place) {
            self.places.remove(&dir);
        }
    }

    /// These stand in a directory that has been listed.
    pub fn found(&mut self, dir: Ino, inside: &[Ino]) {
        let Some(place) = self.places.get(&dir).or_else(|| self.lately.peek(&dir)).cloned() else { return };
        if place.0.len() >= MAX_DEPTH {
            return;
        }
        for (number, dir) in (0..).zip(inside) {
            if !self.lately.contains(dir) && !self.places.contains_key(dir) {
                let place = place.inside(number);
                // The listing may be another one by now.
                self.forget(&place);
                self.next.insert(place.clone(), (*dir, false));
                self.places.insert(*dir, place);
            }
        }
        while self.next.len() > MAX_NEXT {
            self.forget_last();
        }
    }

    /// Forgets what is the last to be listed: what the program has passed, if there is any.
    fn forget_last(&mut self) {
        let passed = self.next.range(..&self.at).next_back();
        if let Some(place) = passed.or_else(|| self.next.last_key_value()).map(|(place, _)| place.clone()) {
            self.forget(&place);
        }
    }

    /// What is to be asked for now: many at once, as soon as one is missing in the first half of what comes next. Each listing
    /// that comes may show some; they gather until all that are under way have come, or each would be asked for by itself.
    pub fn due(&mut self) -> Vec<Ino> {
        if self.under_way > 0 {
            return Vec::new();
        }
        // What was passed may be a program's that goes by name, and then it is still to come.
        let order = self.next.range(&self.at..).chain(self.next.range(..&self.at));
        let coming: Vec<(Place, Ino, bool)> =
            order.take(self.batch).map(|(place, (dir, is_asked))| (place.clone(), *dir, *is_asked)).collect();
        if coming.iter().take(self.batch.div_ceil(2)).all(|(_, _, is_asked)| *is_asked) {
            return Vec::new();
        }
        let mut due = Vec::new();
        for (place, dir, _) in coming.into_iter().filter(|(_, _, is_asked)| !is_asked) {
            if self.credit == 0 {
                break;
            }
            self.next.insert(place, (dir, true));
            self.credit -= 1;
            due.push(dir);
        }
        self.under_way = due.len();
        due
    }

    /// A directory has been listed ahead, though it was not due itself; or has not, and is due again.
    pub fn mark(&mut self, dir: Ino, is_ahead: bool) {
        if let Some((_, was_ahead)) = self.places.get(&dir).and_then(|place| self.next.get_mut(place))
            && std::mem::replace(was_ahead, is_ahead) != is_ahead
        {
            self.credit = if is_ahead { self.credit.saturating_sub(1) } else { self.credit + 1 };
        }
    }

    /// So many that were due are listed, or given up.
    pub fn are_over(&mut self, dirs: usize) {
        // Those of a walk that was given up may still come.
        self.under_way = self.under_way.saturating_sub(dirs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inos(numbers: std::ops::Range<u64>) -> Vec<Ino> {
        numbers.map(Ino).collect()
    }

    /// What is due, and is there at once.
    fn due(walk: &mut Walk) -> Vec<Ino> {
        let due = walk.due();
        walk.are_over(due.len());
        due
    }

    /// A program has listed a directory with these in it, and now the first of them.
    fn begun(inside: std::ops::Range<u64>) -> Walk {
        let mut walk = Walk::default();
        walk.lists(Ino(1), None);
        walk.found(Ino(1), &inos(inside.clone()));
        walk.lists(Ino(inside.start), Some(Ino(1)));
        walk
    }

    #[test]
    fn what_is_found_while_others_are_under_way_is_asked_for_together() {
        let mut walk = begun(10..15);
        assert_eq!(walk.due(), inos(11..15));
        for dir in 11..14 {
            walk.found(Ino(dir), &inos(dir * 100..dir * 100 + 2));
            walk.are_over(1);
            assert_eq!(walk.due(), [], "one has not come");
        }
        walk.are_over(1);
        assert_eq!(walk.due(), [1100, 1101, 1200, 1201, 1300, 1301].map(Ino));
        walk.found(Ino(1100), &[Ino(2000)]);
        assert_eq!(walk.due(), []);
        walk.lists(Ino(14), Some(Ino(1)));
        assert_eq!(walk.due(), [], "it was listed ahead");
        walk.lists(Ino(99), Some(Ino(1)));
        assert_eq!(walk.due(), [Ino(2000)], "the program does not wait for the others");
    }

    #[test]
    fn who_goes_through_a_tree_gets_more_and_more_ahead() {
        let mut walk = Walk::default();
        walk.lists(Ino(1), None);
        walk.found(Ino(1), &inos(10..1000));
        assert_eq!(due(&mut walk), [], "one directory is no walk");
        walk.lists(Ino(10), Some(Ino(1)));
        assert_eq!(due(&mut walk), inos(11..11 + BATCH_FIRST as u64));
        for dir in 11..900 {
            assert!(walk.is_unread(Ino(dir)), "always ahead");
            walk.lists(Ino(dir), Some(Ino(1)));
            let _ = due(&mut walk);
            assert!(walk.next.values().filter(|(_, is_asked)| *is_asked).count() <= BATCH_MAX);
        }
        assert!(walk.is_unread(Ino(900)));
    }

    #[test]
    fn what_is_inside_comes_before_what_is_beside() {
        let mut walk = begun(10..200);
        assert_eq!(due(&mut walk), inos(11..27));
        // All of these have come, the last one first, before the program goes on.
        walk.found(Ino(12), &inos(1200..1205));
        assert_eq!(due(&mut walk), inos(1200..1205), "though enough are ahead");
        walk.found(Ino(11), &inos(1100..1105));
        assert_eq!(due(&mut walk), inos(1100..1105));
        for dir in [11].into_iter().chain(1100..1105).chain([12]).chain(1200..1205) {
            assert!(walk.is_unread(Ino(dir)), "{dir}");
            walk.lists(Ino(dir), Some(Ino(1)));
        }
        // Whoever goes the other way round finds them as well.
        walk.lists(Ino(26), Some(Ino(1)));
        assert!(inos(13..26).into_iter().all(|dir| walk.is_unread(dir)));
    }

    #[test]
    fn what_nobody_lists_is_bounded() {
        let mut walk = Walk::default();
        let mut asked = 0;
        walk.lists(Ino(1), None);
        for dir in 2..2000 {
            walk.lists(Ino(dir), Some(Ino(1)));
            walk.found(Ino(dir), &inos(dir * 10_000..dir * 10_000 + 100));
            asked += due(&mut walk).len();
            assert!(walk.next.len() <= MAX_NEXT && walk.next.len() == walk.places.len());
        }
        assert!(asked <= CREDIT + 2000, "{asked}");
    }

    #[test]
    fn who_looks_for_names_goes_through_a_tree_when_it_goes_from_one_to_the_next() {
        let mut walk = Walk::default();
        walk.looks_into(Ino(1), None);
        walk.found(Ino(1), &inos(10..60));
        walk.looks_into(Ino(10), Some(Ino(1)));
        walk.found(Ino(10), &inos(1000..1005));
        walk.looks_into(Ino(1000), Some(Ino(10)));
        assert_eq!(due(&mut walk), [], "it goes down");
        walk.looks_into(Ino(11), Some(Ino(1)));
        assert_eq!(due(&mut walk), [], "and to another one");
        walk.looks_into(Ino(12), Some(Ino(1)));
        assert_eq!(due(&mut walk), inos(13..29));
    }

    #[test]
    fn who_goes_here_and_there_costs_little_more() {
        let mut walk = Walk::default();
        let mut asked = 0;
        for dir in 0..1000 {
            let top = dir * 1_000_000;
            walk.looks_into(Ino(top), None);
            for number in 1..5 {
                walk.found(Ino(top), &inos(top + 1..top + 100));
                walk.looks_into(Ino(top + number * 20), Some(Ino(top)));
                asked += due(&mut walk).len();
            }
        }
        assert!(asked <= CREDIT + 4000, "{asked}");
    }

    #[test]
    fn another_tree_begins_anew() {
        let mut walk = Walk::default();
        walk.lists(Ino(1), None);
        walk.lists(Ino(2), Some(Ino(1)));
        walk.found(Ino(2), &[Ino(3)]);
        walk.lists(Ino(70), Some(Ino(69)));
        assert_eq!((due(&mut walk), walk.batch), (vec![], 0));
    }
}
