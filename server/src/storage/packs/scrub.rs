//! Scrubbing: rereads the packs in small steps and verifies each chunk's hash. A damaged chunk is logged, never served,
//! and queued for repair from another copy.

use super::buffers::Buffers;
use super::{PackError, Packs};
use crate::storage::unreadable::UnreadableFile;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::planted::{Bug, planted};
use std::collections::BTreeSet;
use std::sync::Mutex;

/// The most damaged chunks that are queued for repair. The next scrub pass finds the others.
const MAX_DAMAGED: usize = 1024;

/// The most chunks that are remembered as unrepairable: several packs of small chunks, in about 10 MB of memory.
const MAX_UNREPAIRABLE: usize = 65_536;

/// The result of one scrub step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    pub chunks: u64,
    pub bytes: u64,
    pub damaged: u64,
    /// The last pack was reached, and the next step begins with the first.
    pub end: bool,
}

impl Packs {
    /// Reads the next `bytes` of chunks, at least one.
    pub async fn scrub(&self, bytes: u64) -> Result<Scrubbed, PackError> {
        let from = match self.shared.lock().scrubbed() {
            Some(location) => location,
            None => self.shared.index.scrubbed()?,
        };
        let locations = self.shared.index.locations(from, bytes)?;
        let mut scrubbed = Scrubbed::default();
        let Some((_, last)) = locations.last().copied() else {
            self.shared.lock().note_scrubbed((0, 0));
            return Ok(Scrubbed { end: true, ..scrubbed });
        };
        // `locations` returns chunks of a single pack.
        let contents = self.shared.contents(last.pack, &locations).await;
        for ((name, location), content) in locations.into_iter().zip(contents) {
            scrubbed.chunks += 1;
            scrubbed.bytes += u64::from(location.bytes);
            if let Err(error) = content
                // Its pack may have been rewritten meanwhile, or the chunk dropped.
                && self.shared.index.find(&name)? == Some(location)
            {
                tracing::error!("{error}");
                scrubbed.damaged += 1;
                self.note_damaged(name);
            }
        }
        self.shared.lock().note_scrubbed((last.pack, last.offset + 1));
        Ok(scrubbed)
    }

    /// Adds the other damaged chunks of the same packs, so that a lost pack is repaired in one step.
    pub(crate) async fn extend_to_packs(&self, damaged: &mut BTreeSet<ChunkName>) -> Result<(), PackError> {
        let mut packs = BTreeSet::new();
        for name in damaged.iter().filter(|name| !self.is_unrepairable(name)) {
            packs.extend(self.shared.index.find(name)?.map(|location| location.pack));
        }
        for pack in packs {
            if damaged.len() >= MAX_UNREPAIRABLE {
                break;
            }
            let mut locations = self.shared.index.locations((pack, 0), u64::MAX)?;
            locations.retain(|(_, location)| location.pack == pack);
            let contents = self.shared.contents(pack, &locations).await;
            damaged
                .extend(locations.iter().zip(contents).filter(|(_, read)| read.is_err()).map(|((name, _), _)| *name));
        }
        Ok(())
    }

    /// Queues a damaged or unreadable chunk for repair.
    pub(crate) fn note_damaged(&self, name: ChunkName) {
        note(&self.shared.damaged, name, MAX_DAMAGED);
    }

    /// A chunk's size, or `None` if it is in no pack.
    pub(crate) fn packed_bytes(&self, name: &ChunkName) -> Result<Option<usize>, PackError> {
        Ok(self.shared.index.find(name)?.map(|location| location.bytes as usize))
    }

    /// Records that neither Kafka nor a running server has an intact copy of this chunk.
    pub(crate) fn mark_unrepairable(&self, name: ChunkName) {
        note(&self.shared.unrepairable, name, MAX_UNREPAIRABLE);
    }

    pub(crate) fn is_unrepairable(&self, name: &ChunkName) -> bool {
        self.shared.unrepairable.lock().expect("nobody panics while holding it").contains(name)
    }

    pub(crate) fn unrepairable(&self) -> BTreeSet<ChunkName> {
        self.shared.unrepairable.lock().expect("nobody panics while holding it").clone()
    }

    pub(crate) fn damaged_files(&self) -> Vec<UnreadableFile> {
        self.shared.damaged_files.lock().expect("nobody panics while holding it").clone()
    }

    pub(crate) fn set_damaged_files(&self, files: Vec<UnreadableFile>) {
        *self.shared.damaged_files.lock().expect("nobody panics while holding it") = files;
    }

    /// Takes the damaged chunks that are queued for repair.
    pub fn take_damaged(&self) -> Vec<ChunkName> {
        let mut damaged = self.shared.damaged.lock().expect("nobody panics while holding it");
        std::mem::take(&mut *damaged).into_iter().collect()
    }

    /// Replaces a damaged chunk. Content that does not match the name's hash is ignored.
    pub fn heal(&self, name: ChunkName, content: Bytes) -> Result<(), PackError> {
        // Use the higher limit with a bucket: this task also collects garbage, so it must not wait for a full bucket.
        let mut buffers =
            self.lock_with_capacity(if self.bucket().is_some() { Buffers::is_overfull } else { Buffers::is_full })?;
        if planted(Bug::NeverHeal) {
            return Ok(());
        }
        if buffers.find(&name).is_none() && *blake3::hash(&content).as_bytes() == name.hash {
            buffers.add(name, content);
            self.shared.unrepairable.lock().expect("nobody panics while holding it").remove(&name);
        }
        Ok(())
    }
}

fn note(chunks: &Mutex<BTreeSet<ChunkName>>, name: ChunkName, limit: usize) {
    let mut chunks = chunks.lock().expect("nobody panics while holding it");
    if chunks.len() < limit {
        chunks.insert(name);
    }
}
