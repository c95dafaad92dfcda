//! Keeps space for checkpoints on the disk that holds the metadata, which need not be the disk of the pack files.
//!
//! A preallocated file, the *ballast*, protects some of that space from other programs. The server deletes the file
//! when no other space is left.

use super::verified::REPAIR;
use super::{Databases, Disk, Outlook, Space, reserve_bytes};
use crate::storage::data_error::DataError;
use proto::message::DiskSpace;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const BALLAST_FILE: &str = "kfs-ballast";
const MAX_BALLAST_BYTES: u64 = 64 << 20;
const MEASURE_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct MetadataDisk {
    databases: Arc<dyn Databases>,
    state_dir: PathBuf,
    ballast: PathBuf,
    /// The ballast file has yet to be allocated. That is tried only once, because some filesystems cannot preallocate.
    needs_ballast: bool,
    measured: Option<Instant>,
    is_full: bool,
    /// Changes that a full disk accepts have used a quarter of the reserve.
    is_exhausted: bool,
    outlook: Outlook,
}

/// The bytes that the next checkpoints will write.
#[derive(Clone, Copy, Default)]
pub(crate) struct Unsaved {
    pub row_bytes: u64,
    pub content_bytes: u64,
}

impl MetadataDisk {
    /// Deletes the ballast file if the disk is too full to start. Call this before any write to the data directory.
    pub fn open(data: &Path, disk: &Disk) -> MetadataDisk {
        let mut metadata = MetadataDisk {
            databases: disk.databases.clone(),
            state_dir: data.join("state"),
            ballast: data.join(BALLAST_FILE),
            needs_ballast: true,
            measured: None,
            is_full: false,
            is_exhausted: false,
            outlook: Outlook::default(),
        };
        if let Some(space) = metadata.space() {
            metadata.release_ballast_if_needed(space);
        }
        metadata
    }

    pub fn is_full(&self) -> bool {
        self.is_full
    }

    pub fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// The part of the disk that is free and not held back for deletions.
    pub fn free_ratio(&self) -> Option<f64> {
        self.space().map(|space| space.given(self.outlook).free_bytes as f64 / space.total_bytes as f64)
    }

    pub fn ensure_undamaged(&self) -> Result<(), DataError> {
        let Some((path, reason)) = self.databases.damage() else { return Ok(()) };
        let reason =
            format!("{reason}. Start the server again, because the page may be unused. If that fails, {REPAIR}");
        Err(DataError::Damaged { path, reason })
    }

    pub fn space(&self) -> Option<Space> {
        self.databases.space(&self.state_dir)
    }

    pub fn set_outlook(&mut self, outlook: Outlook) {
        self.outlook = outlook;
    }

    pub fn holds(&self, dir: &Path) -> bool {
        is_same_filesystem(&self.state_dir, dir)
    }

    pub fn is_measurement_due(&self, now: Instant) -> bool {
        self.measured.is_none_or(|measured| now >= measured + MEASURE_INTERVAL)
    }

    pub fn measure(&mut self, unsaved: Unsaved, now: Instant) {
        self.measured = Some(now);
        let Some(space) = self.space() else { return };
        let space = space.without(unsaved.row_bytes);
        let was_full = std::mem::replace(&mut self.is_full, space.given(self.outlook).level() == DiskSpace::Full);
        self.is_exhausted = space.given(self.outlook).free_bytes < reserve_bytes(space.total_bytes) / 4 * 3;
        if self.is_full && !was_full {
            let dir = self.state_dir.display();
            tracing::error!(
                "the disk of {dir} is full, so writes fail; enlarge it, or delete files and purge their history. \
                 `kfs-server user list` shows who uses the space"
            );
        }
        let space = space.without(unsaved.content_bytes);
        self.release_ballast_if_needed(space);
        if space.without(ballast_bytes(space)).level().is_enough()
            && std::mem::take(&mut self.needs_ballast)
            && let Err(error) = self.allocate_ballast(ballast_bytes(space))
        {
            let path = self.ballast.display();
            tracing::warn!("cannot allocate {path}: {error}; keep other programs from filling this disk");
        }
    }

    fn allocate_ballast(&self, bytes: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&self.ballast)?;
        // The length stays zero, so copies of the directory do not grow.
        Ok(fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)?)
    }

    fn release_ballast_if_needed(&mut self, space: Space) {
        if space.free_bytes < ballast_bytes(space) && std::fs::remove_file(&self.ballast).is_ok() {
            self.needs_ballast = true;
            let path = self.ballast.display();
            tracing::error!(
                "deleted {path} to make room for metadata; free space on this disk, or the server may stop"
            );
        }
    }
}

pub(crate) fn is_same_filesystem(one: &Path, other: &Path) -> bool {
    super::shared::device(one) == super::shared::device(other)
}

/// The ballast file's size. It is so small that deleting it does not resume ingest, which needs half of the reserve.
fn ballast_bytes(space: Space) -> u64 {
    (reserve_bytes(space.total_bytes) / 4).min(MAX_BALLAST_BYTES)
}
