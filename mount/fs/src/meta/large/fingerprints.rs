//! Which names a directory cannot have, at four bytes for each that it has. As with a Bloom filter, "absent" is certain and "there"
//! is not, so a fingerprint too many costs a round trip and nothing else.

use proto::message::Cursor;
use proto::planted::{Bug, planted};

/// Of one directory, 8 MiB of them. Of a larger one they tell about a part of all names.
const MAX_FINGERPRINTS: usize = 2 << 20;

/// Those of a directory's names, but for names that the cache has themselves.
#[derive(Debug)]
pub struct Fingerprints {
    /// Rising.
    known: Vec<u32>,
    /// None is missing below this one; `None` where none is missing at all.
    missing_from: Option<u32>,
}

impl Default for Fingerprints {
    fn default() -> Fingerprints {
        Fingerprints { known: Vec::new(), missing_from: Some(0) }
    }
}

impl Fingerprints {
    pub fn bytes(&self) -> usize {
        size_of_val(&self.known[..])
    }

    /// Whether no name has this hash.
    pub fn is_absent(&self, hash: u64) -> bool {
        let fingerprint = Cursor::fingerprint(hash);
        let reach = |from| fingerprint < from || planted(Bug::AbsentBeyondFingerprints);
        self.missing_from.is_none_or(reach) && self.known.binary_search(&fingerprint).is_err()
    }

    /// From which one on more are to be had.
    pub fn next_page_start(&self) -> Option<u32> {
        self.missing_from.filter(|_| self.known.len() < MAX_FINGERPRINTS)
    }

    /// Those that were wanted have come.
    pub fn page(&mut self, page: &[u32], end: bool) {
        self.add(page);
        match page.last() {
            _ if end => self.missing_from = None,
            Some(last) => self.missing_from = last.checked_add(1),
            None => {}
        }
    }

    /// The cache gives up the names with these hashes, which rise; `are_all` that the directory has.
    pub fn absorb_evicted(&mut self, hashes: impl Iterator<Item = u64>, is_complete: bool) {
        if is_complete {
            *self = Fingerprints { known: Vec::new(), missing_from: None };
        }
        if !planted(Bug::DroppedNamesAbsent) {
            // The others come with pages that are asked for from now on.
            let is_reached = |fingerprint: &u32| self.missing_from.is_none_or(|from| *fingerprint < from);
            self.add(&hashes.map(Cursor::fingerprint).take_while(is_reached).collect::<Vec<_>>());
        }
        self.known.dedup();
        if self.known.len() > MAX_FINGERPRINTS {
            // Those of names that have gone stay for ever otherwise.
            *self = Fingerprints::default();
        }
    }

    fn add(&mut self, sorted: &[u32]) {
        let Some(first) = sorted.first() else { return };
        let from = self.known.partition_point(|known| known < first);
        self.known.extend(sorted);
        // The stable sort merges two runs in one pass.
        self.known[from..].sort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn absent(of: &Fingerprints) -> Vec<u32> {
        (0..10).filter(|fingerprint| of.is_absent(Cursor::first_with(*fingerprint) + 7)).collect()
    }

    #[test]
    fn a_name_is_absent_only_where_all_fingerprints_have_come() {
        let mut known = Fingerprints::default();
        assert!(absent(&known).is_empty());
        known.page(&[1, 4], false);
        assert_eq!((absent(&known), known.next_page_start()), (vec![0, 2, 3], Some(5)));
        known.absorb_evicted([2, 8].into_iter().map(Cursor::first_with), false);
        known.page(&[6, 8], true);
        assert_eq!(known.known, [1, 2, 4, 6, 8]);
        assert_eq!((absent(&known), known.next_page_start()), (vec![0, 3, 5, 7, 9], None));
    }

    #[test]
    fn fingerprints_are_discarded_above_the_limit() {
        let mut known = Fingerprints::default();
        known.absorb_evicted((1..=MAX_FINGERPRINTS as u32).map(Cursor::first_with), true);
        assert_eq!(absent(&known), [0]);
        known.absorb_evicted([Cursor::END - 1].into_iter(), false);
        assert_eq!((absent(&known), known.bytes(), known.next_page_start()), (vec![], 0, Some(0)));
    }
}
