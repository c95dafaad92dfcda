//! The last known names of each directory, for `offline_reads`.
//!
//! Leases play no part: a name stays until a reply or a local change replaces it, or its directory is evicted.

use super::{CachedEntry, NAME_BYTES, SMALL_DIR_BYTES};
use crate::meta::pending::Target;
use foldhash::HashMap;
use lru::LruCache;
use proto::message::{Cursor, FileKind, Listing};
use proto::{Ino, Name, Position};
use std::collections::BTreeMap;
use std::collections::hash_map::Entry;

pub struct LastNames {
    dirs: LruCache<Ino, Dir>,
    usage: Usage,
    limit_bytes: usize,
}

#[derive(Default)]
struct Dir {
    names: BTreeMap<Cursor, (Ino, FileKind)>,
    /// Every hash up to this one has been listed at some time. `u64::MAX` for a complete directory.
    listed_to: u64,
    /// The position of this mount's last acknowledged change. An older page must not undo that change.
    changed_at: Position,
}

#[derive(Default)]
struct Usage {
    bytes: usize,
    links: HashMap<Ino, u32>,
}

impl LastNames {
    pub fn new(limit_bytes: usize) -> LastNames {
        LastNames { dirs: LruCache::unbounded(), usage: Usage::default(), limit_bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.dirs.is_empty()
    }

    pub fn refers_to(&self, ino: Ino) -> bool {
        self.usage.links.contains_key(&ino)
    }

    /// A name's last known target; `None` if the name is unknown.
    pub fn target(&mut self, dir: Ino, name: &Cursor) -> Option<Target> {
        let dir = self.dirs.get(&dir)?;
        let target = dir.names.get(name).copied();
        (target.is_some() || name.hash <= dir.listed_to).then_some(target)
    }

    /// Up to `limit` entries after a hash, without attributes, if the directory is complete.
    pub fn entries(&mut self, dir: Ino, after: u64, limit: usize) -> Option<Vec<CachedEntry>> {
        let dir = self.dirs.get(&dir).filter(|dir| dir.listed_to == u64::MAX)?;
        let entries = dir.after(after).take(limit).map(|(Cursor { hash, name }, &(ino, kind))| CachedEntry {
            name: name.clone(),
            hash: *hash,
            ino,
            kind,
            attr: None,
        });
        Some(entries.collect())
    }

    pub fn set(&mut self, dir: Ino, name: Cursor, target: Target) {
        self.update(dir, |dir, usage| dir.set(name, target, usage));
    }

    /// Replaces the names in the range of a page that starts after the hash `after` and was read at `at`.
    pub fn set_page(&mut self, after: u64, Listing { dir, entries, end, .. }: &Listing, at: Position) {
        let to = if *end { u64::MAX } else { entries.last().map_or(after, |last| last.cursor().hash) };
        self.update(dir.ino, |dir, usage| {
            let is_late = at < dir.changed_at;
            if !is_late {
                let names = dir.after(after).map(|(name, _)| name).take_while(|name| name.hash <= to);
                for name in Vec::from_iter(names.cloned()) {
                    dir.set(name, None, usage);
                }
            }
            for entry in entries {
                let name = entry.cursor();
                if !is_late || name.hash > dir.listed_to && !dir.names.contains_key(&name) {
                    dir.set(name, Some((entry.attr.ino, entry.attr.kind)), usage);
                }
            }
            if after <= dir.listed_to {
                dir.listed_to = dir.listed_to.max(to);
            }
        });
    }

    /// Marks a new directory as fully known, which needs no listing.
    pub fn created(&mut self, dir: Ino) {
        self.update(dir, |dir, _| dir.listed_to = u64::MAX);
    }

    pub fn changed(&mut self, dir: Ino, at: Position) {
        self.update(dir, |dir, _| dir.changed_at = dir.changed_at.max(at));
    }

    pub fn remove_dir(&mut self, dir: Ino) {
        if let Some(dir) = self.dirs.pop(&dir) {
            self.usage.bytes -= SMALL_DIR_BYTES;
            dir.names.iter().for_each(|(name, (ino, _))| self.usage.remove(name, *ino));
        }
    }

    fn update(&mut self, dir: Ino, change: impl FnOnce(&mut Dir, &mut Usage)) {
        if !self.dirs.contains(&dir) {
            self.usage.bytes += SMALL_DIR_BYTES;
        }
        change(self.dirs.get_or_insert_mut(dir, Dir::default), &mut self.usage);
        while self.usage.bytes > self.limit_bytes
            && let Some((&oldest, _)) = self.dirs.peek_lru()
        {
            self.remove_dir(oldest);
        }
    }
}

impl Dir {
    fn after(&self, hash: u64) -> impl Iterator<Item = (&Cursor, &(Ino, FileKind))> {
        let first = Cursor { hash: hash.saturating_add(1), name: Name::new(b"\x01").expect("one byte is a name") };
        self.names.range(first..)
    }

