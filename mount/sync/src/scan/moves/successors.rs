//! Finds the new local files that a missing file may have become.

use crate::local::disk::{self, hash_blocks};
use crate::local::rules::Rules;
use crate::local::{Disk, is_mountpoint};
use crate::model::policy::{self, is_desktop_trash, is_reserved};
use crate::model::{Base, Item, Node, RelPath, Side, Sketch, hash};
use crate::state::{Pairing, Snapshot};
use anyhow::Result;
use std::cell::OnceCell;
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

const SECOND_NANOS: i64 = 1_000_000_000;
/// The most new files whose start is kept in memory, and its length. Sketches find the start of longer files.
const MAX_HEADS: usize = 256;
const HEAD_BYTES: u64 = 16 << 10;
const COMPRESSED: [&str; 7] = ["gz", "bz2", "xz", "zst", "lz4", "gpg", "age"];
const ARCHIVES: [&str; 4] = ["zip", "7z", "tar", "tgz"];
/// Compressed documents, in which a small edit changes most bytes.
const DOCUMENTS: [&str; 8] = ["docx", "xlsx", "pptx", "odt", "ods", "odp", "pdf", "kdbx"];

/// The known reason why a file is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    Moved,
    Deleted,
    /// It has left git's index, by a checkout, `git rm` or `git mv`.
    Untracked,
    Unseen,
}

/// A local file that the base lacks.
pub struct NewFile {
    pub path: RelPath,
    pub node: Node,
    pub place: Place,
    sketch: OnceCell<Sketch>,
    head: Option<OnceCell<Vec<u8>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Synced,
    Unselected,
    Ignored,
}

/// The new files in the whole folder that were created since this time. Those in synced places come first.
pub fn search(disk: &Disk, pairing: &Pairing, base: &Snapshot, since_nanos: i64) -> Result<Vec<NewFile>> {
    // An ignored directory has no rules.
    let (mut found, mut dirs) = (Vec::new(), vec![(RelPath::default(), Some(Rules::new(pairing.syntax)))]);
    while let Some((dir, mut rules)) = dirs.pop() {
        // The scan reports invalid rules.
        let _ = rules.as_mut().map(|rules| rules.enter(disk, &dir));
        let mut entries = Vec::from_iter(fs::read_dir(disk.join(&dir)).into_iter().flatten().flatten());
        let has_changed = disk.join(&dir).metadata().is_ok_and(|meta| meta.ctime() + 2 >= since_nanos / SECOND_NANOS);
        entries.retain(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir() || kind.is_file() && has_changed));
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        for entry in entries {
            let path = dir.join(entry.file_name().as_bytes());
            let is_internal = is_reserved(path.name()) || path.name() == b".git" || is_desktop_trash(&path);
            let Some(meta) = entry.metadata().ok().filter(|_| !is_internal) else { continue };
            let (node, rules) = (Node::local(&meta), rules.as_ref().filter(|it| !it.excludes(&path, meta.is_dir())));
            if node.is_dir() {
                dirs.extend((!is_mountpoint(&entry.path())).then(|| (path, rules.cloned())));
            } else if is_since(node.id.birth_nanos, since_nanos) && base.paths_of(Side::Local, node)?.is_empty() {
                let place = match rules {
                    None => Place::Ignored,
                    Some(_) if pairing.choices.only.includes(&path, false) => Place::Synced,
                    Some(_) => Place::Unselected,
                };
                found.push(NewFile { path, node, place, sketch: OnceCell::new(), head: None });
            }
        }
    }
    found.sort_by_key(|file| file.place);
    found.iter_mut().take(MAX_HEADS).for_each(|file| file.head = Some(OnceCell::new()));
    Ok(found)
}

/// Whether the local file `node` at `path` has exactly the content of `base`.
pub fn is_equal(disk: &Disk, path: &RelPath, node: Node, base: &Base) -> bool {
    node.size == base.nodes.local.size && hash_blocks(&disk.join(path), node).is_ok_and(|it| it == base.content.blocks)
}

impl NewFile {
    /// Whether the missing file at `path` may have become this one, apart from their times. With `needs_likeness`, an
    /// unrelated file counts only after a move that sync has seen.
    pub fn may_hold(&self, path: &RelPath, item: &Item, loss: Loss, needs_likeness: bool, disk: &Disk) -> bool {
        let Some(base) = &item.base else { return false };
        // Builds and editors make ignored files all the time, and some are copies of synced ones.
        let is_ignored = self.place == Place::Ignored;
        let is_byproduct = is_ignored
            && (self.path.ancestry().any(|it| policy::is_build_name(&it) && !path.is_within(&it))
                || policy::originals(&self.path).any(|original| original == *path));
        let is_alike = || self.resembles(path, base, disk);
        let is_edited = || !is_equal(disk, &self.path, self.node, base);
        match loss {
            Loss::Moved => true,
            Loss::Deleted => !is_byproduct && (self.may_pack(path) || is_alike()),
            Loss::Untracked => !is_byproduct && is_alike() && is_edited(),
            Loss::Unseen if is_byproduct => is_alike() && is_edited(),
            Loss::Unseen => {
                let is_same_format = policy::has_extension(path, &DOCUMENTS)
                    && path.as_path().extension() == self.path.as_path().extension();
                !is_ignored && !needs_likeness || is_same_format || self.may_pack(path) || is_alike()
            }
        }
    }

    /// Whether this file has the name or much of the content of the missing one.
    fn resembles(&self, path: &RelPath, base: &Base, disk: &Disk) -> bool {
        let sketch = || self.sketch.get_or_init(|| Sketch::read(&disk.join(&self.path)));
        self.path.name() == path.name()
            || base.content.sketch.similarity(sketch()).is_some()
            || self.starts_with(base, disk)
    }

    /// Whether this may be the compressed file, or an archive with it. At a synced path, an archive needs the name of
    /// the file or of a directory above it, so that deletions can make room for other archives.
    fn may_pack(&self, path: &RelPath) -> bool {
        let stem = |path: &RelPath| RelPath::new(path.as_path().file_stem().unwrap_or_default().as_bytes());
        let is_named_after = |it: &RelPath| self.path.name().starts_with(stem(it).bytes());
        if policy::has_extension(&self.path, &ARCHIVES) || policy::has_extension(&stem(&self.path), &ARCHIVES) {
            self.place != Place::Synced || path.ancestry().any(|it| is_named_after(&it))
        } else {
            policy::has_extension(&self.path, &COMPRESSED) && is_named_after(path)
        }
    }

    fn starts_with(&self, base: &Base, disk: &Disk) -> bool {
        let read = || {
            let mut head = Vec::new();
            let _ = disk::open(&disk.join(&self.path)).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
            head
        };
        let start = self.head.as_ref().and_then(|head| head.get_or_init(read).get(..base.nodes.local.size as usize));
        start.is_some_and(|start| base.content.blocks == [hash(start)])
    }

    /// Whether this file's times allow it to be a later version of `old`, which was still in place at `seen_nanos`.
    pub fn may_continue(&self, old: Node, seen_nanos: i64) -> bool {
        is_since(self.node.id.birth_nanos, old.id.birth_nanos)
            && self.node.ctime_nanos().is_none_or(|ctime| is_since(ctime, seen_nanos))
    }
}

fn is_since(file_nanos: i64, nanos: i64) -> bool {
    // Some filesystems round times down to one or two seconds.
    let rounding = if file_nanos % SECOND_NANOS == 0 { 2 * SECOND_NANOS } else { 0 };
    file_nanos.saturating_add(rounding) >= nanos
}
