//! Proves that names are absent from a directory, with four bytes per existing name. As with a Bloom filter, only
//! absence is certain, so a surplus fingerprint costs just a round trip.

use proto::message::Cursor;
use proto::planted::{Bug, planted};

/// 8 MiB per directory. In a larger directory, the fingerprints cover only part of the hash range.
const MAX_FINGERPRINTS: usize = 2 << 20;

/// The fingerprints of a directory's names. Names that are cached in full may have none.
#[derive(Debug)]
pub struct Fingerprints {
    /// In ascending order.
    known: Vec<u32>,
    /// The set is complete below this fingerprint. `None` if the whole set is complete.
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

    /// The fingerprint at which the next page starts; `None` if the set is complete or full.
    pub fn next_page_start(&self) -> Option<u32> {
        self.missing_from.filter(|_| self.known.len() < MAX_FINGERPRINTS)
    }

    /// Adds the page that starts at [`Self::next_page_start`].
    pub fn page(&mut self, page: &[u32], end: bool) {
        self.add(page);
        match page.last() {
            _ if end => self.missing_from = None,
            Some(last) => self.missing_from = last.checked_add(1),
            None => {}
        }
    }

    /// Adds the ascending hashes of names that the cache evicts. `is_complete` says that the directory has no other
    /// names.
    pub fn absorb_evicted(&mut self, hashes: impl Iterator<Item = u64>, is_complete: bool) {
        if is_complete {
            *self = Fingerprints { known: Vec::new(), missing_from: None };
        }
        if !planted(Bug::DroppedNamesAbsent) {
            // Later pages will bring the fingerprints beyond the covered range.
            let is_reached = |fingerprint: &u32| self.missing_from.is_none_or(|from| *fingerprint < from);
            self.add(&hashes.map(Cursor::fingerprint).take_while(is_reached).collect::<Vec<_>>());
        }
        self.known.dedup();
        if self.known.len() > MAX_FINGERPRINTS {
            // Start again, or the fingerprints of deleted names would accumulate for ever.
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
