//! Follows which files are kfs's own while keys are rotated, and remembers the retired ones, which may still be valid.

use crate::local::{Disk, disk, hash_blocks};
use crate::model::{Hash, Item, Node, RelPath};
use kfs_engines::transfer::own_files::{self, OwnFiles};
use proto::message::FileKind;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

/// Beyond this many, the oldest are forgotten.
const MAX_SECRETS: usize = 256;
const MAX_HASHED_BYTES: u64 = 1 << 20;

/// The configuration files and kfs's own files, as they were when last read.
#[derive(Default)]
pub struct Reloader(Vec<(PathBuf, Option<Node>)>);

/// The entries of the folder that a scan has skipped as kfs's own.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Secrets(VecDeque<Secret>);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Secret {
    path: RelPath,
    bytes: u64,
    blocks: Option<Vec<Hash>>,
}

impl Reloader {
    /// Extends the disk's exclusions before a full scan, or if one of the files has changed.
    pub fn refresh(
        &mut self,
        config_files: &[PathBuf],
        own_files: &dyn Fn() -> OwnFiles,
        disk: &mut Disk,
        is_full_scan: bool,
    ) {
        let stat = |file: &Path| file.metadata().ok().as_ref().map(Node::local);
        if is_full_scan || self.0.iter().any(|(file, old)| stat(file) != *old || old.is_some_and(|it| it.is_recent())) {
            self.0 = config_files.iter().map(|file| (file.clone(), stat(file))).collect();
            let own = own_files();
            self.0.extend(own.0.iter().map(|(file, _)| (file.clone(), stat(file))));
            disk.own_files.extend(own.below(&disk.root));
        }
    }
}

impl Secrets {
    pub fn add(&mut self, path: &RelPath, node: Node, disk: &Disk) {
        let secret = Secret { path: path.clone(), bytes: node.size, blocks: blocks(path, node, disk) };
        if !self.0.contains(&secret) {
            self.0.push_front(secret);
            self.0.truncate(MAX_SECRETS);
        }
    }

    /// Whether an entry that was never synced has the path or the content of a secret.
    pub fn contains(&self, path: &RelPath, item: &Item, disk: &Disk) -> bool {
        let Some(node) = item.now.local.filter(|_| item.base.is_none()) else { return false };
        let own = std::cell::LazyCell::new(|| blocks(path, node, disk));
        self.0.iter().any(|it| it.path == *path || it.bytes == node.size && it.blocks.is_some() && it.blocks == *own)
    }
}

fn blocks(path: &RelPath, node: Node, disk: &Disk) -> Option<Vec<Hash>> {
    let has_content = node.kind == FileKind::File && (1..=MAX_HASHED_BYTES).contains(&node.size);
    has_content.then(|| hash_blocks(&disk.join(path), node).ok())?
}

/// Whether the file is an invitation, a key or a credential that kfs has written, for whatever machine.
pub fn is_issued_secret(disk: &Disk, path: &RelPath, node: Node) -> bool {
    node.kind == FileKind::File
        && (1..=MAX_HASHED_BYTES).contains(&node.size)
        && disk::open(&disk.join(path)).is_ok_and(own_files::has_secret_format)
}
