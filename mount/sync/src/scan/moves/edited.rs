//! Recognises local files that were both moved and saved, and so have a new name and a new inode.
//!
//! As in [`super::saved`], the item's base gets the new id, so the planner sees a rename and then an edit.

use super::{Finder, Move};
use crate::events::Departure;
use crate::local::conflict::is_conflict_copy;
use crate::local::hash_blocks;
use crate::model::{Items, Node, RelPath, Side, Sketch, is_routine};
use kfs_engines::error::Result;
use proto::message::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// Bounds the comparisons among files that share boilerplate.
const FILES_PER_SAMPLE: usize = 8;

/// Why a new file continues a missing one, weakest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// It is the only missing file, and no other new one has its name.
    Name,
    Content {
        has_same_name: bool,
        percent: usize,
    },
    Watched,
}

type Match = (Evidence, RelPath, RelPath);

impl Finder<'_> {
    /// Pairs missing files with the new files that continue them. `known` are the moves that have kept their inode.
    pub(super) fn edited_moves(&self, items: &mut Items, known: &[Move]) -> Result<Vec<Move>> {
        let mut taken = BTreeSet::from_iter(known.iter().flat_map(|found| [found.from.clone(), found.to.clone()]));
        let new = items.iter().filter(|(path, item)| {
            let is_free = item.before(Side::Local).is_none() && item.skip().is_none() && !taken.contains(*path);
            is_free && item.now.local.is_some_and(is_file) && !is_conflict_copy(path) && !path.is_ignore_file()
        });
        let new = Vec::from_iter(new.map(|(path, _)| path));
        let (mut missing, mut matches, mut moves) = (Vec::new(), Vec::new(), Vec::new());
        for (old, from) in self.departures(items, Side::Local)? {
            if old.kind != FileKind::File || taken.contains(&from) || !self.is_document(&from) {
                continue;
            }
            let target = match self.departure(&from) {
                Some(Departure::Deleted) => continue,
                Some(Departure::Renamed(to)) => Some(to),
                Some(Departure::Left) => None,
                None => self.inherited.get(&from).cloned().flatten(),
            };
            match target.and_then(|to| self.saved_at(old, &to)) {
                Some((_, to)) if new.binary_search(&&to).is_ok() => matches.push((Evidence::Watched, from, to)),
                // The server cannot repeat this move, so it keeps the old name until it has the new one.
                Some((key, to)) if !self.is_synced(Side::Local, key, &to)? => {
                    taken.insert(from.clone());
                    moves.push(Move { side: Side::Local, key, from, to });
                }
                Some(_) => {}
                // A wrong guess would take the old name from the server.
                None if self.pairing.choices.no_delete => {}
                // A guess must not overwrite a file that may have gone where it is not uploaded.
                None => missing.extend((!items[&from].decided.facts().has_unsynced_namesake).then_some(from)),
            }
        }
        missing.sort();
        matches.extend(self.compare(items, &missing, &new));
        for to in new {
            for from in self.watcher.map(|watcher| watcher.sources_of(to)).unwrap_or_default() {
                if self.has_left(&from)? {
                    matches.push((Evidence::Watched, from, to.clone()));
                    break;
                }
            }
        }
        matches.sort();
        for (evidence, from, to) in matches.into_iter().rev() {
            if let Some(node) = items[&to].now.local.filter(|_| !taken.contains(&from) && !taken.contains(&to))
                && self.base.paths_of(Side::Local, node)?.is_empty()
            {
                if let Some(item) = items.get_mut(&from)
                    && let Some(base) = &mut item.base
                {
                    let is_equal = || hash_blocks(&self.disk.join(&to), node).is_ok_and(|it| it == base.content.blocks);
                    item.is_guessed_move =
                        evidence != Evidence::Watched && !(node.size == base.nodes.local.size && is_equal());
                    base.nodes.local.id = node.id;
                }
                taken.extend([from.clone(), to.clone()]);
                moves.push(Move { side: Side::Local, key: node.key(), from, to });
            }
        }
        Ok(moves)
    }

    fn compare(&self, items: &Items, missing: &[RelPath], new: &[&RelPath]) -> Vec<Match> {
        let sketch_of = |path: &RelPath| items[path].base.as_ref().map(|base| &base.content.sketch);
        let mut by_sample = BTreeMap::<u32, Vec<&RelPath>>::new();
        let mut by_name = BTreeMap::<&[u8], (Vec<&RelPath>, usize)>::new();
        for path in missing {
            by_name.entry(path.name()).or_default().0.push(path);
            for sample in sketch_of(path).into_iter().flat_map(Sketch::samples) {
                by_sample.entry(*sample).or_default().push(path);
            }
        }
        new.iter().for_each(|path| _ = by_name.entry(path.name()).and_modify(|(_, arrivals)| *arrivals += 1));
        let mut matches = Vec::new();
        for &to in new.iter().filter(|to| !missing.is_empty() && self.is_document(to)) {
            let (sketch, namesakes) = (Sketch::read(&self.disk.join(to)), by_name.get(to.name()));
            if let Some((paths, 1)) = namesakes.filter(|(paths, _)| paths.len() == 1 && missing.len() == 1) {
                matches.push((Evidence::Name, paths[0].clone(), to.clone()));
            }
            let groups = sketch.samples().iter().filter_map(|sample| by_sample.get(sample));
            let groups = groups.chain(namesakes.map(|(paths, _)| paths));
            let candidates = BTreeSet::from_iter(groups.flat_map(|paths| paths.iter().take(FILES_PER_SAMPLE)));
            let similar = candidates.into_iter().filter_map(|&from| {
                let percent = sketch_of(from)?.similarity(&sketch)?;
                Some((Evidence::Content { has_same_name: from.name() == to.name(), percent }, from.clone(), to.clone()))
            });
            matches.extend(BTreeSet::from_iter(similar).into_iter().rev().take(FILES_PER_SAMPLE));
        }
        matches
    }

    /// Whether a synced file is gone from this path, even if the scan has not seen that.
    fn has_left(&self, path: &RelPath) -> Result<bool> {
        let was_file = self.base.get(path)?.is_some_and(|base| is_file(base.nodes.local));
        Ok(was_file && self.disk.join(path).symlink_metadata().is_err() && self.is_document(path))
    }

    /// Whether a file can be paired. Ignore files, locks, journals and git's metadata are tied to their paths.
    fn is_document(&self, path: &RelPath) -> bool {
        !path.is_ignore_file() && !is_routine(path, |other| self.disk.join(other).exists())
    }
}

fn is_file(node: Node) -> bool {
    node.kind == FileKind::File
}
