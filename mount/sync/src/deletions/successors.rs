//! Finds the new local files that a missing file may have become.

use crate::disk::{Disk, is_mountpoint};
use crate::folder::Pairing;
use crate::node::{Item, Node, Side};
use crate::path::RelPath;
use crate::policy::{is_desktop_trash, is_reserved};
use crate::rules::Rules;
use crate::sketch::Sketch;
use crate::state::Snapshot;
use anyhow::Result;
use std::cell::OnceCell;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

const SECOND_NANOS: i64 = 1_000_000_000;

/// A local file that the base lacks.
pub struct NewFile {
    pub path: RelPath,
    pub node: Node,
    pub place: Place,
    sketch: OnceCell<Sketch>,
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
                found.push(NewFile { path, node, place, sketch: OnceCell::new() });
            }
        }
    }
    found.sort_by_key(|file| file.place);
    Ok(found)
}

impl NewFile {
    /// Whether this file has the name or much of the content of the missing file at `path`.
    pub fn resembles(&self, path: &RelPath, item: &Item, disk: &Disk) -> bool {
        let sketch = || self.sketch.get_or_init(|| Sketch::read(&disk.join(&self.path)));
        self.path.name() == path.name()
            || item.base.as_ref().is_some_and(|base| base.content.sketch.similarity(sketch()).is_some())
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
