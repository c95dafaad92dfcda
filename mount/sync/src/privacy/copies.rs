//! Finds the copies of private files, which are as private as their originals.

use crate::local::{Disk, Walk};
use crate::model::{RelPath, Sketch, originals};
use std::collections::{BTreeMap, BTreeSet};

/// Bounds the comparisons for one file. Equal content is always found.
const MAX_COMPARISONS: usize = 256;
/// Files that only share a header have less in common.
const MIN_PERCENT: usize = 66;

/// Those `uploads`, given with their sizes, that are backups or copies of a file in the `private` trees.
pub fn find(disk: &Disk, private: &BTreeSet<RelPath>, uploads: &[(&RelPath, u64)]) -> Vec<RelPath> {
    let sizes = BTreeSet::from_iter(uploads.iter().map(|(_, size)| *size));
    let names = BTreeSet::from_iter(uploads.iter().map(|(path, _)| path.name()));
    let dirs = BTreeSet::from_iter(uploads.iter().map(|(path, _)| path.parent()));
    let (mut sketches, mut by_sample) = (Vec::new(), BTreeMap::<u32, Vec<usize>>::new());
    let mut add = |path: &RelPath| {
        let Ok(meta) = disk.join(path).symlink_metadata() else { return false };
        // A withheld tree can be too large to read in each round.
        let is_suspect = sizes.contains(&meta.len()) || names.contains(path.name()) || dirs.contains(&path.parent());
        if meta.is_file() && meta.len() > 0 && (is_suspect || sketches.len() < MAX_COMPARISONS) {
            let sketch = Sketch::read(&disk.join(path));
            sketch.samples().iter().for_each(|sample| by_sample.entry(*sample).or_default().push(sketches.len()));
            sketches.push(sketch);
        }
        meta.is_dir()
    };
    let mut walk = Walk::new(disk, private.iter().filter(|path| add(path)).map(|dir| (dir.clone(), ())));
    while let Some((_, (), entries)) = walk.next() {
        entries.iter().filter(|listed| add(&listed.path)).for_each(|dir| walk.enter(dir, ()));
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
