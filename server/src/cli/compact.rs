//! `kfs-server compact`: shrinks a stopped server's databases.

use super::check::Directory;
use super::quota::format_bytes;
use crate::storage::data::{DataDir, salvage};
use crate::storage::disk::metadata::MetadataDisk;
use crate::storage::disk::shared::TargetDisk;
use crate::storage::disk::{Disk, allocated_bytes};
use crate::storage::packs::INDEX_FILE;
use crate::storage::store::PartitionStore;
use anyhow::{Context, Result};
use kfs_base::outln;

const CACHE_BYTES: usize = 128 << 20;

pub(super) fn run(directory: &Directory) -> Result<()> {
    let ((path, key_file), disk) = (directory.resolve()?, Disk::default());
    // A completely full disk needs the ballast file's space.
    MetadataDisk::open(&path, &disk);
    let data = DataDir::open(&path, key_file.as_deref())?;
    salvage::ensure_unmarked(&path)?;
    let (cluster, index) = (&data.identity.cluster_key, data.packs().join(INDEX_FILE));
    let partitions = 0..cluster.layout().request_partitions();
    let files = || partitions.clone().map(|number| data.state().join(format!("{number}.redb"))).chain([index.clone()]);
    let size = || -> u64 { files().map(|file| allocated_bytes(&file)).sum() };
    for file in files() {
        // A database can grow before it shrinks. On a disk that is low already, compacting can only help.
        let target = TargetDisk::of(&file, None);
        if target.ensure_spare(0).is_ok() {
            target.ensure_spare(allocated_bytes(&file))?;
        }
    }
    let before = format_bytes(size(), " bytes");
    for number in partitions.clone() {
        PartitionStore::open(&data.state(), number, cluster.id().0, CACHE_BYTES, &disk)?.0.compact()?;
    }
    if index.exists() {
        let compact = || -> Result<bool, redb::Error> {
            Ok(disk.database(&index, CACHE_BYTES)?.compact(redb::CompactionMode::Balanced)?)
        };
        compact().with_context(|| format!("cannot compact {index:?}; run `kfs-server check`"))?;
    }
    Ok(outln!("compacted the databases from {before} to {}", format_bytes(size(), " bytes"))?)
}
