//! Finds the order in which a program goes through the files of a directory. It does no I/O.

use foldhash::HashMap;
use proto::{Ino, Name};

/// A program that has read more file types than this is taken to read all.
const MAX_TYPES: usize = 3;

#[derive(Clone)]
pub struct ListedFile {
    pub ino: Ino,
    pub name: Name,
    pub size: u64,
}

/// The files of a directory that have the types being read, as with `*.jpg`, in each common order.
#[derive(Default)]
pub struct Orders {
    orders: Vec<Order>,
}

struct Order {
    /// Each file's inode and size.
    files: Vec<(Ino, u64)>,
    ranks: HashMap<Ino, usize>,
}

pub struct Prediction {
    /// From 1 after two files in order, rising by one with each further file.
    pub confidence: usize,
    /// The next files and their sizes.
    pub files: Vec<(Ino, u64)>,
}

impl Orders {
    /// Sorts the files with the same types as `recent` into each order. `files` must be in listing order.
    pub fn new(mut files: Vec<ListedFile>, recent: &[Ino]) -> Orders {
        let mut types = Vec::from_iter(files.iter().filter(|file| recent.contains(&file.ino)).map(file_type));
        types.sort_unstable();
        types.dedup();
        files.retain(|file| types.len() > MAX_TYPES || types.contains(&file_type(file)));
        let listing = Order::of(&files);
        let keys: [fn(&ListedFile) -> Vec<u8>; 4] = [byte_key, locale_key, numeric_key, creation_key];
        let sorted = keys.map(|key| {
            files.sort_by_cached_key(key);
            Order::of(&files)
        });
        Orders { orders: sorted.into_iter().chain([listing]).collect() }
    }

    pub fn contains(&self, ino: Ino) -> bool {
        self.orders.first().is_some_and(|order| order.ranks.contains_key(&ino))
    }

    /// Up to `count` files that follow `recent`, whose newest is last.
    pub fn predict(&mut self, recent: &[Ino], count: usize) -> Option<Prediction> {
        let predictions = self
            .orders
            .iter()
            .enumerate()
            .rev()
            .filter_map(|(index, order)| Some((index, order.predict(recent, count)?)));
        let (index, best) = predictions.max_by_key(|(_, prediction)| prediction.confidence)?;
        // Orders agree for long stretches, such as from 20 to 29. The last winner wins those ties.
        self.orders[..=index].rotate_right(1);
        Some(best)
    }
}

impl Order {
    fn of(files: &[ListedFile]) -> Order {
        Order {
            files: files.iter().map(|file| (file.ino, file.size)).collect(),
            ranks: files.iter().enumerate().map(|(rank, file)| (file.ino, rank)).collect(),
        }
    }

    /// Predicts the next files if the recent ones are mostly adjacent in this order. Adjacency ignores the sequence of
    /// the reads, which parallel workers shuffle.
    fn predict(&self, recent: &[Ino], count: usize) -> Option<Prediction> {
        let current = *self.ranks.get(recent.last()?)?;
        let ranks = Vec::from_iter(recent.iter().filter_map(|ino| self.ranks.get(ino).copied()));
        let adjacent = ranks.iter().filter(|rank| ranks.contains(&(**rank + 1))).count();
        let confidence = adjacent.saturating_sub(ranks.len() - 1 - adjacent);
        if confidence == 0 || ranks.iter().all(|rank| rank.abs_diff(current) != 1) {
            return None;
        }
        let is_unread = |(ino, _): &(Ino, u64)| !recent.contains(ino);
        let files = match ranks[0] < current {
            true => self.files[current..].iter().copied().filter(is_unread).take(count).collect(),
            false => self.files[..current].iter().copied().rev().filter(is_unread).take(count).collect(),
        };
        Some(Prediction { confidence, files })
    }
}

/// The letters of the extension, so that `.001` and `.002` are one type.
fn file_type(file: &ListedFile) -> Vec<u8> {
    let extension = file.name.as_bytes().split(|byte| *byte == b'.').skip(1).last().unwrap_or_default();
    extension.iter().copied().filter(u8::is_ascii_alphabetic).collect()
}

fn byte_key(file: &ListedFile) -> Vec<u8> {
    file.name.as_bytes().to_vec()
}

/// Approximates a shell's order in a locale such as en_US, where case and punctuation only break ties.
fn locale_key(file: &ListedFile) -> Vec<u8> {
    let significant = file.name.as_bytes().iter().filter(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii());
    significant.map(u8::to_ascii_lowercase).collect()
}

/// The order of file managers: 9 comes before 10.
fn numeric_key(file: &ListedFile) -> Vec<u8> {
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

fn creation_key(file: &ListedFile) -> Vec<u8> {
    file.ino.0.to_be_bytes().to_vec()
}
