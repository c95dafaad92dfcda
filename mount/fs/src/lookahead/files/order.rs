//! Detects the order in which a program opens the files of a tree, and continues it. No I/O.

use super::LARGE_FILE_BYTES;
use crate::meta::CachedEntry;
use foldhash::HashMap;
use kfs_base::bytes_lru::BytesLru;
use proto::Ino;
use proto::message::FileKind;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

/// The sort keys of the known orders. Equal keys keep the listing order.
const KEYS: [fn(&CachedEntry) -> Vec<u8>; 7] = [
    |_| Vec::new(),
    |entry| entry.name.as_bytes().to_vec(),
    locale_key,
    numeric_key,
    // Creation order.
    |entry| entry.ino.0.to_be_bytes().to_vec(),
    // Files before subdirectories: Python's `os.walk`, and rsync.
    |entry| vec![u8::from(entry.kind == FileKind::Dir)],
    |entry| [&[u8::from(entry.kind == FileKind::Dir)][..], entry.name.as_bytes()].concat(),
];
/// The opens that are remembered, and those that are scored.
const RECENT_OPENS: usize = 24;
const SCORED_OPENS: usize = 8;
/// A program that has read more types of large files is taken to read all.
const MAX_TYPES: usize = 3;
/// Larger directories are followed only in listing order, because sorting them takes too long.
const MAX_SORTED: usize = 16_384;
/// The most entries in all snapshots together.
const MAX_ENTRIES: usize = 131_072;
/// A snapshot outlasts changes, so a program that replaces each file it reads still shows its order.
const SNAPSHOT_MS: u64 = 10_000;
/// Bounds every path, because parents that were cached at different times can form a cycle.
const MAX_DEPTH: usize = 64;

/// The cached metadata.
pub trait Tree {
    fn file(&self, ino: Ino) -> Option<File>;
    /// `None` unless the whole listing is cached.
    fn entries(&self, dir: Ino, limit: usize) -> Option<Vec<CachedEntry>>;
    /// The files that lookups predict. `None` unless the directory is too large to list.
    fn take_expected(&self, after: File, count: usize) -> Option<Vec<Ino>>;
    fn is_mapped(&self, ino: Ino) -> bool;
}

#[derive(Clone, Copy)]
pub struct File {
    pub ino: Ino,
    pub dir: Ino,
    pub size: u64,
}

impl File {
    pub fn is_large(self) -> bool {
        self.size > LARGE_FILE_BYTES
    }

    /// The file and its ancestors, without the root, which is its own parent.
    fn ancestry(self, tree: &dyn Tree) -> impl Iterator<Item = File> {
        std::iter::successors(Some(self), |file| tree.file(file.dir).filter(|dir| dir.dir != dir.ino)).take(MAX_DEPTH)
    }
}

#[derive(Clone, Copy, Default)]
struct Order {
    /// An index into [`KEYS`].
    key: usize,
    is_reversed: bool,
}

/// A position in a depth-first walk of the cached tree.
pub struct Cursor {
    order: Order,
    /// Each directory from the root down, with the entry that was visited last.
    path: Vec<(Ino, Option<Ino>)>,
    /// The file types to visit, as with `*.jpg`; empty for all.
    types: Vec<Vec<u8>>,
}

pub struct OrderDetector {
    /// Newest first.
    recent: VecDeque<File>,
    /// Orders agree for long stretches, such as from 20 to 29. The last winner wins those ties.
    winner: Order,
    snapshots: BytesLru<Ino, Arc<Snapshot>>,
}

impl Default for OrderDetector {
    fn default() -> OrderDetector {
        OrderDetector { recent: VecDeque::new(), winner: Order::default(), snapshots: BytesLru::new(MAX_ENTRIES) }
    }
}

impl OrderDetector {
    /// Returns false if the file was also the last to be opened.
    pub fn record(&mut self, file: File) -> bool {
        let is_new = self.recent.front().is_none_or(|last| last.ino != file.ino);
        if is_new {
            self.recent.truncate(RECENT_OPENS - 1);
            self.recent.push_front(file);
        }
        is_new
    }

