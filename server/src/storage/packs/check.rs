//! Checks that the packs hold every referenced chunk intact. It reads each pack, verifies each hash and recomputes the
//! index's counters.

use super::index::{ChunkLocation, Index};
use super::objects::Objects;
use super::{PackError, pack_number, pack_path};
use crate::storage::disk::{Disk, Wait};
use crate::storage::reason::Reason;
use crate::storage::s3::Bucket;
use kfs_machine::check::Violations;
use proto::chunk::ChunkName;
use proto::keys::ClusterId;
use proto::log::Topic;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// The result of checking the packs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PacksReport {
    pub packs: u64,
    pub pack_bytes: u64,
    /// The number of chunks in pack files.
    pub chunks: u64,
    /// The number of chunks that are staged in the index database.
    pub tail_chunks: u64,
    pub tail_bytes: u64,
    /// Stored chunks without a reference: new uploads, or freed chunks that are not dropped yet.
    pub orphans: u64,
    pub orphan_bytes: u64,
    /// Referenced chunks that are not ingested from the log yet.
    pub awaited: u64,
    /// Referenced chunks that are neither stored nor still to be ingested. Each is a violation.
    pub missing: Vec<ChunkName>,
    /// Packed chunks that do not match their hash, each a violation, and all chunks of an unreadable pack.
    pub damaged: Vec<ChunkName>,
    pub violations: Violations,
}

/// Checks the packs in `dir` against the `referenced` chunks, which must be sorted.
pub fn check(dir: &Path, cluster: [u8; 16], disk: &Disk, referenced: &[ChunkName]) -> Result<PacksReport, PackError> {
    check_with_bucket(dir, cluster, disk, None, referenced, &|_| false)
}

