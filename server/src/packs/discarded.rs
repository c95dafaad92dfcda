//! Lists the freed chunks that no file ever had, which are dropped as soon as a checkpoint allows.
//!
//! The list is only in memory. A chunk that it misses is dropped after the usual grace period.

use super::Cut;
use proto::chunk::ChunkName;
use std::collections::BTreeMap;

const MAX_CHUNKS: usize = 1 << 16;

/// Each chunk, with the first cut after it was freed.
#[derive(Default)]
pub(super) struct Discarded(BTreeMap<ChunkName, Option<Cut>>);

impl Discarded {
    pub fn add(&mut self, name: ChunkName) {
        if self.0.len() < MAX_CHUNKS {
            self.0.insert(name, None);
        }
    }

    pub fn cut(&mut self, cut: Cut) {
        for (_, first) in self.0.iter_mut().filter(|(name, _)| name.partition == cut.partition) {
            first.get_or_insert(cut);
        }
    }

    /// Takes the chunks whose cut is `covered` by a checkpoint.
    pub fn take(&mut self, covered: impl Fn(&Cut) -> bool) -> BTreeMap<Cut, Vec<ChunkName>> {
        let mut due: BTreeMap<Cut, Vec<ChunkName>> = BTreeMap::new();
        self.0.retain(|name, cut| {
            let Some(cut) = cut.filter(&covered) else { return true };
            due.entry(cut).or_default().push(*name);
            false
        });
        due
    }
}
