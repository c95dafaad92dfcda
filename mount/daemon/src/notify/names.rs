//! The names that the kernel has been given, for as long as it holds their inodes. Its inode cache bounds this table.
//!
//! A name may be outdated. A directory stays while anything below it does, because a watch holds only its own inode.

use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use kfs_fs::{ROOT, Stat};
use proto::message::FileKind;
use std::collections::BTreeSet;
use tokio::time::Instant;

/// The most names tracked per inode. Beyond this, the oldest hard link is dropped.
pub const MAX_NAMES: usize = 64;
/// Bounds the walk up to the root, because outdated names can form a cycle.
const MAX_DEPTH: usize = 2048;

/// A directory and a name in it.
pub type Place = (u64, Bytes);

pub struct KernelNames {
    nodes: HashMap<u64, Node>,
    /// Files whose name a lookup has given to another inode. Their watches have not been told yet.
    replaced: BTreeSet<(Place, u64)>,
}

struct Node {
    /// The attributes at the last lookup.
    stat: Stat,
    lookups: u64,
    /// The last lookup by a process other than the helper.
    looked_up: Instant,
    places: Vec<Place>,
    /// The inode's key in `replaced`.
    replaced_at: Option<Place>,
    children: HashMap<Bytes, u64>,
}

impl KernelNames {
    pub fn new(root: Stat) -> KernelNames {
        KernelNames {
            nodes: HashMap::from_iter([(ROOT, Node::new(Stat { ino: ROOT, ..root }))]),
            replaced: BTreeSet::new(),
        }
    }

    /// Counts a reply that gives the kernel an inode.
    pub fn add(&mut self, dir: u64, name: &[u8], stat: &Stat) {
        let node = self.nodes.entry(stat.ino).or_insert_with(|| Node::new(stat.clone()));
        (node.stat, node.lookups, node.looked_up) = (stat.clone(), node.lookups + 1, Instant::now());
        let old = self.get(dir, name).filter(|old| old.ino != stat.ino && old.kind != FileKind::Dir);
        if let Some(old) = old.map(|old| old.ino) {
            self.set_replaced(old, Some((dir, Bytes::copy_from_slice(name))));
        }
        self.attach((dir, name), stat.ino);
    }

    /// Counts a reply that gives the helper an inode that the kernel holds.
    pub fn add_for_helper(&mut self, ino: u64) -> Option<Stat> {
        let node = self.nodes.get_mut(&ino)?;
        node.lookups += 1;
        Some(node.stat.clone())
    }

    /// Notes that a file no longer has this name, and that its watches have been told.
    pub fn remove(&mut self, (dir, name): &Place, ino: u64) {
        self.set_replaced(ino, None);
        if self.get(*dir, name).is_some_and(|held| held.ino == ino) {
            self.detach((*dir, name));
            self.prune(*dir);
        }
    }

    pub fn rename(&mut self, from: (u64, &[u8]), to: (u64, &[u8]), is_exchange: bool) {
        let (moved, other) = (self.detach(from), self.detach(to));
        for (place, ino) in [(to, moved), (from, other.filter(|_| is_exchange))] {
            if let Some(ino) = ino {
                self.attach(place, ino);
            }
        }
    }

    pub fn forget(&mut self, ino: u64, lookups: u64) {
        if let Some(node) = self.nodes.get_mut(&ino) {
            node.lookups = node.lookups.saturating_sub(lookups);
            self.prune(ino);
        }
    }

    pub fn stat(&self, ino: u64) -> Option<&Stat> {
        self.nodes.get(&ino).map(|node| &node.stat)
    }

    pub fn get(&self, dir: u64, name: &[u8]) -> Option<&Stat> {
        self.stat(*self.nodes.get(&dir)?.children.get(name)?)
    }

    pub fn looked_up(&self, ino: u64) -> Option<Instant> {
        self.nodes.get(&ino).map(|node| node.looked_up)
    }

    /// The files that programs may be watching under this name.
    pub fn files_at(&self, place: &Place) -> Vec<Stat> {
        let held = self.get(place.0, &place.1).filter(|held| held.kind != FileKind::Dir);
        let replaced = self.replaced.range((place.clone(), 0)..=(place.clone(), u64::MAX));
        replaced.filter_map(|(_, ino)| self.stat(*ino)).chain(held).cloned().collect()
    }

