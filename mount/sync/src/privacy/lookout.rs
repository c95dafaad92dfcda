//! Notes which entries are ignored while sync cannot scan, because it is offline or in a long round.
//!
//! The round that waits holds the state database, so these *sightings* have their own file until a scan stores them.

use crate::events::repeat_during;
use crate::local::{Disk, Syntax, Walk, side_file, stat};
use crate::model::{FileId, RelPath, STATE_DIR, checksum, is_reserved};
use crate::state::Pairing;
use kfs_base::mutex::lock;
use kfs_engines::error::{self};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const FILE: &str = "ignored";
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// A pause is this many times as long as the walk before it.
const PAUSE_FACTOR: u32 = 100;
const MAX_SIGHTINGS: usize = 500_000;

pub struct Lookout {
    root: PathBuf,
    pairing: Pairing,
    notes: Mutex<Notes>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Sighting {
    pub path: RelPath,
    pub is_dir: bool,
    /// The id of the entry's directory; `None` for the root.
    pub parent: Option<FileId>,
}

#[derive(Default)]
struct Notes {
    all: BTreeSet<Sighting>,
    untaken: Vec<Sighting>,
    /// Whether sightings were lost, because their file was damaged or they exceeded [`MAX_SIGHTINGS`].
    is_incomplete: bool,
    is_unsaved: bool,
    next_walk: Option<Instant>,
    /// When the first walk is due, unless a scan comes first. A start has several steps, which all count.
    first_walk: Option<Instant>,
}

impl Lookout {
    pub fn load(root: &Path, pairing: &Pairing) -> Lookout {
        let stored: Option<(BTreeSet<Sighting>, bool)> = match fs::read(root.join(STATE_DIR).join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Some(Default::default()),
            read => read.ok().and_then(|bytes| checksum::take(&mut &bytes[..], true)),
        };
        let (all, is_incomplete) = stored.unwrap_or((BTreeSet::new(), true));
        let first_walk = Some(Instant::now() + MIN_PAUSE);
        let notes =
            Notes { untaken: all.iter().cloned().collect(), all, is_incomplete, first_walk, ..Notes::default() };
        Lookout { root: root.to_owned(), pairing: pairing.clone(), notes: Mutex::new(notes) }
    }

    /// Walks the folder regularly until `work` ends. The caller holds the folder's lock.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let due = || {
            let notes = lock(&self.notes);
            let next_walk = notes.next_walk.into_iter().fold(Instant::now() + MIN_PAUSE, Instant::max);
            notes.first_walk.unwrap_or(next_walk)
        };
        repeat_during(work, due, || self.walk()).await
    }

    pub(super) fn walk_if_due(&self) {
        let is_due = lock(&self.notes).next_walk.is_none_or(|due| due <= Instant::now());
        if is_due {
            self.walk();
        }
    }

    pub(super) fn syntax(&self) -> Syntax {
        self.pairing.syntax
    }

    /// The new sightings, and whether some are lost.
    pub(super) fn take(&self) -> (Vec<Sighting>, bool) {
        let mut notes = lock(&self.notes);
        notes.first_walk = None;
        notes.is_unsaved |= notes.is_incomplete;
        (std::mem::take(&mut notes.untaken), std::mem::take(&mut notes.is_incomplete))
    }

    /// Deletes the sightings and their file, unless new ones have come. Call this once the state has the taken ones.
    pub(super) fn discard_taken(&self) {
        let mut notes = lock(&self.notes);
        if notes.untaken.is_empty() && !notes.is_incomplete && (notes.is_unsaved || !notes.all.is_empty()) {
            *notes = Notes { next_walk: notes.next_walk, ..Notes::default() };
            // A leftover can only cause a needless question.
            let _ = fs::remove_file(self.root.join(STATE_DIR).join(FILE));
        }
    }

    fn walk(&self) {
        let (disk, started, mut notes) = (Disk::new(&self.root), Instant::now(), lock(&self.notes));
        let mut walk = Walk::new(&disk, [(RelPath::default(), self.pairing.rules())]);
        while let Some((dir, mut rules, entries)) = walk.next() {
            let Ok(node) = stat(&disk.join(&dir)) else { continue };
            // The scan reports invalid rules.
            rules.enter(&disk, &dir);
            for listed in entries.into_iter().filter(|listed| !is_reserved(listed.path.name())) {
                let (path, is_dir) = (&listed.path, listed.is_dir);
                if rules.excludes(path, is_dir) || !is_dir && rules.excludes_original_of(path) {
                    notes.add(Sighting { path: listed.path, is_dir, parent: (!dir.is_root()).then_some(node.id) });
                } else if is_dir {
                    // An unselected directory may be a selected one that has moved.
                    walk.enter(&listed, rules.clone());
                }
            }
        }
        notes.first_walk = None;
        notes.next_walk = Some(Instant::now() + started.elapsed() * PAUSE_FACTOR);
        // After a failure, the next walk tries again.
        let save =
            || error::ok(side_file::save(&self.root, FILE, rmp_serde::to_vec(&(&notes.all, notes.is_incomplete))?)?);
        notes.is_unsaved = notes.is_unsaved && save().is_err();
    }
}

impl Notes {
    fn add(&mut self, sighting: Sighting) {
        if self.all.len() >= MAX_SIGHTINGS {
            self.is_incomplete = true;
        } else if self.all.insert(sighting.clone()) {
            self.untaken.push(sighting);
            self.is_unsaved = true;
        }
    }
}
