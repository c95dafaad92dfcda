//! Remembers which entries a list had when it was last synced, so that a merge can tell a removed one from a new one.

use serde::{Deserialize, Serialize};

/// Sorted hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntrySet(Vec<u64>);

impl EntrySet {
    pub fn of<'a>(entries: impl Iterator<Item = &'a [u8]>) -> EntrySet {
        let mut hashes = Vec::from_iter(entries.map(short_hash));
        hashes.sort_unstable();
        EntrySet(hashes)
    }

    pub fn contains(&self, entry: &[u8]) -> bool {
        self.0.binary_search(&short_hash(entry)).is_ok()
    }
}

fn short_hash(entry: &[u8]) -> u64 {
    u64::from_le_bytes(*super::hash(entry).first_chunk().expect("a hash has 16 bytes"))
}