    /// A cursor at `file`, if the recent opens are close together in some order.
    pub fn detect(&mut self, tree: &dyn Tree, file: File, now_ms: u64) -> Option<Cursor> {
        let steps = Vec::from_iter((0..SCORED_OPENS).rev().map(|age| self.step(tree, age, now_ms)));
        let score = |order: Order| {
            let distance = |(dir, from, to): &Step| Some(dir.rank(order, *to)? as i64 - dir.rank(order, *from)? as i64);
            let points = steps.iter().map(|step| match step.as_ref().and_then(distance) {
                Some(1) => 100,
                // Programs skip files, and parallel workers swap them.
                Some(2..=4) => 75,
                Some(5..=8) => 50,
                Some(-4..=-1) => 25,
                Some(..=-5) => -50,
                _ => 0,
            });
            points.fold(0, |older: i32, points| older * 3 / 4 + points)
        };
        let all = [true, false].map(|is_reversed| (0..KEYS.len()).rev().map(move |key| Order { key, is_reversed }));
        let order = all.into_iter().flatten().chain([self.winner]).max_by_key(|order| score(*order))?;
        // Two large files in a row are enough, or three small ones.
        if score(order) < if file.is_large() { 100 } else { 130 } {
            return None;
        }
        self.winner = order;
        let mut path = Vec::from_iter(file.ancestry(tree).map(|file| (file.dir, Some(file.ino))));
        path.reverse();
        Some(Cursor { order, path, types: self.recent_types(tree, file, now_ms).unwrap_or_default() })
    }

    /// Compares an open with the previous one in its directory, so that parallel programs do not disturb each other.
    /// Files in different directories are compared where their paths diverge.
    fn step(&mut self, tree: &dyn Tree, age: usize, now_ms: u64) -> Option<Step> {
        let to = *self.recent.get(age)?;
        let from = *self.recent.iter().skip(age + 1).find(|from| from.dir == to.dir).or(self.recent.get(age + 1))?;
        let (from, to) =
            to.ancestry(tree).find_map(|to| Some((from.ancestry(tree).find(|of| of.dir == to.dir)?, to)))?;
        // New files renew a large snapshot less often, which keeps sorting below 1% of the time.
        let is_outdated = |dir: &Arc<Snapshot>| {
            !dir.indexes.contains_key(&to.ino) && now_ms >= dir.taken_ms + dir.entries.len() as u64
        };
        if age == 0 && self.snapshots.peek(&to.dir).is_some_and(is_outdated) {
            self.snapshots.remove(&to.dir);
        }
        Some((self.snapshot(tree, to.dir, now_ms)?, from.ino, to.ino))
    }

    /// The types of the files that were opened beside `file`, if all were large.
    fn recent_types(&mut self, tree: &dyn Tree, file: File, now_ms: u64) -> Option<Vec<Vec<u8>>> {
        let dir = self.snapshot(tree, file.dir, now_ms)?;
        let type_of =
            |file: &File| Some(file_type(&dir.entries[*dir.indexes.get(&file.ino).filter(|_| file.is_large())?]));
        let mut types: Vec<_> =
            self.recent.iter().filter(|of| of.dir == file.dir).map(type_of).collect::<Option<_>>()?;
        let files = types.len();
        types.sort_unstable();
        types.dedup();
        (files > 1 && types.len() <= MAX_TYPES).then_some(types)
    }

    /// Moves to the next file. Unless it `may_skip`, the cursor stops at a directory whose listing may yet arrive.
    pub fn advance(&mut self, tree: &dyn Tree, cursor: &mut Cursor, may_skip: bool, now_ms: u64) -> Option<Ino> {
        for _ in 0..4 * MAX_DEPTH {
            let (depth, (dir, last)) = (cursor.path.len(), cursor.path.last_mut()?);
            let snapshot = self.snapshot(tree, *dir, now_ms);
            if snapshot.is_none() && !may_skip {
                break;
            }
            let Some(entry) = snapshot.as_ref().and_then(|dir| dir.after(cursor.order, *last)) else {
                cursor.path.pop();
                continue;
            };
            *last = Some(entry.ino);
            match entry.kind {
                FileKind::Dir if depth < MAX_DEPTH => cursor.path.push((entry.ino, None)),
                FileKind::File if cursor.types.is_empty() || cursor.types.contains(&file_type(entry)) => return *last,
                _ => {}
            }
        }
        None
    }

