//! Content on its way from one server's packs into another's, name by name.

use super::buffers::{Buffers, IndexTask};
use super::index::Index;
use super::{CheckpointBoundary, PackError, Packs};
use crate::disk::Disk;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::{Epoch, NamespaceId};
use std::collections::BTreeSet;
use std::path::Path;

/// A chunk, and the namespace that it is for if its session may still quote it.
pub type ListedChunk = (ChunkName, Option<NamespaceId>);

impl Packs {
    /// Chunks on disk after a name, about `bytes` of them and at least one, and whether
    /// they are the last ones.
    pub fn list(&self, after: Option<ChunkName>, bytes: usize) -> Result<(Vec<ListedChunk>, bool), PackError> {
        self.shared.index.names(after.as_ref(), bytes)
    }

    /// Chunks that are still here, and that nothing in the checkpoints of the partitions
    /// refers to, which reach up to these offsets.
    pub fn freed_before(&self, checkpoints: &[(Epoch, u64)]) -> Result<BTreeSet<ChunkName>, PackError> {
        let mut freed = BTreeSet::new();
        for boundary in self.shared.index.boundaries()? {
            let CheckpointBoundary { partition, epoch, upto } = boundary;
            if checkpoints.get(partition as usize).is_some_and(|reached| (epoch, upto) <= *reached) {
                freed.extend(self.shared.index.freed(boundary, usize::MAX)?);
            }
        }
        Ok(freed)
    }

    pub(crate) fn is_log_volatile(&self) -> bool {
        self.is_log_volatile
    }

    pub(crate) fn pack_of(&self, name: &ChunkName) -> Option<u64> {
        Some(self.shared.index.find(name).ok()??.pack)
    }

    /// Keeps what another server has kept, also in the place of what is damaged here.
    pub async fn adopt(&self, name: ChunkName, fresh: Option<NamespaceId>, content: Bytes) -> Result<(), PackError> {
        if let Some(namespace) = fresh {
            self.lock_with_capacity(Buffers::is_full)?.note_fresh(namespace, name);
        }
        match self.read(&name).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => self.keep(name, content),
            Err(_) => self.heal(name, content),
        }
    }
}

/// Chunks that a snapshot's rows refer to, by eight bytes of a hash of each name. One that is taken for another by chance
/// stays, and nothing else comes of it.
#[derive(Default)]
pub struct NeededChunks(BTreeSet<[u8; 8]>);

impl NeededChunks {
    pub fn add(&mut self, name: &ChunkName) {
        self.0.insert(NeededChunks::fingerprint(name));
    }

    pub(crate) fn contains(&self, name: &ChunkName) -> bool {
        self.0.contains(&NeededChunks::fingerprint(name))
    }

    pub(crate) fn fingerprint(name: &ChunkName) -> [u8; 8] {
        *blake3::hash(&name.to_bytes()).as_bytes().first_chunk().expect("a hash is longer")
    }
}

/// Chunks that are dropped between two signs of life to the server that gives a snapshot: some seconds' work.
const DROPS_PER_STEP: usize = 10_000;

/// Makes what an earlier life of this server has left in `dir` ready for a snapshot. Content never changes, and of what is
/// needed this may be the last copy that is whole: it stays. To be called from the beginning on, and then after each name that it
/// gives.
pub fn reuse(
    dir: &Path,
    cluster: [u8; 16],
    disk: &Disk,
    needed: &NeededChunks,
    after: Option<ChunkName>,
) -> Result<Option<ChunkName>, PackError> {
    Index::open(dir, cluster, disk)?.keep_only(after, |(name, _)| needed.contains(name), DROPS_PER_STEP)
}

/// Local uploads that a snapshot's rows do not reference. They stay if the source still has them.
#[derive(Default)]
pub(crate) struct SpareUploads(BTreeSet<ChunkName>);

impl SpareUploads {
    /// Up to 128 GiB of content. Any more is transferred again.
    const MAX_CHUNKS: usize = 1 << 18;

    /// Like [`reuse`], but keeps and collects the unreferenced uploads.
    pub fn reuse(
        &mut self,
        dir: &Path,
        cluster: [u8; 16],
        disk: &Disk,
        needed: &NeededChunks,
        after: Option<ChunkName>,
    ) -> Result<Option<ChunkName>, PackError> {
        let stays = |(name, fresh): &ListedChunk| {
            needed.contains(name) || fresh.is_some() && self.0.len() < Self::MAX_CHUNKS && self.0.insert(*name)
        };
        Index::open(dir, cluster, disk)?.keep_only(after, stays, DROPS_PER_STEP)
    }

    /// Keeps a chunk that the source has listed.
    pub fn confirm(&mut self, packs: &Packs, (name, fresh): ListedChunk) -> Result<(), PackError> {
        if self.0.remove(&name)
            && let Some(namespace) = fresh
        {
            packs.lock_with_capacity(Buffers::is_full)?.note_fresh(namespace, name);
        }
        Ok(())
    }

    pub fn drop_unconfirmed(&mut self, packs: &Packs) -> Result<(), PackError> {
        // No record has freed them, so any cut will do.
        let boundary = CheckpointBoundary { partition: 0, epoch: Epoch(0), upto: 0 };
        let names = Vec::from_iter(std::mem::take(&mut self.0));
        names
            .chunks(DROPS_PER_STEP)
            .try_for_each(|names| packs.run_task(IndexTask::Drop { boundary, names: names.to_vec() }))
    }
}
