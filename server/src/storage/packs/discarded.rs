//! Lists the freed chunks that no file ever had, which are dropped as soon as a checkpoint allows.
//!
//! The list is only in memory. A chunk that it misses is dropped after the usual grace period.

use super::CheckpointBoundary;
use proto::chunk::ChunkName;
use std::collections::BTreeMap;

const MAX_CHUNKS: usize = 1 << 16;

/// Each chunk, with the first checkpoint boundary after it was freed.
#[derive(Default)]
pub(super) struct Discarded(BTreeMap<ChunkName, Option<CheckpointBoundary>>);

impl Discarded {
    pub fn add(&mut self, name: ChunkName) {
        if self.0.len() < MAX_CHUNKS {
            self.0.insert(name, None);
        }
    }

    pub fn assign_boundary(&mut self, boundary: CheckpointBoundary) {
        for (_, first) in self.0.iter_mut().filter(|(name, _)| name.partition == boundary.partition) {
            first.get_or_insert(boundary);
        }
    }

    /// Takes the chunks whose boundary is `covered` by a checkpoint.
    pub fn take(
        &mut self,
        covered: impl Fn(&CheckpointBoundary) -> bool,
    ) -> BTreeMap<CheckpointBoundary, Vec<ChunkName>> {
        let mut due: BTreeMap<CheckpointBoundary, Vec<ChunkName>> = BTreeMap::new();
        self.0.retain(|name, boundary| {
            let Some(boundary) = boundary.filter(&covered) else { return true };
            due.entry(boundary).or_default().push(*name);
            false
        });
        due
    }
}
