//! Finds the files that reference missing or damaged chunks.

use crate::storage::store::{PartitionStore, StoreError};
use kfs_machine::check::files;
use proto::chunk::ChunkName;
use proto::message::UserName;
use proto::{Ino, NamespaceId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A file in which some reads fail with EIO.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UnreadableFile {
    /// `None` if the user was removed.
    user: Option<String>,
    namespace: NamespaceId,
    path: String,
    inode: Ino,
}

/// A search through the partitions. Partition 0 must come first, because it has the users.
pub(crate) struct Search {
    chunks: BTreeSet<ChunkName>,
    owners: BTreeMap<NamespaceId, UserName>,
    found: Vec<UnreadableFile>,
}

impl Search {
    pub fn new(chunks: BTreeSet<ChunkName>) -> Search {
        Search { chunks, owners: BTreeMap::new(), found: Vec::new() }
    }

    pub fn add(&mut self, store: &mut PartitionStore) -> Result<(), StoreError> {
        self.owners.extend(files::owners(store));
        for (inode, path) in files::referencing(store, &self.chunks) {
            let namespace = inode.namespace();
            let user = self.owners.get(&namespace).map(ToString::to_string);
            self.found.push(UnreadableFile {
                user,
                namespace,
                path: String::from_utf8_lossy(&path).into_owned(),
                inode,
            });
        }
        store.check()
    }

    /// The files by user and path.
    pub fn finish(mut self) -> Vec<UnreadableFile> {
        self.found.sort();
        self.found
    }
}

impl fmt::Display for UnreadableFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.user {
            Some(user) => write!(f, "UNREADABLE: {:?} of user {user}", self.path),
            None => write!(f, "UNREADABLE: {:?} in namespace {}", self.path, self.namespace.0),
        }
    }
}
