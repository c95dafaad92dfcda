//! Bounds the rows that one read of history examines, from machine version 3.
//!
//! A read that uses up its budget returns a short page. Clients continue after a page's last entry, so a page must not
//! be empty. In that case the server remembers the scanned [`Gap`] and replies `Again`, which every client retries.

use crate::rows::table;
use proto::message::{Outcome, Refusal};
use proto::{Ino, NamespaceId, Position};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

const ROWS_PER_VIEW: usize = 8192;
const MAX_GAPS: usize = 1024;
const MAX_GAPS_PER_NAMESPACE: usize = 128;

/// Key ranges that earlier reads found empty, most recently used last.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Gaps(VecDeque<Gap>);

/// The mark at `at` shows no key in `from..=through`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Gap {
    pub namespace: NamespaceId,
    pub at: Position,
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub through: Vec<u8>,
}

/// The row budget of one read.
pub struct Paging<'a> {
    gaps: &'a mut Gaps,
    rows_left: usize,
    /// The first scan that was cut short.
    cutoff: Option<Gap>,
}

impl<'a> Paging<'a> {
    pub fn new(gaps: &'a mut Gaps) -> Paging<'a> {
        Paging { gaps, rows_left: ROWS_PER_VIEW, cutoff: None }
    }

    /// Whether replies about this key's table have pages.
    pub fn covers(key: &[u8]) -> bool {
        matches!(key.first(), Some(&(table::DIRENT | table::EXTENT)))
    }

    pub fn is_truncated(&self) -> bool {
        self.cutoff.is_some()
    }

    /// The last key that a scan can skip.
    pub fn skip(&self, at: Position, from: &[u8]) -> Option<Vec<u8>> {
        self.gaps.0.iter().find(|gap| gap.at == at && gap.from == from).map(|gap| gap.through.clone())
    }

    /// Counts examined rows, and returns whether the scan may continue beyond `scanned`.
    pub fn spend(&mut self, rows: usize, scanned: impl FnOnce() -> Gap) -> bool {
        self.rows_left = self.rows_left.saturating_sub(rows);
        self.cutoff = (self.rows_left == 0).then(scanned);
        self.cutoff.is_none()
    }

    /// Marks a result as incomplete if its scan stopped at the budget.
    pub fn finish(self, outcome: &mut Outcome) -> Result<(), Refusal> {
        let Some(cutoff) = self.cutoff else { return Ok(()) };
        let (is_empty, end) = match outcome {
            Outcome::Listing(listing) => (listing.entries.is_empty() && listing.omitted.is_none(), &mut listing.end),
            Outcome::Extents { extents, end, .. } => (extents.is_empty(), end),
            Outcome::Fingerprints { fingerprints, end } => (fingerprints.is_empty(), end),
            Outcome::Listings { listings, busy } => {
                // A prefetch leaves the directory to an ordinary listing.
                let dir = Ino(u64::from_be_bytes(*cutoff.from[1..].first_chunk().expect("the key has a directory")));
                listings.truncate(listings.iter().take_while(|listing| listing.dir.ino != dir).count());
                busy.push(dir);
                return Ok(());
            }
            _ => unreachable!("only views with pages scan these tables"),
        };
        *end = false;
        if is_empty {
            self.gaps.insert(cutoff);
            return Err(Refusal::Again);
        }
        Ok(())
    }
}

impl Gaps {
    fn insert(&mut self, new: Gap) {
        self.0.retain(|gap| (gap.at, &gap.from) != (new.at, &new.from));
        let mut own = (0..self.0.len()).rev().filter(|index| self.0[*index].namespace == new.namespace);
        if let Some(oldest) = own.nth(MAX_GAPS_PER_NAMESPACE - 1).or((self.0.len() >= MAX_GAPS).then_some(0)) {
            self.0.remove(oldest);
        }
        self.0.push_back(new);
    }
}
