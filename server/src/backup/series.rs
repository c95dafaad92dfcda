//! A directory of backups that are named by their time, of which the newest are kept.
//!
//! A backup has such a name only while it is complete. Other files and other clusters' backups are left alone.

use super::base::Base;
use super::manifest::{self, Manifest};
use super::{TIME_IN_NAMES, remove_working_files};
use crate::storage::data::Identity;
use anyhow::{Context, Result, ensure};
use jiff::civil::DateTime;
use jiff::{SignedDuration, Timestamp};
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The directory of the backup that is being written.
pub(crate) const INCOMPLETE: &str = "kfs-incomplete";

pub(crate) struct Series {
    dir: PathBuf,
    cluster: Identity,
    keep: NonZeroUsize,
    /// The locked directory.
    handle: File,
    /// The previous run has left an intact backup without naming it, and so without pruning.
    has_recovered: bool,
}

impl Series {
    pub fn open(dir: &Path, cluster: Identity, keep: NonZeroUsize) -> Result<Series> {
        ensure!(
            !dir.join("recovery.pub").exists(),
            "{dir:?} is a backup or a data directory; --keep needs a directory that holds backups"
        );
        DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(|| format!("cannot create {dir:?}"))?;
        let handle = File::open(dir).with_context(|| format!("cannot open {dir:?}"))?;
        // NFS cannot lock a directory. The backup's own lock still keeps two writers apart.
        let is_busy = matches!(handle.try_lock(), Err(fs::TryLockError::WouldBlock));
        ensure!(!is_busy, "another backup is writing to {dir:?}");
        let mut series = Series { dir: dir.to_owned(), cluster, keep, handle, has_recovered: false };
        series.report_foreign_owners()?;
        series.delete_expired()?;
        if series.incomplete().join(manifest::FILE).exists() {
            remove_working_files(&series.incomplete())?;
            let manifest = Manifest::parse(&series.incomplete())?;
            series.publish(&manifest)?;
            series.has_recovered = manifest.damage.is_none();
        }
        Ok(series)
    }

    /// Where the next backup is written or resumed.
    pub fn incomplete(&self) -> PathBuf {
        self.dir.join(INCOMPLETE)
    }

    pub fn newest_first(&self) -> Result<Vec<PathBuf>> {
        let mut backups = Vec::new();
        for entry in fs::read_dir(&self.dir).with_context(|| format!("cannot list {:?}", self.dir))? {
            let entry = entry?;
            if is_dated(&entry.path()) && Base::open(&entry.path(), &self.cluster).is_ok() {
                backups.push(entry.path());
            }
        }
        backups.sort_by(|a, b| b.cmp(a));
        Ok(backups)
    }

    /// The number of intact backups that earlier runs meant to keep.
    pub fn count_retained(&self) -> Result<usize> {
        let is_intact = |path: &PathBuf| Manifest::parse(path).is_ok_and(|manifest| manifest.damage.is_none());
        let intact = self.newest_first()?.into_iter().filter(is_intact).count();
        Ok(intact.saturating_sub(usize::from(self.has_recovered)))
    }

    /// Gives the finished backup its name.
    pub fn publish(&self, manifest: &Manifest) -> Result<PathBuf> {
        let mut time: Timestamp = manifest.time.parse()?;
        loop {
            let path = self.dir.join(time.strftime(TIME_IN_NAMES).to_string());
            if !path.exists() {
                return self.rename(&self.incomplete(), &path).map(|()| path);
            }
            time += SignedDuration::from_secs(1);
        }
    }

    /// Keeps the last N backups and the last N intact ones. Returns the deleted paths.
    pub fn prune(&self, latest: Option<&Path>) -> Result<Vec<PathBuf>> {
        let (mut backups, mut intact, mut expired) = (self.newest_first()?, 0, Vec::new());
        // Put the latest backup first whatever its name, because the clock may have been set back.
        backups.sort_by_key(|path| Some(path.as_path()) != latest);
        for (newer, path) in backups.into_iter().enumerate() {
            if intact < self.keep.get() && Manifest::parse(&path)?.damage.is_none() {
                intact += 1;
            } else if newer >= self.keep.get() {
                self.rename(&path, &self.expired())?;
                self.delete_expired()?;
                expired.push(path);
            }
        }
        Ok(expired)
    }

    /// Names the backups that another user made here, usually root. They can be neither reused nor deleted.
    fn report_foreign_owners(&self) -> Result<()> {
        for path in fs::read_dir(&self.dir)?.flatten().map(|entry| entry.path()) {
            if fs::read_dir(&path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
                let problem = format!("{path:?} belongs to another user; delete it, or `chown -R` it to this one");
                ensure!(path != self.incomplete(), problem);
                if is_dated(&path) {
                    tracing::warn!("{problem}");
                }
            }
        }
        Ok(())
    }

    fn expired(&self) -> PathBuf {
        self.dir.join("kfs-expired")
    }

    fn delete_expired(&self) -> Result<()> {
        let path = self.expired();
        if path.exists() {
            fs::remove_dir_all(&path).with_context(|| format!("cannot delete {path:?}"))
        } else {
            Ok(())
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let renamed = fs::rename(from, to).and_then(|()| self.handle.sync_all());
        renamed.with_context(|| format!("cannot rename {from:?} to {to:?}"))
    }
}

fn is_dated(path: &Path) -> bool {
    DateTime::strptime(TIME_IN_NAMES, path.file_name().unwrap_or_default().as_encoded_bytes()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::base::Verified;
    use crate::backup::progress::Progress;
    use crate::storage::data;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn pruning_spares_the_latest_backup_intact_ones_and_everything_foreign() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let [ours, _] = ["ours", "theirs"].map(|name| data::init(&path(name), &path(&format!("{name}.key"))).unwrap());
        let open = || Series::open(&path("series"), ours.clone(), NonZeroUsize::new(2).unwrap());
        // Each run ends before it has named its backup.
        for (cluster, second) in [("theirs", 0), ("ours", 5), ("ours", 5), ("ours", 8), ("ours", 1)] {
            let (dir, time) = (open().unwrap().incomplete(), UNIX_EPOCH + Duration::from_secs(second));
            data::join(&dir, &path(cluster), None).unwrap();
            Manifest::create(
                &dir,
                time,
                (second == 8).then(|| "damage".to_owned()),
                &Verified::new(),
                0,
                &Progress::new(),
            )
            .unwrap();
        }
        let (series, dated) = (open().unwrap(), |second: u32| path(&format!("series/19700101T00000{second}Z")));
        assert!(open().is_err_and(|error| error.to_string().contains("another backup")));
        assert_eq!(series.count_retained().unwrap(), 2, "an interrupted run is no lower --keep");
        fs::create_dir(dated(2)).unwrap();
        assert_eq!(series.prune(Some(&dated(1))).unwrap(), [dated(5)]);
        assert_eq!(Vec::from_iter((0..9).filter(|second| dated(*second).exists())), [0, 1, 2, 6, 8]);
        assert_eq!(fs::read_dir(path("series")).unwrap().count(), 5);
    }
}
