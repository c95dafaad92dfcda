//! Names the files whose content a check has found missing or damaged.

use crate::error::ServerError;
use crate::state::check::Report;
use crate::storage::data::DataDir;
use crate::storage::disk::Disk;
use crate::storage::store::PartitionStore;
use crate::storage::unreadable::{Search, UnreadableFile};
use proto::chunk::ChunkName;
use std::collections::BTreeSet;
use std::path::Path;

/// Each table is scanned once, so a small cache suffices.
const CACHE_BYTES: usize = 4 << 20;

/// Lists the unreadable files by user and path. `report` is the result of checking `data`.
pub(super) fn unreadable_files(
    data: &Path,
    key_file: Option<&Path>,
    disk: &Disk,
    report: &Report,
) -> Result<Vec<UnreadableFile>, ServerError> {
    let chunks: BTreeSet<ChunkName> = report.packs.missing.iter().chain(&report.packs.damaged).copied().collect();
    if chunks.is_empty() {
        return Ok(Vec::new());
    }
    let data = DataDir::open(data, key_file)?;
    let cluster = data.identity.cluster_key.id().0;
    let mut search = Search::new(chunks);
    for state in &report.partitions {
        let (mut store, _) = PartitionStore::open(&data.state(), state.partition, cluster, CACHE_BYTES, disk)?;
        search.add(&mut store)?;
    }
    Ok(search.finish())
}
