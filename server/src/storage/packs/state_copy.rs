//! Lists, stores and reuses chunks for a state copy between servers.

use super::buffers::{Buffers, IndexTask};
use super::index::Index;
use super::{CheckpointBoundary, PackError, Packs};
use crate::storage::disk::Disk;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::{Epoch, NamespaceId};
use std::collections::BTreeSet;
use std::path::Path;

/// A chunk's name, with its namespace if it is an upload that is not known to be referenced.
pub type ListedChunk = (ChunkName, Option<NamespaceId>);

impl Packs {
    /// Lists the durable chunks after `after`, up to about `bytes` of content but at least one, and whether the list
    /// ends there.
    pub fn list(&self, after: Option<ChunkName>, bytes: usize) -> Result<(Vec<ListedChunk>, bool), PackError> {
        self.shared.index.names(after.as_ref(), bytes)
    }

    /// The stored chunks that were freed before these checkpoints, which are indexed by partition.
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

    /// Stores a chunk from another server, replacing a damaged local copy.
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

/// The chunks that a state copy's rows reference, as 8-byte hashes of their names. A collision only keeps an unneeded
/// chunk.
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

/// Chunks to drop between two keepalive requests to the source server: a few seconds of work.
const DROPS_PER_STEP: usize = 10_000;

/// Local uploads that a state copy's rows do not reference. They stay if the source still has them.
#[derive(Default)]
pub(crate) struct SpareUploads(BTreeSet<ChunkName>);

impl SpareUploads {
    /// The most uploads to keep: up to 128 GiB of content. Any others are transferred again.
    const MAX_CHUNKS: usize = 1 << 18;

    /// Prepares the existing packs in `dir` for a state copy by dropping the chunks that it does not need. Needed
    /// chunks stay, because chunks are immutable and this may be the last intact copy. Unreferenced uploads stay too,
    /// and are collected here.
    ///
    /// Call it with `after` as `None`, then with each name that it returns.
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
        // No record has freed them, so any boundary will do.
        let boundary = CheckpointBoundary { partition: 0, epoch: Epoch(0), upto: 0 };
        let names = Vec::from_iter(std::mem::take(&mut self.0));
        names
            .chunks(DROPS_PER_STEP)
            .try_for_each(|names| packs.run_task(IndexTask::Drop { boundary, names: names.to_vec() }))
    }
}
