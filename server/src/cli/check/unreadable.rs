//! Names the files whose content a check has found missing or damaged.

use crate::check::Report;
use crate::data::DataDir;
use crate::disk::Disk;
use crate::error::ServerError;
use crate::store::PartitionStore;
use kfs_machine::check::files;
use proto::chunk::ChunkName;
use proto::{Ino, NamespaceId};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

/// Each table is scanned once, so a small cache suffices.
const CACHE_BYTES: usize = 4 << 20;

/// A file in which some reads fail with EIO.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct UnreadableFile {
    /// `None` if the user was removed.
    user: Option<String>,
    namespace: NamespaceId,
    path: String,
    inode: Ino,
}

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
    let (mut owners, mut unreadable) = (BTreeMap::new(), Vec::new());
    for state in &report.partitions {
        let (mut store, _) = PartitionStore::open(&data.state(), state.partition, cluster, CACHE_BYTES, disk)?;
        owners.extend(files::owners(&mut store));
        for (inode, path) in files::referencing(&mut store, &chunks) {
            let (namespace, path) = (inode.namespace(), String::from_utf8_lossy(&path).into_owned());
            let user = owners.get(&namespace).map(ToString::to_string);
            unreadable.push(UnreadableFile { user, namespace, path, inode });
        }
        store.check()?;
    }
    unreadable.sort();
    Ok(unreadable)
}

impl fmt::Display for UnreadableFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.user {
            Some(user) => write!(f, "UNREADABLE: {:?} of user {user}", self.path),
            None => write!(f, "UNREADABLE: {:?} in namespace {}", self.path, self.namespace.0),
        }
    }
}
