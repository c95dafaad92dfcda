//! Recognises the outdated files of a folder that is paired again, by the history of their paths.

use super::{Namespace, Namespaces};
use crate::local::git::{Index, MAX_INDEX_BYTES};
use crate::local::{Disk, hash_blocks};
use crate::model::{Item, Node, RelPath, Side, hash};
use kfs_engines::error::{self, Result};
use kfs_engines::history::versions;
use kfs_engines::remote::join;
use proto::Ino;
use proto::message::{Change, FileKind};

/// The most versions to compare with one file, newest first.
const MAX_COMPARED: usize = 32;

impl Namespaces {
    /// Whether a local file without a base equals an earlier version of its path. If history cannot tell, it is not.
    pub async fn is_stale(&self, path: &RelPath, item: &Item, disk: &Disk) -> Result<bool> {
        let Some(remote) = item.now.remote else { return Ok(false) };
        self.is_stale_in(remote.ino(), path, item, disk).await
    }

    /// Like [`Namespaces::is_stale`], but the server may lack the path. `neighbour` is any inode of its namespace.
    pub async fn is_stale_in(&self, neighbour: Ino, path: &RelPath, item: &Item, disk: &Disk) -> Result<bool> {
        let Some(local) = item.now.local.filter(|_| item.base.is_none() && item.frozen != Some(Side::Local)) else {
            return Ok(false);
        };
        self.has_version(path, local, neighbour, disk).await.or_else(|error| {
            match matches!(error.kind(), error::Kind::Busy(_)) {
                true => Err(error),
                false => Ok(false),
            }
        })
    }

    async fn has_version(&self, path: &RelPath, local: Node, neighbour: Ino, disk: &Disk) -> Result<bool> {
        let id = neighbour.namespace();
        let tree = &self.of(neighbour).tree;
        let entrance = self.entrances.get(&id).filter(|_| self.shares.contains_key(&id));
        let in_tree = match entrance.and_then(|link| Change::relative(link.bytes(), path.bytes())) {
            Some(inner) => RelPath::new(inner).as_path().into(),
            None => join(&self.remote_root, path.as_path().as_os_str()),
        };
        let file = disk.locate(path)?;
        let digest = Index::digest_of(disk, path, local);
        let mut versions = versions::of_path(tree, &in_tree).await?;
        versions.retain(|it| {
            let may_be_refreshed = digest.is_some() && it.attr.size <= MAX_INDEX_BYTES;
            it.attr.kind == local.kind && (it.attr.size == local.size || may_be_refreshed)
        });
        // Transfers keep the time, so a version that has it is the likeliest.
        versions.sort_by_key(|version| version.attr.mtime == local.mtime);
        for version in versions.iter().rev().take(MAX_COMPARED) {
            let past = Namespace::new(tree.at(version.last), &self.tag);
            let old = Node::remote(&version.attr);
            let is_equal = if digest.is_none() && local.kind == FileKind::File {
                past.equals_local(path, local, old, disk).await?
            } else {
                let mut bytes = Vec::new();
                past.read_blocks(path, old, |block| bytes.extend(block)).await?;
                match digest {
                    Some(digest) => Index::parse(&bytes, &file).is_some_and(|index| index.digest == digest),
                    None => hash_blocks(&file, local)? == [hash(&bytes)],
                }
            };
            if is_equal {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
