//! Finds the copies of private files, which are as private as their originals.

use crate::local::{Disk, is_mountpoint};
use crate::model::policy::originals;
use crate::model::{RelPath, Sketch};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;

/// Bounds the comparisons for one file. Equal content is always found.
const MAX_COMPARISONS: usize = 256;
/// Files that only share a header have less in common.
const MIN_PERCENT: usize = 66;

/// Those `uploads`, given with their sizes, that are backups or copies of a file in the `private` trees.
pub fn find(disk: &Disk, private: &BTreeSet<RelPath>, uploads: &[(&RelPath, u64)]) -> Vec<RelPath> {
    let sizes = BTreeSet::from_iter(uploads.iter().map(|(_, size)| *size));
    let names = BTreeSet::from_iter(uploads.iter().map(|(path, _)| path.name()));
    let dirs = BTreeSet::from_iter(uploads.iter().map(|(path, _)| path.parent()));
    let (mut left, mut by_sample) = (Vec::from_iter(private.iter().cloned()), BTreeMap::<u32, Vec<usize>>::new());
    let mut sketches = Vec::new();
    while let Some(path) = left.pop() {
        let file = disk.join(&path);
        let Ok(meta) = file.symlink_metadata() else { continue };
        // A withheld tree can be too large to read in each round.
        let is_suspect = sizes.contains(&meta.len()) || names.contains(path.name()) || dirs.contains(&path.parent());
        if meta.is_dir() && !is_mountpoint(&file) {
            left.extend(file.read_dir().into_iter().flatten().flatten().map(|it| path.join(it.file_name().as_bytes())));
        } else if meta.is_file() && meta.len() > 0 && (is_suspect || sketches.len() < MAX_COMPARISONS) {
            let sketch = Sketch::read(&file);
            sketch.samples().iter().for_each(|sample| by_sample.entry(*sample).or_default().push(sketches.len()));
            sketches.push(sketch);
        }
    }
    let has_private_content = |path: &RelPath| {
        let sketch = Sketch::read(&disk.join(path));
        let mut groups = Vec::from_iter(sketch.samples().iter().filter_map(|sample| by_sample.get(sample)));
        groups.sort_by_key(|group| group.len());
        let limit = groups.first().map_or(0, |rarest| rarest.len().max(MAX_COMPARISONS));
        groups.into_iter().flatten().take(limit).any(|index| sketches[*index].similarity(&sketch) >= Some(MIN_PERCENT))
    };
    let paths = || uploads.iter().map(|(path, _)| *path);
    let copies = BTreeSet::from_iter(paths().filter(|path| !sketches.is_empty() && has_private_content(path)));
    let is_backup = |path: &RelPath| originals(path).any(|it| private.contains(&it) || copies.contains(&it));
    paths().filter(|path| copies.contains(path) || is_backup(path)).cloned().collect()
}
