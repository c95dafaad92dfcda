//! Labels the renames that sync has only guessed, so that a purge does not reach across them into another file.
//!
//! The label is the name of an extended attribute. Uploads and restores pass it on to the file's later inodes.

use super::identity::Relatives;
use super::renames::path_of;
use super::versions::{NamedVersion, under_all_names};
use crate::error::{self, Result};
use crate::remote::{Tree, pipeline};
use proto::Ino;
use proto::chunk::ValuePurpose;
use proto::message::{Attr, FormerEntry, Op, Upload, Version, XattrHow};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const XATTR_PREFIX: &str = "user.kfs.guessed-move.";

/// An inode, and the directory entry from which a guess has moved it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Guess {
    ino: Ino,
    dir: Ino,
    name_hash: u64,
}

/// The versions from before a guess, which may be those of an unrelated file.
pub(super) struct EarlierFile {
    pub path: OsString,
    pub inodes: BTreeSet<Ino>,
}

impl Guess {
    pub fn new(ino: Ino, dir: Ino, name: &[u8]) -> Guess {
        let name_hash = u64::from_le_bytes(*blake3::hash(name).as_bytes().first_chunk().expect("a hash has 32 bytes"));
        Guess { ino, dir, name_hash }
    }

    /// Labels the inode. This must precede the rename.
    pub async fn record(self, tree: &Tree, path: &OsStr) -> Result<()> {
        let Guess { ino, dir, name_hash } = self;
        let name = format!("{XATTR_PREFIX}{:x}.{:x}.{name_hash:x}", ino.0, dir.0).into_bytes();
        let value = tree.session.encrypt(ValuePurpose::Xattr, b"");
        tree.call(path, Op::Upload(Upload::SetXattr { ino, name, value, how: XattrHow::Set })).await?;
        Ok(())
    }

    async fn read_all(tree: &Tree, path: &OsStr, attr: &Attr) -> Result<Vec<Guess>> {
        let parse = |xattr: &Vec<u8>| {
            let mut parts = str::from_utf8(xattr).ok()?.strip_prefix(XATTR_PREFIX)?.split('.');
            let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
            Some(Guess { ino: Ino(number()?), dir: Ino(number()?), name_hash: number()? })
        };
        Ok(tree.xattrs(path, attr).await?.keys().filter_map(parse).collect())
    }

    /// Whether a version with this path is in the directory entry that the guess has ended.
    fn starts_at(self, path: &OsStr, version: &Version) -> bool {
        let name = Path::new(path).file_name().unwrap_or_default();
        version.attr.parent.is_some_and(|dir| self == Guess::new(self.ino, dir, name.as_bytes()))
    }
}

/// Whether a guess has renamed this former entry of `path`, which its user may have deleted.
pub(super) async fn has_ended(tree: &Tree, path: &OsStr, entry: &FormerEntry) -> Result<bool> {
    let (mut relatives, ino) = (Relatives::default(), entry.version.attr.ino);
    relatives.load(&tree.session, vec![ino]).await?;
    let Some(past) = relatives.get(ino).and_then(|it| it.shown_by).map(|mark| tree.at(mark)) else { return Ok(false) };
    let Some(attr) = past.linked_inode(path, ino).await? else { return Ok(false) };
    Ok(Guess::read_all(&past, path, &attr).await?.iter().any(|guess| guess.starts_at(path, &entry.version)))
}

/// The files that only a guess links to `versions`, unless they were among the `entries` of `path` or in a `purged`
/// directory.
pub(super) async fn earlier_files(
    tree: &Tree,
    path: &OsStr,
    versions: &[Version],
    entries: &[FormerEntry],
    purged: &BTreeSet<Ino>,
    relatives: &Relatives,
) -> Result<Vec<EarlierFile>> {
    let reads = versions.iter().map(|version| async move {
        let all = Guess::read_all(&tree.at(version.last), path, &version.attr).await?;
        error::ok(all.into_iter().map(move |guess| (guess, version)))
    });
    let guesses = pipeline(reads).await?.into_iter().flatten();
    let guesses = guesses.filter(|(guess, _)| relatives.get(guess.ino).is_some() && !purged.contains(&guess.dir));
    let mut files = Vec::new();
    for (guess, version) in BTreeMap::from_iter(guesses) {
        let mut inodes = BTreeSet::from([guess.ino]);
        inodes.extend(relatives.predecessors(&inodes).iter().map(|relative| relative.ino));
        let later = path_of(&tree.at(version.last), &tree.root_path(path)?, version.attr.clone()).await?;
        let names = under_all_names(tree, later.as_deref().unwrap_or(path)).await?;
        let is_earlier = |named: &NamedVersion| inodes.contains(&named.version.attr.ino);
        let source = names.iter().rposition(|it| is_earlier(it) && guess.starts_at(&it.path, &it.version));
        let Some(last) = source.or_else(|| names.iter().position(is_earlier)) else { continue };
        if names[last].path != path && !entries.iter().any(|entry| guess.starts_at(path, &entry.version)) {
            inodes.extend(names[..last].iter().filter(|it| it.path != path).map(|it| it.version.attr.ino));
            files.push(EarlierFile { path: names[last].path.clone(), inodes });
        }
    }
    Ok(files)
}
