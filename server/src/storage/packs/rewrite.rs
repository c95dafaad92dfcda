//! Compacts sparse packs: their live chunks are read, verified and written to a new pack.
//!
//! The index points durably to the new pack before the old ones are deleted. A crash in between leaves at most an
//! unused object, which is replaced or deleted later.

use super::buffers::IndexTask;
use super::index::Fill;
use super::{PackError, Packs};
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::message::DiskSpace;
use tokio::time::Instant;

/// The most empty packs that one round deletes.
const MAX_EMPTY_PER_ROUND: usize = 256;

/// The packs of each class that one round considers for rewriting.
const MAX_SPARSE_PER_ROUND: usize = 1024;

/// The result of one rewrite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rewritten {
    /// The number of packs that were removed.
    pub packs: usize,
    /// The bytes that were copied to a new pack.
    pub bytes: u64,
    /// The bytes that were reclaimed.
    pub freed: u64,
}

/// Sparse packs that were chosen for a rewrite, with their live chunks.
pub struct Sparse {
    from: Vec<u64>,
    chunks: Vec<(ChunkName, Bytes)>,
    rewritten: Rewritten,
}

impl Packs {
    /// Chooses sparse packs and reads up to one pack's worth of their live chunks. Empty packs come first. A pack with
    /// a damaged chunk is skipped until that chunk is repaired or dropped.
    pub async fn sparse(&self) -> Result<Option<Sparse>, PackError> {
        if let Some(empty) = self.empty()? {
            return Ok(Some(empty));
        }
        let not_before = *self.shared.no_rewrite_before.lock().expect("nobody panics while holding it");
        if not_before.is_some_and(|not_before| Instant::now() < not_before) {
            return Ok(None);
        }
        let mut stuck = std::mem::take(&mut *self.shared.stuck.lock().expect("nobody panics while holding it"));
        let limit = MAX_SPARSE_PER_ROUND + stuck.len();
        let mut sparse = self.shared.index.sparse(Fill::BelowHalf, limit)?;
        // On a low disk, copying more is better than expiring history or refusing writes.
        if self.disk_room() != DiskSpace::Enough {
            sparse.extend(self.shared.index.sparse(Fill::BelowNineTenths, limit)?);
        }
        stuck.retain(|pack, then| sparse.iter().any(|(of, _, used)| of == pack && used == then));
        sparse.retain(|(pack, ..)| !stuck.contains_key(pack));
        sparse.sort_by_key(|(pack, _, used)| (*used, *pack));
        let (mut from, mut chunks, mut rewritten) = (Vec::new(), Vec::new(), Rewritten::default());
        for (pack, bytes, used) in sparse {
            if rewritten.bytes + used > self.rewrite_limit_bytes() {
                break;
            }
            let mut locations = self.shared.index.locations((pack, 0), u64::MAX)?;
            locations.retain(|(_, location)| location.pack == pack);
            let contents = self.shared.contents(pack, &locations).await;
            let (mut held, mut is_intact) = (Vec::new(), true);
            for ((name, _), content) in locations.into_iter().zip(contents) {
                match content {
                    Ok(content) => held.push((name, content)),
                    Err(error) => {
                        tracing::error!("{error}");
                        self.note_damaged(name);
                        is_intact = false;
                    }
                }
            }
            if is_intact {
                from.push(pack);
                chunks.append(&mut held);
                rewritten.packs += 1;
                rewritten.bytes += used;
                rewritten.freed += bytes - used;
            } else {
                stuck.insert(pack, used);
            }
        }
        *self.shared.stuck.lock().expect("nobody panics while holding it") = stuck;
        Ok((!from.is_empty()).then_some(Sparse { from, chunks, rewritten }))
    }

    /// Chooses packs that have no live chunks.
    pub(super) fn empty(&self) -> Result<Option<Sparse>, PackError> {
        let packs = self.shared.index.sparse(Fill::Empty, MAX_EMPTY_PER_ROUND)?.into_iter();
        let (from, bytes): (Vec<u64>, Vec<u64>) = packs.map(|(pack, bytes, _)| (pack, bytes)).unzip();
        let rewritten = Rewritten { packs: from.len(), bytes: 0, freed: bytes.iter().sum() };
        Ok((!from.is_empty()).then_some(Sparse { from, chunks: Vec::new(), rewritten }))
    }

    /// Writes the chunks that [`Packs::sparse`] has read to a new pack, and deletes the old packs. Blocks until done.
    pub fn rewrite(&self, sparse: Sparse) -> Result<Rewritten, PackError> {
        let Sparse { from, chunks, rewritten } = sparse;
        self.run_task(IndexTask::Rewrite { from, chunks })?;
        Ok(rewritten)
    }

    /// Deletes the files of obsolete packs, such as those that an earlier run has left.
    pub fn delete_unused(&self) -> Result<(), PackError> {
        if self.shared.index.obsolete()?.is_empty() { Ok(()) } else { self.run_task(IndexTask::Delete) }
    }
}
