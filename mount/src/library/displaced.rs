//! Remembers the directories that a handle has made, so that its end can report those in the place of a share.

use super::connection::Connection;
use super::{Error, ErrorKind, Result};
use kfs_engines::shares::places;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Beyond this many, the root stands for all.
const MAX_PATHS: usize = 4096;

#[derive(Default)]
pub struct NewPaths(Mutex<BTreeSet<PathBuf>>);

impl NewPaths {
    pub fn add(&self, path: &Path) {
        let mut paths = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if paths.len() == MAX_PATHS {
            *paths = BTreeSet::from([PathBuf::from("/")]);
        }
        paths.insert(path.to_owned());
    }

    /// Fails if one of the paths is in or above a private directory that has displaced a share. Forgets the paths.
    pub fn check(&self, connection: &Connection) -> Result<()> {
        let paths = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        if paths.is_empty() {
            return Ok(());
        }
        // All changes are stored, so an outage now is no failure.
        let displaced = connection.run("/".as_ref(), async |home| places::displaced(home).await).unwrap_or_default();
        match displaced.iter().find(|place| paths.iter().any(|path| place.overlaps(path))) {
            Some(place) => Err(Error::new(ErrorKind::NotShared, place)),
            None => Ok(()),
        }
    }
}
