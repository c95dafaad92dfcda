//! Notes which entries are ignored while sync cannot scan, because it is offline or in a long round.
//!
//! The round that waits holds the state database, so these *sightings* have their own file until a scan stores them.

use crate::local::rules::{Rules, Syntax};
use crate::local::{Disk, is_mountpoint, stat};
use crate::model::policy::is_reserved;
use crate::model::{FileId, RelPath, STAGING_DIR, STATE_DIR, checksum};
use crate::state::Pairing;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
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
}

impl Lookout {
    pub fn load(root: &Path, pairing: &Pairing) -> Lookout {
        let stored: Option<(BTreeSet<Sighting>, bool)> = match fs::read(root.join(STATE_DIR).join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Some(Default::default()),
            read => read.ok().and_then(|bytes| checksum::take(&mut &bytes[..], true)),
        };
        let (all, is_incomplete) = stored.unwrap_or((BTreeSet::new(), true));
        let notes = Notes { untaken: all.iter().cloned().collect(), all, is_incomplete, ..Notes::default() };
        Lookout { root: root.to_owned(), pairing: pairing.clone(), notes: Mutex::new(notes) }
    }

    /// Walks the folder regularly until `work` ends. The caller holds the folder's lock.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            let due = self.notes().next_walk.into_iter().fold(Instant::now() + MIN_PAUSE, Instant::max);
            match tokio::time::timeout_at(due, &mut work).await {
                Ok(result) => return result,
                Err(_) => self.walk(),
            }
        }
    }

    pub(super) fn syntax(&self) -> Syntax {
        self.pairing.syntax
    }

    /// The new sightings, and whether some are lost.
    pub(super) fn take(&self) -> (Vec<Sighting>, bool) {
        let mut notes = self.notes();
        notes.is_unsaved |= notes.is_incomplete;
        (std::mem::take(&mut notes.untaken), std::mem::take(&mut notes.is_incomplete))
    }

    /// Deletes the sightings and their file, unless new ones have come. Call this once the state has the taken ones.
    pub(super) fn discard_taken(&self) {
        let mut notes = self.notes();
        if notes.untaken.is_empty() && !notes.is_incomplete && (notes.is_unsaved || !notes.all.is_empty()) {
            *notes = Notes { next_walk: notes.next_walk, ..Notes::default() };
            // A leftover can only cause a needless question.
            let _ = fs::remove_file(self.root.join(STATE_DIR).join(FILE));
        }
    }

    fn walk(&self) {
        let (disk, started, mut notes) = (Disk::new(&self.root), Instant::now(), self.notes());
        let mut dirs = vec![(RelPath::default(), Rules::new(self.pairing.syntax))];
        while let Some((dir, mut rules)) = dirs.pop() {
            let Ok(node) = stat(&disk.join(&dir)) else { continue };
            // The scan reports invalid rules.
            let _ = rules.enter(&disk, &dir);
            let entries = fs::read_dir(disk.join(&dir)).into_iter().flatten().flatten();
            let entries = entries.filter_map(|entry| Some((entry.file_name(), entry.file_type().ok()?.is_dir())));
            for (name, is_dir) in BTreeSet::from_iter(entries.filter(|(name, _)| !is_reserved(name.as_bytes()))) {
                let path = dir.join(name.as_bytes());
                if rules.excludes(&path, is_dir) || !is_dir && rules.excludes_original_of(&path) {
                    notes.add(Sighting { path, is_dir, parent: (!dir.is_root()).then_some(node.id) });
                } else if is_dir && self.pairing.choices.only.includes(&path, true) && !is_mountpoint(&disk.join(&path))
                {
                    dirs.push((path, rules.clone()));
                }
            }
        }
        notes.next_walk = Some(Instant::now() + started.elapsed() * PAUSE_FACTOR);
        // After a failure, the next walk tries again.
        notes.is_unsaved = notes.is_unsaved && self.save(&notes).is_err();
    }

    fn save(&self, notes: &Notes) -> Result<()> {
        let state_dir = self.root.join(STATE_DIR);
        let new = state_dir.join(STAGING_DIR).join(FILE);
        fs::write(&new, checksum::append(rmp_serde::to_vec(&(&notes.all, notes.is_incomplete))?))?;
        File::open(&new)?.sync_all()?;
        Ok(fs::rename(new, state_dir.join(FILE))?)
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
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