    fn set(&mut self, name: Cursor, target: Target, usage: &mut Usage) {
        if let Some((ino, _)) = self.names.remove(&name) {
            usage.remove(&name, ino);
        }
        if let Some((ino, kind)) = target {
            usage.add(&name, ino);
            self.names.insert(name, (ino, kind));
        }
    }
}

impl Usage {
    fn add(&mut self, name: &Cursor, ino: Ino) {
        self.bytes += NAME_BYTES + name.name.as_bytes().len();
        *self.links.entry(ino).or_default() += 1;
    }

    fn remove(&mut self, name: &Cursor, ino: Ino) {
        self.bytes -= NAME_BYTES + name.name.as_bytes().len();
        if let Entry::Occupied(mut links) = self.links.entry(ino) {
            *links.get_mut() -= 1;
            if *links.get() == 0 {
                links.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Time;
    use proto::message::{Attr, Listed};

    const DIR: Ino = Ino(100);

    fn attr(ino: Ino) -> Attr {
        Attr { ino, ..kfs_support::fixture::file(Time::default()) }
    }

    /// The name of each inode number, in listing order.
    fn name(number: u64) -> Cursor {
        let mut names = [b"a", b"b", b"c", b"d"].map(|name| Cursor::of(&Name::new(name).unwrap()));
        names.sort();
        names[number as usize].clone()
    }

    fn page(numbers: &[u64], end: bool) -> Listing {
        let listed = |&number: &u64| Listed { name: name(number).name, attr: attr(Ino(number)), target: None };
        Listing::new(attr(DIR), numbers.iter().map(listed).collect(), end)
    }

    fn at(offset: u64) -> Position {
        Position { offset, ..Position::default() }
    }

    fn listed(names: &mut LastNames) -> Option<Vec<u64>> {
        Some(names.entries(DIR, 0, 10)?.iter().map(|entry| entry.ino.0).collect())
    }

    #[test]
    fn a_page_replaces_only_its_own_range() {
        let mut names = LastNames::new(1 << 20);
        names.set_page(name(1).hash, &page(&[3], true), at(1));
        assert_eq!((listed(&mut names), names.target(DIR, &name(0))), (None, None));
        names.set_page(0, &page(&[0, 1], false), at(2));
        names.set_page(name(1).hash, &page(&[3], true), at(3));
        names.set_page(0, &page(&[1, 2], false), at(4));
        assert_eq!((listed(&mut names), names.target(DIR, &name(0))), (Some(vec![1, 2, 3]), Some(None)));
    }

    #[test]
    fn a_late_page_does_not_undo_a_rename() {
        let mut names = LastNames::new(1 << 20);
        names.set_page(0, &page(&[0, 1], true), at(1));
        names.set(DIR, name(2), Some((Ino(0), FileKind::File)));
        names.set(DIR, name(0), None);
        names.changed(DIR, at(3));
        names.set_page(0, &page(&[0, 1], true), at(2));
        assert_eq!((listed(&mut names), names.refers_to(Ino(0))), (Some(vec![1, 0]), true));
    }

    #[test]
    fn the_oldest_directory_is_evicted_whole() {
        let mut names = LastNames::new(2 * SMALL_DIR_BYTES);
        names.set_page(0, &page(&[0, 1], true), at(1));
        names.created(Ino(101));
        assert_eq!((listed(&mut names), names.refers_to(Ino(0)), names.usage.bytes), (None, false, SMALL_DIR_BYTES));
    }
}
