//! The names by which programs last reached inodes, so that a conflict can be reported and recovered by its path.
//!
//! Unlike the metadata cache, this needs no lease and outlives a file's deletion. No filesystem result comes from it.

use proto::bytes_lru::BytesLru;
use proto::message::{FileKind, Op};
use proto::{Ino, Name};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// For directories, and again for other files: about 25,000 names each.
const INDEX_BYTES: usize = 4 << 20;
const ENTRY_BYTES: usize = 144;
/// Names that one change records.
const MAX_LINKS: usize = 256;

pub(crate) struct NameIndex(Mutex<Tables>);

/// Separate, so that many files do not evict their ancestors.
struct Tables {
    dirs: BytesLru<Ino, (Ino, Name)>,
    files: BytesLru<Ino, (Ino, Name)>,
}

/// The directory and name of each inode in a change, and of their ancestors.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Links(Vec<(Ino, Ino, Name)>);

impl Default for NameIndex {
    fn default() -> NameIndex {
        NameIndex(Mutex::new(Tables { dirs: BytesLru::new(INDEX_BYTES), files: BytesLru::new(INDEX_BYTES) }))
    }
}

impl NameIndex {
    pub fn note(&self, dir: Ino, name: &[u8], ino: Ino, kind: FileKind) {
        let Tables { dirs, files } = &mut *self.tables();
        let table = if kind == FileKind::Dir { dirs } else { files };
        if table.get(&ino).is_none_or(|known| (known.0, known.1.as_bytes()) != (dir, name))
            && let Ok(owned) = Name::new(name)
        {
            table.insert(ino, (dir, owned), ENTRY_BYTES + name.len());
        }
    }

    /// An inode's directory and name.
    pub fn get(&self, ino: Ino) -> Option<(Ino, Name)> {
        let Tables { dirs, files } = &mut *self.tables();
        dirs.get(&ino).or_else(|| files.get(&ino)).cloned()
    }

    pub fn links(&self, op: &Op) -> Links {
        self.links_of(op.named())
    }

    pub fn path(&self, ino: Ino) -> Option<PathBuf> {
        self.links_of([ino]).path(ino)
    }

    fn links_of(&self, inodes: impl IntoIterator<Item = Ino>) -> Links {
        let mut links = Links::default();
        for mut ino in inodes {
            while links.get(ino).is_none()
                && let Some((dir, name)) = self.get(ino)
                && links.add(ino, dir, name)
            {
                ino = dir;
            }
        }
        links
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Links {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// An upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|(_, _, name)| 24 + name.as_bytes().len()).sum()
    }

    /// Each inode with its directory and name.
    pub fn iter(&self) -> impl Iterator<Item = &(Ino, Ino, Name)> {
        self.0.iter()
    }

    /// Returns `false` at the limit.
    pub fn add(&mut self, ino: Ino, dir: Ino, name: Name) -> bool {
        let fits = self.0.len() < MAX_LINKS;
        self.0.extend(fits.then_some((ino, dir, name)));
        fits
    }

    /// The path from the namespace's root, if all of it is known.
    pub fn path(&self, ino: Ino) -> Option<PathBuf> {
        let (top, names) = self.ascend(ino);
        is_root(top).then(|| names.into_iter().rev().collect())
    }

    /// The inode or ancestor at which the path breaks off, if it does.
    pub fn first_unnamed(&self, ino: Ino) -> Option<Ino> {
        Some(self.ascend(ino).0).filter(|top| !is_root(*top) && self.get(*top).is_none())
    }

    fn ascend(&self, mut ino: Ino) -> (Ino, Vec<&OsStr>) {
        let mut names = Vec::new();
        // Names from different times can form a cycle.
        while let Some((dir, name)) = self.get(ino).filter(|_| names.len() < self.0.len()) {
            names.push(OsStr::from_bytes(name.as_bytes()));
            ino = dir;
        }
        (ino, names)
    }

    fn get(&self, ino: Ino) -> Option<(Ino, &Name)> {
        self.0.iter().find(|(of, ..)| *of == ino).map(|(_, dir, name)| (*dir, name))
    }
}

fn is_root(ino: Ino) -> bool {
    ino == Ino::root(ino.namespace())
}
