//! Counts the misses and the wasted bytes of programs that read a model tree.

use super::order::{File, Tree};
use super::plan::{Link, Planner, Prefetch};
use crate::meta::CachedEntry;
use kfs_support::random::Random;
use proto::message::FileKind;
use proto::{Ino, Name};
use std::collections::BTreeMap;

const MIB: u64 = 1 << 20;
const PHOTO: u64 = 2 * MIB;
const SOURCE: u64 = 8 << 10;
const ROOT: Ino = Ino(0);
const NEAR: Link =
    Link { round_trip_ms: 0, max_bytes: 20 * MIB, requests: 0, loading_bytes: 0, cache_bytes: 256 * MIB };
const FAR: Link = Link { round_trip_ms: 50, ..NEAR };
const THIN: Link = Link { round_trip_ms: 50, max_bytes: 2 * MIB, ..NEAR };

/// A node of size 0 is a directory. Listing, creation and names each have another order.
#[derive(Default)]
struct Model {
    nodes: BTreeMap<Ino, (File, String)>,
    listings: BTreeMap<Ino, BTreeMap<u64, Ino>>,
    /// The mapped files, each with its prefetched bytes that have not been read.
    unread: BTreeMap<Ino, u64>,
}

impl Tree for Model {
    fn file(&self, ino: Ino) -> Option<File> {
        self.nodes.get(&ino).map(|(file, _)| *file)
    }

    fn entries(&self, dir: Ino, limit: usize) -> Option<Vec<CachedEntry>> {
        let entry = |(hash, ino): (&u64, &Ino)| {
            let (file, name) = &self.nodes[ino];
            let kind = if file.size == 0 { FileKind::Dir } else { FileKind::File };
            CachedEntry { name: Name::new(name.as_bytes()).unwrap(), hash: *hash, ino: *ino, kind, attr: None }
        };
        Some(self.listings.get(&dir)?.iter().take(limit).map(entry).collect())
    }

    fn take_expected(&self, _: File, _: usize) -> Option<Vec<Ino>> {
        None
    }

    fn is_mapped(&self, ino: Ino) -> bool {
        self.unread.contains_key(&ino)
    }
}

type Key = fn(&(File, String)) -> (u64, String);

impl Model {
    fn add(&mut self, dir: Ino, count: usize, extension: &str, size: u64) -> Vec<File> {
        let mut random = Random::new(self.nodes.len() as u64);
        let add = |number| {
            let file = File { ino: Ino(random.number()), dir, size };
            self.nodes.insert(file.ino, (file, format!("{number}{extension}")));
            self.listings.entry(dir).or_default().insert(random.number(), file.ino);
            file
        };
        (0..count).map(add).collect()
    }

    fn add_tree(&mut self, dir: Ino, depth: u32) {
        self.add(dir, 12, ".c", SOURCE);
        self.add(dir, if depth == 0 { 0 } else { 4 }, "", 0).iter().for_each(|dir| self.add_tree(dir.ino, depth - 1));
    }

    fn walk(&self, dir: Ino, key: Key) -> Vec<File> {
        let mut nodes = Vec::from_iter(self.listings[&dir].values().map(|ino| &self.nodes[ino]));
        nodes.sort_by_key(|node| key(node));
        nodes.iter().flat_map(|(file, _)| if file.size == 0 { self.walk(file.ino, key) } else { vec![*file] }).collect()
    }

    /// Reads up to `len` bytes of each file. Returns the files without prefetched content, and the wasted bytes.
    fn cost(&mut self, files: impl IntoIterator<Item = File>, len: u64, link: &Link) -> (usize, u64) {
        let (mut planner, mut misses, mut read) = (Planner::default(), 0, Vec::new());
        self.unread.clear();
        for file in files {
            let is_miss = !self.is_mapped(file.ino);
            misses += usize::from(*self.unread.entry(file.ino).or_default() == 0);
            if let Some(due) = planner.opened(file, true, is_miss) {
                self.fetch(planner.plan(self, file, due, link, 0));
            }
            if file.is_large() {
                self.fetch(planner.read(file.ino, len, link));
                planner.closed(file.size, len);
            }
            read.push(file.ino);
        }
        let wasted = |(ino, bytes): (&Ino, &u64)| bytes.saturating_sub(if read.contains(ino) { len } else { 0 });
        (misses, self.unread.iter().map(wasted).sum())
    }

    fn fetch(&mut self, prefetch: Prefetch) {
        for ino in prefetch.maps {
            self.unread.entry(ino).or_default();
        }
        self.unread.extend(prefetch.content.iter().map(|(file, end)| (file.ino, *end)));
    }
}

/// Every photo has a video beside it.
fn album() -> (Model, Vec<File>) {
    let mut model = Model::default();
    model.add(ROOT, 200, ".mov", PHOTO + 1);
    let photos = model.add(ROOT, 200, ".jpg", PHOTO);
    (model, photos)
}

const ORDERS: [Key; 6] = [
    |_| (0, String::new()),
    |(_, name)| (0, name.clone()),
    |(_, name)| (0, name.replace('.', "")),
    |(file, _)| (file.ino.0, String::new()),
    |(file, _)| ((file.size == 0).into(), String::new()),
    |(file, name)| ((file.size == 0).into(), name.clone()),
];

#[test]
fn photos_are_predicted_in_every_common_order() {
    let (mut model, photos) = album();
    let sorted = ORDERS.map(|key| Vec::from_iter(model.walk(ROOT, key).into_iter().filter(|file| file.size == PHOTO)));
    let swapped = (0..200).map(|number| photos[number ^ 1]).collect();
    for (index, files) in
        sorted.into_iter().chain([photos.iter().rev().copied().collect(), swapped, photos]).enumerate()
    {
        for len in [PHOTO, MIB / 2] {
            let (misses, wasted) = model.cost(files.clone(), len, &FAR);
            assert!(misses <= 6 && wasted <= PHOTO, "order {index}: {misses} misses, {wasted} bytes");
        }
    }
}