    fn snapshot(&mut self, tree: &dyn Tree, dir: Ino, now_ms: u64) -> Option<Arc<Snapshot>> {
        if let Some(snapshot) = self.snapshots.get(&dir).filter(|snapshot| now_ms < snapshot.taken_ms + SNAPSHOT_MS) {
            return Some(snapshot.clone());
        }
        let (mut entries, mut indexes) = (tree.entries(dir, MAX_ENTRIES / 2)?, HashMap::default());
        // A second hard link would send the cursor back to the first.
        entries.retain(|entry| !indexes.contains_key(&entry.ino) && indexes.insert(entry.ino, indexes.len()).is_none());
        let weight = entries.len().max(256);
        let snapshot = Arc::new(Snapshot { entries, indexes, sorted: Default::default(), taken_ms: now_ms });
        self.snapshots.insert(dir, snapshot.clone(), weight);
        Some(snapshot)
    }
}

/// A directory, and two entries that were visited one after the other.
type Step = (Arc<Snapshot>, Ino, Ino);

/// A directory's entries, sorted on demand.
struct Snapshot {
    entries: Vec<CachedEntry>,
    indexes: HashMap<Ino, usize>,
    /// For each key, the index at each rank and the rank of each index.
    sorted: [OnceLock<(Vec<usize>, Vec<usize>)>; KEYS.len()],
    taken_ms: u64,
}

impl Snapshot {
    fn rank(&self, order: Order, ino: Ino) -> Option<usize> {
        let rank = self.sorted(order).1[*self.indexes.get(&ino)?];
        Some(if order.is_reversed { self.entries.len() - 1 - rank } else { rank })
    }

    fn after(&self, order: Order, last: Option<Ino>) -> Option<&CachedEntry> {
        let rank = last.map_or(Some(0), |last| Some(self.rank(order, last)? + 1))?;
        let mut indexes = self.sorted(order).0.iter();
        self.entries.get(*if order.is_reversed { indexes.nth_back(rank) } else { indexes.nth(rank) }?)
    }

    fn sorted(&self, order: Order) -> &(Vec<usize>, Vec<usize>) {
        let key = if self.entries.len() > MAX_SORTED { 0 } else { order.key };
        self.sorted[key].get_or_init(|| {
            let (mut indexes, mut ranks) = (Vec::from_iter(0..self.entries.len()), vec![0; self.entries.len()]);
            indexes.sort_by_cached_key(|index| KEYS[key](&self.entries[*index]));
            indexes.iter().enumerate().for_each(|(rank, index)| ranks[*index] = rank);
            (indexes, ranks)
        })
    }
}

/// The letters of the extension, so that `.001` and `.002` are one type.
fn file_type(file: &CachedEntry) -> Vec<u8> {
    let extension = file.name.as_bytes().split(|byte| *byte == b'.').skip(1).last().unwrap_or_default();
    extension.iter().copied().filter(u8::is_ascii_alphabetic).collect()
}

/// Approximates a shell's order in a locale such as en_US, where case and punctuation only break ties.
fn locale_key(file: &CachedEntry) -> Vec<u8> {
    let significant = file.name.as_bytes().iter().filter(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii());
    significant.map(u8::to_ascii_lowercase).collect()
}

/// The order of file managers: 9 comes before 10.
fn numeric_key(file: &CachedEntry) -> Vec<u8> {
    let mut key = Vec::new();
    for mut run in file.name.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            run = &run[run.iter().take_while(|digit| **digit == b'0').count()..];
            key.extend([b'0', run.len() as u8]);
        }
        key.extend(run.to_ascii_lowercase());
    }
    key
}
