//! Remembers which local directory is which share. The record outlives the directory's base and the share's link, so
//! a directory that returns after a deletion is the share again.

use crate::model::{FileId, Items, RelPath};
use crate::state::{Note, State, Stored};
use kfs_engines::error::Result;
use proto::{Ino, NamespaceId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub struct Links {
    shares: Stored<BTreeMap<NamespaceId, Link>>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Link {
    symlink: Option<Ino>,
    dir: Option<(FileId, RelPath)>,
}

impl Links {
    pub fn load(state: &mut State) -> Result<Links> {
        Ok(Links { shares: Stored::load(state, Note::ShareLinks)? })
    }

    pub fn scanned(&mut self, items: &Items) {
        for (path, item) in items {
            if let Some((link, root)) = item.share_link.as_ref().zip(item.now.remote) {
                self.shares.entry(root.ino().namespace()).or_default().symlink = Some(link.ino());
            }
            let Some(base) = item.base.as_ref().filter(|base| base.nodes.local.is_dir()) else { continue };
            let id = base.nodes.local.id;
            let is_outdated = |(known, at): &mut (FileId, RelPath)| *known == id || !known.has_birth() && at == path;
            self.shares.values_mut().for_each(|link| _ = link.dir.take_if(is_outdated));
            if let Some(share) = base.share() {
                // Without a birth time, the next directory of this name could pass for the deleted one.
                self.adopt(share, if id.has_birth() || item.now.local.is_some() { id } else { FileId::NONE }, path);
            }
        }
    }

    pub fn adopt(&mut self, share: NamespaceId, id: FileId, path: &RelPath) {
        self.shares.entry(share).or_default().dir = Some((id, path.clone()));
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        self.shares.save(state)
    }

    /// The share that a local directory was. Without a birth time, any new directory may have its id.
    pub fn share_of(&self, id: FileId, path: &RelPath) -> Option<NamespaceId> {
        let is_it = |(known, at): &(FileId, RelPath)| *known == id && (id.has_birth() || at == path);
        self.shares.iter().find(|(_, link)| link.dir.as_ref().is_some_and(is_it)).map(|(share, _)| *share)
    }

    /// The root of the share that a symlink has led to.
    pub fn root_behind(&self, symlink: Ino) -> Option<Ino> {
        self.shares.iter().find(|(_, link)| link.symlink == Some(symlink)).map(|(share, _)| Ino::root(*share))
    }

    /// The inode that has the node's name in the folder: the symlink for a share's root, and otherwise the node.
    pub fn link_to(&self, ino: Ino) -> Ino {
        let link = self.shares.get(&ino.namespace()).filter(|_| ino == Ino::root(ino.namespace()));
        link.and_then(|link| link.symlink).unwrap_or(ino)
    }
}
