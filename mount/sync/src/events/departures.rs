//! Remembers whether each local path was deleted or renamed, as inotify has reported it.

use crate::model::RelPath;
use std::collections::{BTreeMap, BTreeSet};

/// The most paths to remember. Beyond that all are forgotten, and sync searches the folder for missing files.
const MAX_PATHS: usize = 65_536;
const MAX_RENAMES: usize = 16;

/// The target of each moved path. Only 0.1.3 stores `None`.
pub type Targets = BTreeMap<RelPath, Option<RelPath>>;

#[derive(Default)]
pub struct Departures {
    ended: BTreeMap<RelPath, Departure>,
    /// The names that were renamed to each path.
    sources: BTreeMap<RelPath, Vec<RelPath>>,
    /// The paths that were moved away since sync was last idle.
    unsent: BTreeSet<RelPath>,
    has_changed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Departure {
    Deleted,
    Renamed(RelPath),
    /// It was moved to a directory that has no watch.
    Left,
}

impl Departures {
    pub fn ended(&mut self, path: RelPath, departure: Departure) {
        if self.ended.len().max(self.sources.len()).max(self.unsent.len()) >= MAX_PATHS {
            *self = Departures::default();
        }
        if let Departure::Renamed(to) = &departure {
            let earlier = [&path, to].map(|name| self.sources.get(name).cloned().unwrap_or_default()).concat();
            self.sources.insert(to.clone(), std::iter::once(path.clone()).chain(earlier).take(MAX_RENAMES).collect());
            self.follow_directory(&path, to);
        }
        self.unsent.extend(matches!(departure, Departure::Renamed(_)).then(|| path.clone()));
        self.has_changed |= !self.unsent.is_empty();
        self.ended.insert(path, departure);
    }

    /// Once sync has repeated a directory's rename, it asks about the earlier moves in it under their new paths.
    fn follow_directory(&mut self, from: &RelPath, to: &RelPath) {
        let mut moves = Vec::new();
        for (source, departure) in from.below(&self.ended) {
            if let Departure::Renamed(target) = departure
                && self.unsent.contains(source)
            {
                let target = if target.is_within(from) { target.moved(from, to) } else { target.clone() };
                moves.push((source.moved(from, to), target));
            }
        }
        for (source, target) in moves {
            self.unsent.insert(source.clone());
            self.ended.insert(source, Departure::Renamed(target));
        }
    }

    pub fn created(&mut self, path: &RelPath) {
        // A new directory can have entries before it has a watch.
        for inside in Vec::from_iter(path.below(&self.ended).map(|(inside, _)| inside.clone())) {
            self.ended.remove(&inside);
        }
        self.ended.remove(path);
        self.has_changed |= self.unsent.remove(path);
    }

    /// All unsent moves, if they have changed since the last call.
    pub fn changed_moves(&mut self) -> Option<Targets> {
        std::mem::take(&mut self.has_changed).then(|| {
            let moves = self.unsent.iter().filter_map(|from| match self.of(from)? {
                Departure::Deleted | Departure::Left => None,
                Departure::Renamed(to) => Some((from.clone(), Some(to))),
            });
            moves.collect()
        })
    }

    pub fn mark_sent(&mut self) {
        (self.unsent, self.has_changed) = (BTreeSet::new(), false);
    }

    /// The last event of the file that has left `path`. After `mv a b; rm b`, that of `a` is `Deleted`.
    pub fn of(&self, path: &RelPath) -> Option<Departure> {
        let steps = std::iter::successors(self.ended.get(path), |step| match step {
            Departure::Renamed(to) => self.ended.get(to),
            _ => None,
        });
        steps.take(MAX_RENAMES).last().cloned()
    }

    /// The names whose last file was renamed to this path, latest first.
    pub fn sources_of(&self, path: &RelPath) -> Vec<RelPath> {
        let sources = self.sources.get(path).into_iter().flatten();
        sources.filter(|from| matches!(self.of(from), Some(Departure::Renamed(to)) if to == *path)).cloned().collect()
    }
}
