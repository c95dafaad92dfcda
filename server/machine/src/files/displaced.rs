//! Keeps late writes to an open file that sync or restore has replaced or deleted.
//!
//! A checked removal is meant for one version of the content. If the content changes afterwards, a tick links the file
//! under a conflict name. The write itself cannot do that: its mount would not expect the directory to change.

use super::OpenFiles;
use crate::command::ClientRequest;
use crate::rows::Transaction;
use proto::message::{Delete, Expected, Op, Upload};
use proto::{Ino, Name, Position};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const MAX_ANCESTORS: usize = 16;
const LINKS_PER_TICK: usize = 64;
const MAX_EXTENSION_BYTES: usize = 16;

/// The part of `OpenFilesState::unlinked` that checked requests have removed.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Displaced {
    origins: BTreeMap<Ino, Origin>,
    /// Files written after their removal. They wait for a conflict name, even if no session has them open.
    edited: BTreeSet<Ino>,
}

/// A file's location and version when sync or restore removed it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Origin {
    /// The file's directory, then its ancestors.
    pub dirs: Vec<Ino>,
    pub name: Name,
    version: Position,
}

impl OpenFiles {
    /// After a request: records the file that it has displaced, or the displaced files that it has edited.
    pub fn track_displaced(&mut self, txn: &mut Transaction, request: &ClientRequest, has_succeeded: bool) {
        let Displaced { origins, edited } = &mut self.state.displaced;
        if let Some(Expected::Inode { ino, version }) = request.expected()
            && let Some(
                Op::Upload(Upload::Rename { to_dir: dir, to: name, .. } | Upload::Create { dir, name, .. })
                | Op::Delete(Delete::Unlink { dir, name }),
            ) = request.op()
            && has_succeeded
            && self.state.unlinked.contains_key(&ino)
        {
            let parent = |dir: &Ino| txn.dir(*dir).ok()?.attr.parent.filter(|parent| parent != dir);
            let dirs = std::iter::successors(Some(*dir), parent).take(MAX_ANCESTORS).collect();
            origins.insert(ino, Origin { dirs, name: name.clone(), version });
        }
        for ino in request.ops().flat_map(Op::named) {
            if let Some(origin) = origins.get(&ino)
                && txn.inode(ino).is_ok_and(|row| row.attr.version != origin.version)
            {
                edited.insert(ino);
            }
        }
    }

    /// The edited files that one tick links.
    pub fn next_edited(&self) -> Vec<Ino> {
        Vec::from_iter(self.state.displaced.edited.iter().copied().take(LINKS_PER_TICK))
    }

    pub fn origin_of(&self, ino: Ino) -> Origin {
        self.state.displaced.origins[&ino].clone()
    }
}

impl Displaced {
    pub fn is_empty(&self) -> bool {
        self.origins.is_empty()
    }

    pub fn is_edited(&self, ino: Ino) -> bool {
        self.edited.contains(&ino)
    }

    pub fn needs_ticks(&self) -> bool {
        !self.edited.is_empty()
    }

    pub fn forget(&mut self, ino: Ino) {
        self.origins.remove(&ino);
        self.edited.remove(&ino);
    }
}

/// The name of a file's conflict copy. `kfs status` recognises conflict copies by this format.
pub fn conflict_name(name: &Name, label: &str) -> Name {
    let name = name.as_bytes();
    let dot = (name.len().saturating_sub(MAX_EXTENSION_BYTES).max(1)..name.len()).rfind(|at| name[*at] == b'.');
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let suffix = [format!(" (conflict mount {label})").as_bytes(), extension].concat();
    let max_stem_bytes = stem.len().min(Name::MAX_BYTES - suffix.len());
    let kept = std::str::from_utf8(stem).map_or(max_stem_bytes, |text| text.floor_char_boundary(max_stem_bytes));
    Name::new(&[&stem[..kept], &suffix[..]].concat()).expect("the parts are valid and fit")
}
