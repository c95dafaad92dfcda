//! The times of the last backups, kept in the data directory so that their metric survives a restart.

use kfs_base::metrics::Scrape;
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Directory,
    RestorePoint,
}

pub(crate) fn unix_now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

pub(crate) fn record(data: &Path, kind: Kind, unix_s: u64) {
    let path = kind.file(data);
    let text = format!("{}\n", unix_s.min(unix_now_s()));
    if let Err(error) = small_file::replace(&path, &path.with_extension("new"), text, Survives::Nothing) {
        tracing::warn!("cannot write {path:?}: {error}; the metrics will overstate the age of the last backup");
    }
}

/// Adds the ages of the last backups to a scrape of the metrics.
pub(crate) fn collect(data: &Path, scrape: &Scrape) {
    let age = |kind: Kind| {
        let time = fs::read_to_string(kind.file(data)).ok().and_then(|text| text.trim().parse::<u64>().ok());
        time.map_or(f64::INFINITY, |time| unix_now_s().saturating_sub(time) as f64)
    };
    let ages = [("directory", age(Kind::Directory)), ("restore_point", age(Kind::RestorePoint))];
    scrape.gauges("kfs_server_backup_age_seconds", "kind", "Age of the last backup; infinite if there is none.", ages);
}

impl Kind {
    fn file(self, data: &Path) -> PathBuf {
        data.join(match self {
            Kind::Directory => "last-backup",
            Kind::RestorePoint => "last-restore-point",
        })
    }
}