    pub fn with_ancestors(&self, mut inodes: Vec<u64>) -> HashSet<u64> {
        let mut all = HashSet::default();
        while let Some(ino) = inodes.pop() {
            if let Some(node) = self.nodes.get(&ino).filter(|_| all.insert(ino)) {
                inodes.extend(node.places.iter().map(|(dir, _)| dir));
            }
        }
        all
    }

    pub fn dirs(&self) -> Vec<u64> {
        self.nodes.values().filter(|node| node.stat.kind == FileKind::Dir).map(|node| node.stat.ino).collect()
    }

    /// The steps from the mount's root to a directory.
    pub fn path(&self, mut dir: u64) -> Option<Vec<Place>> {
        let mut path = Vec::new();
        while dir != ROOT {
            let place = self.nodes.get(&dir)?.places.last().filter(|_| path.len() < MAX_DEPTH)?;
            dir = place.0;
            path.push(place.clone());
        }
        path.reverse();
        Some(path)
    }

    fn set_replaced(&mut self, ino: u64, place: Option<Place>) {
        let Some(node) = self.nodes.get_mut(&ino) else { return };
        if let Some(earlier) = std::mem::replace(&mut node.replaced_at, place.clone()) {
            self.replaced.remove(&(earlier, ino));
        }
        self.replaced.extend(place.map(|place| (place, ino)));
    }

    fn attach(&mut self, (dir, name): (u64, &[u8]), ino: u64) {
        if self.get(dir, name).is_some_and(|held| held.ino == ino) {
            return;
        }
        self.detach((dir, name));
        let name = Bytes::copy_from_slice(name);
        let Some(parent) = self.nodes.get_mut(&dir) else { return };
        parent.children.insert(name.clone(), ino);
        let Some(node) = self.nodes.get_mut(&ino) else { return };
        node.places.push((dir, name));
        if node.places.len() > if node.stat.kind == FileKind::Dir { 1 } else { MAX_NAMES } {
            let (dir, name) = node.places[0].clone();
            self.detach((dir, &name));
            self.prune(dir);
        }
    }

    fn detach(&mut self, (dir, name): (u64, &[u8])) -> Option<u64> {
        let ino = self.nodes.get_mut(&dir)?.children.remove(name)?;
        self.nodes.get_mut(&ino)?.places.retain(|place| (place.0, &place.1[..]) != (dir, name));
        Some(ino)
    }

    fn prune(&mut self, ino: u64) {
        let mut candidates = vec![ino];
        while let Some(ino) = candidates.pop() {
            let is_unused = self.nodes.get(&ino).is_some_and(|node| node.lookups == 0 && node.children.is_empty());
            if is_unused
                && ino != ROOT
                && let Some(node) = self.nodes.remove(&ino)
            {
                if let Some(place) = node.replaced_at {
                    self.replaced.remove(&(place, ino));
                }
                for (dir, name) in node.places {
                    self.detach((dir, &name));
                    candidates.push(dir);
                }
            }
        }
    }
}

impl Node {
    fn new(stat: Stat) -> Node {
        let (places, children) = Default::default();
        Node { stat, lookups: 0, looked_up: Instant::now(), places, replaced_at: None, children }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::notify::script::placeholder;

    pub fn dir(ino: u64) -> Stat {
        Stat { ino, ..placeholder(0, FileKind::Dir) }
    }

    /// `a` is inode 2, and `a/b` is inode 3.
    pub fn nested() -> KernelNames {
        let mut names = KernelNames::new(dir(ROOT));
        names.add(ROOT, b"a", &dir(2));
        names.add(2, b"b", &dir(3));
        names
    }

    #[test]
    fn a_held_directory_keeps_its_path_until_its_last_lookup_is_forgotten() {
        let mut names = nested();
        names.add(2, b"b", &dir(3));
        names.forget(2, 1);
        names.forget(3, 1);
        assert_eq!(names.path(3), Some(vec![(ROOT, "a".into()), (2, "b".into())]));
        names.forget(3, 1);
        assert_eq!((names.nodes.len(), names.nodes[&ROOT].children.len()), (1, 0));
    }

    #[test]
    fn a_directory_has_only_its_latest_name() {
        let mut names = nested();
        names.add(ROOT, b"c", &dir(3));
        assert_eq!(names.get(2, b"b"), None);
        names.rename((ROOT, b"a"), (ROOT, b"c"), true);
        assert_eq!(names.path(3), Some(vec![(ROOT, "a".into())]));
        names.rename((ROOT, b"c"), (ROOT, b"a"), false);
        assert_eq!((names.path(2), names.path(3)), (Some(vec![(ROOT, "a".into())]), None));
    }
}
