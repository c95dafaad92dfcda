//! The names by which programs last reached inodes, so that a conflict can be reported and recovered by its path.
//!
//! Unlike the metadata cache, this needs no lease and outlives a file's deletion. No filesystem result comes from it.

use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use proto::message::{FileKind, Op};
use proto::{Ino, Name};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Mutex;

/// The size of each of the two tables, which is about 25,000 names.
const INDEX_BYTES: usize = 4 << 20;
const ENTRY_BYTES: usize = 144;
/// The limit on the names that one change records.
const MAX_LINKS: usize = 256;
/// The initial capacity of [`Links`], which is enough for most paths.
const USUAL_LINKS_BYTES: usize = 256;

pub struct NameIndex(Mutex<Tables>);

/// Each inode's parent and name. Directories have their own table, so that many files do not evict their ancestors.
struct Tables {
    dirs: BytesLru<Ino, (Ino, Name)>,
    files: BytesLru<Ino, (Ino, Name)>,
}

impl Tables {
    fn get(&mut self, ino: Ino) -> Option<&(Ino, Name)> {
        self.dirs.get(&ino).or_else(|| self.files.get(&ino)).map(|found| &*found)
    }
}

/// The directory and name of each inode in a change, and of their ancestors.
///
/// Every journaled change has these, so they share one buffer: `inode 8 | directory 8 | name length 1 | name` for each,
/// with little-endian numbers.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Links(#[serde(with = "serde_bytes")] Vec<u8>);

impl Default for NameIndex {
    fn default() -> NameIndex {
        NameIndex(Mutex::new(Tables { dirs: BytesLru::new(INDEX_BYTES), files: BytesLru::new(INDEX_BYTES) }))
    }
}

impl NameIndex {
    pub fn note(&self, dir: Ino, name: &[u8], ino: Ino, kind: FileKind) {
        let Tables { dirs, files } = &mut *lock(&self.0);
        let table = if kind == FileKind::Dir { dirs } else { files };
        if table.get(&ino).is_none_or(|known| (known.0, known.1.as_bytes()) != (dir, name))
            && let Ok(owned) = Name::new(name)
        {
            table.insert(ino, (dir, owned), ENTRY_BYTES + name.len());
        }
    }

    /// An inode's directory and name.
    pub fn get(&self, ino: Ino) -> Option<(Ino, Name)> {
        lock(&self.0).get(ino).cloned()
    }

    pub fn links(&self, op: &Op) -> Links {
        self.links_of(op.named())
    }

    pub fn path(&self, ino: Ino) -> Option<PathBuf> {
        self.links_of([ino]).path(ino)
    }

    fn links_of(&self, inodes: impl IntoIterator<Item = Ino>) -> Links {
        let (mut tables, mut links) = (lock(&self.0), Links(Vec::with_capacity(USUAL_LINKS_BYTES)));
        for mut ino in inodes {
            while !is_root(ino)
                && links.get(ino).is_none()
                && let Some((dir, name)) = tables.get(ino)
                && links.add(ino, *dir, name)
            {
                ino = *dir;
            }
        }
        links
    }
}

impl Links {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Each inode with its directory and name.
    pub fn iter(&self) -> impl Iterator<Item = (Ino, Ino, Name)> {
        self.unpacked().filter_map(|(ino, dir, name)| Some((ino, dir, Name::new(name).ok()?)))
    }

    /// Adds an inode's directory and name. Returns `false` at [`MAX_LINKS`].
    pub fn add(&mut self, ino: Ino, dir: Ino, name: &Name) -> bool {
        let name = name.as_bytes();
        let fits = self.unpacked().count() < MAX_LINKS;
        if fits {
            for part in [&ino.0.to_le_bytes()[..], &dir.0.to_le_bytes(), &[name.len() as u8], name] {
                self.0.extend_from_slice(part);
            }
        }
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

    /// The topmost known ancestor of `ino`, and the names on the way up to it.
    fn ascend(&self, mut ino: Ino) -> (Ino, Vec<&OsStr>) {
        let (mut names, count) = (Vec::new(), self.unpacked().count());
        // Names from different times can form a cycle.
        while let Some((dir, name)) = self.get(ino).filter(|_| names.len() < count) {
            names.push(OsStr::from_bytes(name));
            ino = dir;
        }
        (ino, names)
    }

    fn get(&self, ino: Ino) -> Option<(Ino, &[u8])> {
        self.unpacked().find(|(of, ..)| *of == ino).map(|(_, dir, name)| (dir, name))
    }

    fn unpacked(&self) -> impl Iterator<Item = (Ino, Ino, &[u8])> {
        let mut rest = self.0.as_slice();
        std::iter::from_fn(move || {
            let (ino, after) = rest.split_first_chunk()?;
            let (dir, after) = after.split_first_chunk()?;
            let (length, after) = after.split_first()?;
            let (name, after) = after.split_at_checked(usize::from(*length))?;
            rest = after;
            Some((Ino(u64::from_le_bytes(*ino)), Ino(u64::from_le_bytes(*dir)), name))
        })
    }
}

fn is_root(ino: Ino) -> bool {
    ino == Ino::root(ino.namespace())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::NamespaceId;

    fn ino(counter: u64) -> Ino {
        Ino::new(NamespaceId(3), counter)
    }

    /// Inode `n + 1` is in directory `n`; 1 is the root.
    fn nested(names: &[&[u8]]) -> NameIndex {
        let index = NameIndex::default();
        for (dir, name) in (1..).zip(names) {
            index.note(ino(dir), name, ino(dir + 1), FileKind::Dir);
        }
        index
    }

    #[test]
    fn a_path_survives_encoding() {
        let names: [&[u8]; 3] = [b"a", &[b'x'; Name::MAX_BYTES], b"\xff\n"];
        let encoded = rmp_serde::to_vec_named(&nested(&names).links_of([ino(4), ino(3)])).unwrap();
        let links: Links = proto::msgpack::decode(&encoded).unwrap();
        assert_eq!(links.path(ino(4)).unwrap().as_os_str().as_bytes(), names.join(&b'/'));
        assert_eq!(links.iter().map(|(of, ..)| of).collect::<Vec<_>>(), [ino(4), ino(3), ino(2)]);
    }

    #[test]
    fn a_deep_path_is_truncated_at_the_limit() {
        let links = nested(&[&b"d"[..]; MAX_LINKS + 1]).links_of([ino(MAX_LINKS as u64 + 2)]);
        assert_eq!(links.iter().count(), MAX_LINKS);
        assert_eq!(links.first_unnamed(ino(MAX_LINKS as u64 + 2)), Some(ino(2)));
    }

    #[test]
    fn a_cycle_has_no_path() {
        let index = nested(&[b"a", b"b"]);
        index.note(ino(3), b"a", ino(2), FileKind::Dir);
        assert_eq!(index.path(ino(3)), None);
    }
}