#[test]
fn trees_are_predicted_in_every_common_order() {
    let mut model = Model::default();
    model.add_tree(ROOT, 3);
    let misses = ORDERS.map(|key| model.cost(model.walk(ROOT, key), SOURCE, &NEAR).0);
    assert!(misses.iter().all(|misses| *misses <= 12), "{misses:?} of 1020");
}

#[test]
fn parallel_programs_are_followed() {
    let mut model = Model::default();
    let dirs = Vec::from_iter(model.add(ROOT, 4, "", 0).iter().map(|dir| model.add(dir.ino, 400, ".c", SOURCE)));
    let (misses, _) = model.cost((0..1600).map(|number| dirs[number % 4][number / 4]), SOURCE, &NEAR);
    assert!(misses <= 24, "{misses}");
}

#[test]
fn a_program_that_stops_wastes_no_more_than_it_earned_or_the_link_affords() {
    let (mut model, photos) = album();
    for (count, link, limit) in [(1, FAR, 0), (3, FAR, 3 * PHOTO), (50, FAR, FAR.max_bytes), (50, THIN, THIN.max_bytes)]
    {
        let (_, wasted) = model.cost(photos[2..][..count].to_vec(), PHOTO, &link);
        assert!(wasted <= limit, "{wasted} after {count} files");
    }
}

#[test]
fn skipped_photos_shrink_the_budget() {
    let (mut model, photos) = album();
    let (_, wasted) = model.cost(photos.iter().copied().step_by(2), PHOTO, &THIN);
    assert!(wasted <= 20 * PHOTO, "{wasted}");
    let (_, wasted) = model.cost((3..60).map(|number| photos[number * number % 199]), PHOTO, &THIN);
    assert!(wasted <= PHOTO, "{wasted}");
}

#[test]
fn small_files_among_skipped_photos_are_prefetched_alone() {
    let (mut model, _) = album();
    let sidecars = model.add(ROOT, 200, ".xmp", SOURCE);
    let (misses, wasted) = model.cost(sidecars, SOURCE, &NEAR);
    assert!(misses <= 6 && wasted <= PHOTO, "{misses} misses, {wasted} bytes");
}

#[test]
fn random_opens_waste_little() {
    let (mut model, mut random) = (Model::default(), Random::new(1));
    let files = model.add(ROOT, 5000, ".c", SOURCE);
    // Too few opens to want the whole folder, and a folder that exceeds the cache.
    for (opens, cache_bytes) in [(120, FAR.cache_bytes), (500, 32 * MIB)] {
        let (_, wasted) = model.cost((0..opens).map(|_| *random.pick(&files)), SOURCE, &Link { cache_bytes, ..FAR });
        assert!(wasted <= 50 * SOURCE, "{wasted} after {opens} opens");
    }
}

#[test]
fn shuffled_folders_that_fit_the_cache_are_fetched_whole() {
    for (folders, count, size) in [(1, 300, SOURCE), (1, 20_000, SOURCE), (1, 1000, 200 << 10), (20, 500, SOURCE)] {
        let mut model = Model::default();
        let dirs = model.add(ROOT, folders, "", 0);
        let mut files = Vec::from_iter(dirs.iter().flat_map(|dir| model.add(dir.ino, count, ".jpg", size)));
        let mut random = Random::new(u64::MAX);
        files.sort_by_cached_key(|_| random.number());
        let (misses, _) = model.cost(files, size, &FAR);
        // A miss takes two round trips.
        assert!(20 * misses <= folders * count, "{misses} misses in {folders} folders of {count} files");
    }
}

#[test]
fn each_miss_in_a_shuffled_folder_fetches_no_more_than_the_link_affords() {
    let (mut model, mut random) = (Model::default(), Random::new(1));
    let files = model.add(ROOT, 2000, ".jpg", 100 << 10);
    let (_, wasted) = model.cost((0..55).map(|_| *random.pick(&files)), 100 << 10, &THIN);
    assert!((1..=6 * THIN.max_bytes).contains(&wasted), "{wasted}");
}

#[test]
fn guesses_need_high_latency_and_continue_only_while_some_are_right() {
    let mut model = Model::default();
    let dirs = Vec::from_iter(model.add(ROOT, 200, "", 0).iter().map(|dir| model.add(dir.ino, 60, ".py", SOURCE)));
    let dirs = &dirs;
    let imports =
        |each: usize| (0..200).flat_map(move |dir| (0..each).map(move |at| dirs[dir * 77 % 200][at * 37 % 60]));
    let (near, far) = (model.cost(imports(12), SOURCE, &NEAR).0, model.cost(imports(12), SOURCE, &FAR).0);
    assert!(near > 1500 && far < 250, "{near}, {far}");
    let (_, wasted) = model.cost(imports(1), SOURCE, &FAR);
    assert!(wasted <= 6 * MIB, "{wasted}");
}

#[test]
fn hard_links_and_cycles_do_not_trap_the_cursor() {
    let mut model = Model::default();
    let dir = model.add(ROOT, 1, "", 0)[0];
    let files = model.add(dir.ino, 100, ".c", SOURCE);
    model.nodes.insert(ROOT, (File { ino: ROOT, dir: dir.ino, size: 0 }, "moved".into()));
    model.listings.get_mut(&dir.ino).unwrap().extend([(0, ROOT), (1, files[20].ino)]);
    let (misses, _) = model.cost(files, SOURCE, &NEAR);
    assert!(misses <= 6, "{misses}");
}
