//! Remembers the directories that a handle has made, so that its end can report those in the place of a share.
//! Python's handles have no such end, so each of their calls checks.

use super::connection::Connection;
use super::{Error, ErrorKind, Kfs, Result};
use kfs_engines::shares::places::{self, Place};
use proto::mutex::lock;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Beyond this many, the root stands for all.
const MAX_PATHS: usize = 4096;

#[derive(Default)]
pub struct NewPaths(Mutex<BTreeSet<PathBuf>>);

impl NewPaths {
    pub fn add(&self, path: &Path) {
        let mut paths = lock(&self.0);
        if paths.len() == MAX_PATHS {
            *paths = BTreeSet::from([PathBuf::from("/")]);
        }
        paths.insert(path.to_owned());
    }

    /// Fails if one of the paths is in or above a private directory that has displaced a share. Forgets the paths.
    pub fn check(&self, connection: &Connection) -> Result<()> {
        let paths = std::mem::take(&mut *lock(&self.0));
        if paths.is_empty() {
            return Ok(());
        }
        // All changes are stored, so an outage now is no failure.
        let displaced = connection.run("/".as_ref(), async |home| places::displaced(home).await).unwrap_or_default();
        refuse(displaced.iter().find(|place| paths.iter().any(|path| place.overlaps(path))))
    }
}

impl Kfs {
    /// Runs a `change` that can put a directory at `path`. Then fails if that has displaced a share.
    pub(crate) fn checking_shares(&self, path: &Path, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let search = || self.connection.run(path.as_os_str(), async |home| places::vacated(home).await);
        // The search runs during the change, so that the call takes no longer.
        let mut vacated = std::thread::scope(|scope| {
            let searching = std::thread::Builder::new().spawn_scoped(scope, search)?;
            change().map(|()| searching.join().ok().and_then(Result::ok).unwrap_or_default())
        })?;
        vacated.retain(|place| place.overlaps(path));
        refuse(self.connection.run(path.as_os_str(), async |home| places::taken(home, vacated).await)?.first())
    }
}

fn refuse(displaced: Option<&Place>) -> Result<()> {
    displaced.map_or(Ok(()), |place| Err(Error::new(ErrorKind::NotShared, place)))
}