pub(crate) fn check_with_bucket(
    dir: &Path,
    cluster: [u8; 16],
    disk: &Disk,
    bucket: Option<Arc<Bucket>>,
    referenced: &[ChunkName],
    is_verified: &(dyn Fn(u64) -> bool + Sync),
) -> Result<PacksReport, PackError> {
    let index = Index::open(dir, cluster, disk)?;
    let objects = Objects::open(dir, disk, bucket)?;
    let check =
        |wait: Wait| Check { index, objects, wait, referenced, report: PacksReport::default() }.run(is_verified);
    #[cfg(any(test, feature = "simulation"))]
    if disk.inline {
        return check(Wait::Never);
    }
    // On a thread of its own, since the caller's may belong to a runtime.
    let apart = || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|e| PackError::Index {
            tried: "start a runtime to read",
            path: dir.display().to_string(),
            reason: Reason::of(&e),
        })?;
        check(Wait::On(runtime.handle().clone()))
    };
    std::thread::scope(|scope| match scope.spawn(apart).join() {
        Ok(report) => report,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

/// A pack file that the index does not list.
#[derive(Serialize)]
pub(crate) struct LeftoverPack {
    path: String,
    bytes: u64,
}

/// Finds the leftover files on the local disk. A server keeps them, because its index could be an outdated copy.
pub(crate) fn leftovers(dir: &Path, cluster: ClusterId) -> anyhow::Result<Vec<LeftoverPack>> {
    let index = Index::open(dir, cluster.0, &Disk::default())?;
    let known = BTreeSet::from_iter(index.packs()?.into_iter().map(|(pack, ..)| pack).chain(index.obsolete()?));
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().and_then(pack_number).is_some_and(|pack| !known.contains(&pack)) {
            found.push(LeftoverPack { path: entry.path().display().to_string(), bytes: entry.metadata()?.len() });
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

impl fmt::Display for LeftoverPack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LeftoverPack { path, bytes } = self;
        write!(f, "LEFTOVER: {path:?} ({bytes} bytes) is not in the index")
    }
}

struct Check<'a> {
    index: Index,
    objects: Objects,
    wait: Wait,
    referenced: &'a [ChunkName],
    report: PacksReport,
}

impl Check<'_> {
    fn run(mut self, is_verified: &dyn Fn(u64) -> bool) -> Result<PacksReport, PackError> {
        let mut found = vec![false; self.referenced.len()];
        for (name, content) in self.index.staged()? {
            self.report.tail_chunks += 1;
            self.report.tail_bytes += content.len() as u64;
            let is_intact = *blake3::hash(&content).as_bytes() == name.hash;
            self.report
                .violations
                .check(is_intact, || format!("the chunk {name} in the index does not match its hash"));
            self.count(&name, content.len() as u64, &mut found);
        }
        let mut by_pack: BTreeMap<u64, Vec<(ChunkName, ChunkLocation)>> = BTreeMap::new();
        self.index.each(|name, location| by_pack.entry(location.pack).or_default().push((name, location)))?;
        let counted: BTreeMap<u64, (u64, u64)> =
            self.index.packs()?.into_iter().map(|(pack, bytes, used)| (pack, (bytes, used))).collect();
        for (pack, (bytes, used)) in &counted {
            self.report.packs += 1;
            self.report.pack_bytes += bytes;
            let held =
                by_pack.get(pack).map_or(0, |held| held.iter().map(|(_, location)| u64::from(location.bytes)).sum());
            self.report.violations.check(held == *used, || {
                format!("the pack {pack} holds {held} bytes in use, and the index counts {used}")
            });
        }
        for (pack, mut held) in by_pack {
            self.report
                .violations
                .check(counted.contains_key(&pack), || format!("the index does not count pack {pack}"));
            held.sort_unstable_by_key(|(_, location)| location.offset);
            for (name, location) in &held {
                self.report.chunks += 1;
                self.count(name, u64::from(location.bytes), &mut found);
            }
            if !is_verified(pack) {
                self.pack(pack, &held)?;
            }
        }
        self.absent(&found)?;
        Ok(self.report)
    }

    /// Marks a stored chunk as found, or counts it as an orphan if it is unreferenced.
    fn count(&mut self, name: &ChunkName, bytes: u64, found: &mut [bool]) {
        match self.referenced.binary_search(name) {
            Ok(at) => found[at] = true,
            Err(_) => {
                self.report.orphans += 1;
                self.report.orphan_bytes += bytes;
            }
        }
    }

    /// Reads a pack and verifies its chunks.
    fn pack(&mut self, pack: u64, held: &[(ChunkName, ChunkLocation)]) -> Result<(), PackError> {
        let content = match self.wait.wait(self.objects.get(&pack_path(pack))) {
            Ok(content) => content,
            Err(error) if self.objects.bucket().is_some_and(|bucket| !bucket.has_lost(&pack_path(pack))) => {
                return Err(PackError::Read { pack, objects: self.objects.to_string(), reason: error.to_string() });
            }
            Err(error) => {
                self.report.violations.add(|| format!("the pack {pack} cannot be read: {error}"));
                self.report.damaged.extend(held.iter().map(|(name, _)| *name));
                return Ok(());
            }
        };
        let mut end = 0;
        for (name, location) in held {
            let (from, to) = (location.offset as usize, location.offset as usize + location.bytes as usize);
            let is_intact = content.get(from..to).is_some_and(|part| *blake3::hash(part).as_bytes() == name.hash);
            if !is_intact {
                self.report
                    .violations
                    .add(|| format!("the chunk {name} in {} does not match its hash", pack_path(pack)));
                self.report.damaged.push(*name);
            }
            self.report.violations.check(from >= end, || format!("chunks overlap in pack {pack} at {from}"));
            end = to;
        }
        Ok(())
    }

    /// Reports each referenced chunk that is not stored, unless ingest has yet to reach it.
    fn absent(&mut self, found: &[bool]) -> Result<(), PackError> {
        let ingested = self.index.ingested()?;
        for (name, _) in self.referenced.iter().zip(found).filter(|(_, found)| !**found) {
            let reached = ingested.get(&name.partition);
            let to_come = name.topic == Topic::Chunks
                && reached.is_none_or(|reached| reached.is_before(name.epoch, name.offset.saturating_add(1)));
            self.report.awaited += u64::from(to_come);
            if !to_come {
                self.report.violations.add(|| format!("the chunk {name} is referenced but missing"));
                self.report.missing.push(*name);
            }
        }
        Ok(())
    }
}
