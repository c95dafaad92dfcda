//! The offline checker. It verifies each partition's last checkpoint (`kfs_machine::check`), and that the packs hold
//! every referenced chunk.
//!
//! No server may be using the directory. The check changes nothing, apart from the databases' own crash recovery. It
//! reads all content and verifies every hash. It needs about 150 MB of memory per TiB of content for chunk names, plus
//! about 300 bytes for each file of the largest namespace.

use crate::error::ServerError;
use crate::storage::data::{DataDir, salvage};
use crate::storage::disk::Disk;
use crate::storage::packs::PacksReport;
use crate::storage::store::PartitionStore;
use kfs_machine::Machine;
use kfs_machine::check::{StateReport, Violations, check as check_state};
use proto::chunk::ChunkName;
use serde::Serialize;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// Bytes of one partition's rows that are kept in memory.
const CACHE_BYTES: usize = 32 << 20;

/// The result of checking a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// One report for each partition that has a checkpoint.
    pub partitions: Vec<StateReport>,
    pub packs: PacksReport,
}

impl Report {
    /// The violated invariants of all partitions and of the packs.
    pub fn violations(&self) -> Violations {
        let mut all = Violations::default();
        for state in &self.partitions {
            let told = state.violations.told.iter().map(|line| format!("partition {}: {line}", state.partition));
            all.extend(Violations { count: state.violations.count, told: told.collect() });
        }
        all.extend(self.packs.violations.clone());
        all
    }

    pub(crate) fn ensure_sound(&self, data: &Path) -> anyhow::Result<()> {
        let count = self.violations().count;
        anyhow::ensure!(
            count == 0,
            "{} failed the check with {count} violations; nothing was changed: take a snapshot of another server \
             with `kfs-server bootstrap`, or restore a backup",
            data.display()
        );
        Ok(())
    }
}

/// Checks the data directory of a server that does not run. `key_file` stands in for
/// its `cluster.key`.
pub fn check(data: &Path, key_file: Option<&Path>, disk: &Disk) -> Result<Report, ServerError> {
    check_except(data, key_file, disk, &|_| false)
}

/// As [`check`], but does not read the packs that the caller has verified.
pub(crate) fn check_except(
    data: &Path,
    key_file: Option<&Path>,
    disk: &Disk,
    is_verified: &(dyn Fn(u64) -> bool + Sync),
) -> Result<Report, ServerError> {
    let data = DataDir::open(data, key_file)?;
    salvage::ensure_unmarked(data.path())?;
    data.expect_content()?;
    let cluster = Arc::new(data.identity.cluster_key.clone());
    let bucket = data.bucket()?;
    let mut report = Report::default();
    let mut referenced: Vec<ChunkName> = Vec::new();
    for partition in 0..cluster.layout().request_partitions() {
        let (mut store, checkpoint) =
            PartitionStore::open(&data.state(), partition, cluster.id().0, CACHE_BYTES, disk)?;
        let Some(checkpoint) = checkpoint else { continue };
        let machine = Machine::restore(partition, cluster.clone(), &checkpoint.machine)
            .map_err(|e| ServerError::Restore { partition, reason: e.to_string() })?;
        let mut state = check_state(&machine, &mut store, &mut |_, name| referenced.push(*name));
        store.check()?;
        // Offsets of different epochs cannot be compared.
        let applied = state.applied.map_or(0, |offset| offset + 1);
        let same_epoch = checkpoint.epoch.0 == state.epoch;
        state.violations.check(!same_epoch || applied <= checkpoint.next_offset, || {
            format!("the state has applied up to {applied}, the checkpoint says {}", checkpoint.next_offset)
        });
        report.partitions.push(state);
    }
    referenced.sort_unstable();
    let twice = referenced.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0]);
    referenced.dedup();
    report.packs = crate::storage::packs::check_with_bucket(
        &data.packs(),
        cluster.id().0,
        disk,
        bucket,
        &referenced,
        is_verified,
    )?;
    report.packs.violations.check(twice.is_none(), || {
        format!("two namespaces refer to the chunk {}", twice.map_or_else(String::new, |name| name.to_string()))
    });
    Ok(report)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "partition  epoch    applied  sessions  inodes   names  extents  chunks  history rows")?;
        for state in &self.partitions {
            let applied = state.applied.map_or("-".into(), |offset| offset.to_string());
            writeln!(
                f,
                "{:>9}  {:>5}  {applied:>9}  {:>8}  {:>6}  {:>6}  {:>7}  {:>6}  {:>12}",
                state.partition,
                state.epoch,
                state.sessions,
                state.inodes,
                state.names,
                state.extents,
                state.chunks,
                state.history_rows
            )?;
        }
        let packs = &self.packs;
        writeln!(
            f,
            "{} packs of {} bytes hold {} chunks; {} chunks ({} bytes) wait in the index to be packed",
            packs.packs, packs.pack_bytes, packs.chunks, packs.tail_chunks, packs.tail_bytes
        )?;
        writeln!(
            f,
            "nothing refers to {} chunks ({} bytes); {} that are referred to have not been ingested yet",
            packs.orphans, packs.orphan_bytes, packs.awaited
        )?;
        let violations = self.violations();
        for line in &violations.told {
            writeln!(f, "VIOLATION: {line}")?;
        }
        match violations.count {
            0 => write!(f, "sound: no violation"),
            1 => write!(f, "1 violation"),
            count => write!(f, "{count} violations"),
        }
    }
}
