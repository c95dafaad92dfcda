//! The storage interface for databases and pack files.
//!
//! In production, databases are files, packs are files or objects, and blocking I/O runs on separate threads. Tests
//! substitute failing disks. The simulator substitutes disks that lose and tear writes, and runs all I/O on the
//! caller's thread to stay deterministic.

#[cfg(test)]
pub mod full;
pub(crate) mod metadata;
mod saved_hashes;
pub(crate) mod shared;
pub(crate) mod verified;

use object_store::ObjectStore;
use proto::message::DiskSpace;
use redb::{Database, DatabaseError};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Opens databases by the path that their file has, or would have.
pub trait Databases: Send + Sync {
    /// Whether a database exists at `path`.
    fn exists(&self, path: &Path) -> bool;

    /// Opens or creates a database, with a page cache of at most `cache_bytes`.
    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError>;

    /// Durably renames a database, which must be closed.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)?;
        match to.parent() {
            Some(dir) => std::fs::File::open(dir)?.sync_all(),
            None => Ok(()),
        }
    }

    /// How full this directory's disk is. A disk that cannot be measured counts as having enough space.
    fn room(&self, dir: &Path) -> DiskSpace {
        Files.space(dir).map_or(DiskSpace::Enough, Space::level)
    }

    /// The bytes that users can add before this directory's disk counts as full, if that is known.
    fn usable_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }

    /// The size and free space of this directory's disk, if they are known.
    fn space(&self, _dir: &Path) -> Option<Space> {
        None
    }

    /// The file and the reason, if an open database has been found damaged.
    fn damage(&self) -> Option<(PathBuf, String)> {
        None
    }

    /// Deletes a database if it exists. It must be closed.
    fn remove(&self, path: &Path) -> io::Result<()> {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// A measurement of a disk.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    pub free_bytes: u64,
    pub total_bytes: u64,
}

impl Space {
    pub(crate) fn level(self) -> DiskSpace {
        space_level(self.free_bytes, self.total_bytes)
    }

    pub(crate) fn without(self, bytes: u64) -> Space {
        Space { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    /// The space that decides whether the disk is full. Only some reusable space counts, because other
    /// databases and pack files cannot have it before a compaction.
    pub(crate) fn given(self, outlook: Outlook) -> Space {
        let free_bytes = self.free_bytes.saturating_add(outlook.reusable_bytes.min(self.max_reusable_bytes()));
        Space { free_bytes, ..self }.without(outlook.deletion_bytes)
    }

    /// Space that is held back for deletions can make a disk full, but not low: that would thin history while writes
    /// still fit.
    pub(crate) fn level_given(self, outlook: Outlook) -> DiskSpace {
        match self.given(outlook).level() {
            DiskSpace::Full => DiskSpace::Full,
            _ => self.given(Outlook { deletion_bytes: 0, ..outlook }).level(),
        }
    }

    /// Whether the databases have more reusable space than counts as free.
    pub(crate) fn gains_from_compaction(self, outlook: Outlook) -> bool {
        outlook.reusable_bytes > self.max_reusable_bytes()
    }

    fn max_reusable_bytes(self) -> u64 {
        reserve_bytes(self.total_bytes) / 4
    }

    pub(crate) fn reserve_bytes(self) -> u64 {
        reserve_bytes(self.total_bytes)
    }

    pub(crate) fn usable_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(reserve_bytes(self.total_bytes))
    }

    /// The bytes that can be added before the disk counts as low on space.
    pub(crate) fn spare_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(2 * reserve_bytes(self.total_bytes))
    }

    /// Whether there is space to ingest uploads. They may use half of the reserve; checkpoints and garbage collection
    /// need the rest.
    pub(crate) fn fits_uploads(self) -> bool {
        self.free_bytes >= reserve_bytes(self.total_bytes) / 2
    }
}

/// The reusable space in the metadata databases, and the disk space that they may still need.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outlook {
    /// Space inside the databases that deleted rows have left.
    pub reusable_bytes: u64,
    /// The history that deleting every file would add.
    pub deletion_bytes: u64,
}

/// Disk space reserved for the server's buffered data, and for writes that mounts have acknowledged but not yet sent.
const MIN_RESERVE_BYTES: u64 = 256 << 20;

/// A disk is `Full` when less than its reserve is free, and `Short` below twice the reserve. The reserve is the larger
/// of 1/40 of the disk and [`MIN_RESERVE_BYTES`], with the latter capped at 1/8 of the disk.
fn space_level(free: u64, total: u64) -> DiskSpace {
    let own = reserve_bytes(total);
    match free {
        _ if free < own => DiskSpace::Full,
        _ if free < 2 * own => DiskSpace::Short,
        _ => DiskSpace::Enough,
    }
}

fn reserve_bytes(total: u64) -> u64 {
    (total / 40).max(MIN_RESERVE_BYTES.min(total / 8))
}

/// Whether a disk has too few inodes left for the pack files that the server has buffered. Some report no inodes at all.
pub(crate) fn lacks_inodes(disk: &rustix::fs::StatVfs) -> bool {
    const RESERVE_INODES: u64 = 16;
    disk.f_files > 0 && disk.f_favail < RESERVE_INODES
}

/// The space that a file takes, or 0 if it is missing. Databases are sparse, so their length says little.
pub(crate) fn allocated_bytes(file: &Path) -> u64 {
    file.metadata().map_or(0, |file| std::os::unix::fs::MetadataExt::blocks(&file) * 512)
}

/// Databases that are files.
pub struct Files;

impl Databases for Files {
    fn exists(&self, path: &Path) -> bool {
        // If the check fails, assume that the file exists, so that opening it reports the error.
        path.try_exists().unwrap_or(true)
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        verified::open(path, cache_bytes, None)
    }

    fn usable_bytes(&self, dir: &Path) -> Option<u64> {
        self.space(dir).map(Space::usable_bytes)
    }

    fn space(&self, dir: &Path) -> Option<Space> {
        // Some filesystems report no size at all.
        let disk = rustix::fs::statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let free_bytes = if lacks_inodes(&disk) { 0 } else { bytes(disk.f_bavail) };
        Some(Space { free_bytes, total_bytes: bytes(disk.f_blocks) })
    }
}

/// Like [`Files`], for `kfs-server run`. After a clean stop, databases are verified in the background.
#[derive(Default)]
pub(crate) struct ServerFiles {
    /// Accept damaged databases, for `--salvage`.
    is_unverified: bool,
    background: Arc<verified::Background>,
}

impl ServerFiles {
    pub fn new(is_unverified: bool) -> ServerFiles {
        ServerFiles { is_unverified, ..ServerFiles::default() }
    }
}

impl Databases for ServerFiles {
    fn exists(&self, path: &Path) -> bool {
        Files.exists(path)
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        match self.is_unverified {
            true => Database::builder().set_cache_size(cache_bytes).create(path),
            false => verified::open(path, cache_bytes, Some(&self.background)),
        }
    }

    fn damage(&self) -> Option<(PathBuf, String)> {
        self.background.damage.get().cloned()
    }

    fn usable_bytes(&self, dir: &Path) -> Option<u64> {
        Files.usable_bytes(dir)
    }

    fn space(&self, dir: &Path) -> Option<Space> {
        Files.space(dir)
    }
}

/// The storage backends of one server.
#[derive(Clone)]
pub struct Disk {
    pub databases: Arc<dyn Databases>,
    /// Where packs are kept; `None` for the data directory.
    pub objects: Option<Arc<dyn ObjectStore>>,
    /// Runs all I/O on the caller's thread. The object store's futures must be ready at once.
    #[cfg(any(test, feature = "simulation"))]
    pub inline: bool,
}

impl Disk {
    /// Opens or creates a database. A new one gets a temporary name first, because a partly created file could never be
    /// opened again.
    pub(crate) fn database(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        if !self.databases.exists(path) {
            let new = path.with_extension("new");
            self.databases.remove(&new)?;
            drop(self.databases.open(&new, cache_bytes)?);
            self.databases.rename(&new, path)?;
        }
        self.databases.open(path, cache_bytes)
    }

    /// Whether I/O runs on the caller's thread.
    pub(crate) fn is_inline(&self) -> bool {
        #[cfg(any(test, feature = "simulation"))]
        return self.inline;
        #[cfg(not(any(test, feature = "simulation")))]
        return false;
    }
}

impl Default for Disk {
    /// Files in the data directory.
    fn default() -> Disk {
        Disk {
            databases: Arc::new(Files),
            objects: None,
            #[cfg(any(test, feature = "simulation"))]
            inline: proto::simulation::is_on(),
        }
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("objects", &self.objects).finish_non_exhaustive()
    }
}

/// Waits for the object store's futures.
#[derive(Clone)]
pub(crate) enum Wait {
    /// Blocks the calling thread, which must not be one of the runtime's.
    On(tokio::runtime::Handle),
    /// Polls on the calling thread. The future must need no task or timer.
    #[cfg(any(test, feature = "simulation"))]
    Never,
}

impl Wait {
    /// Blocks on `runtime`, unless the disk runs its I/O on the caller's thread.
    pub fn new(disk: &Disk, runtime: tokio::runtime::Handle) -> Wait {
        #[cfg(any(test, feature = "simulation"))]
        if disk.inline {
            return Wait::Never;
        }
        let _ = disk;
        Wait::On(runtime)
    }

    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        match self {
            Wait::On(runtime) => runtime.block_on(future),
            #[cfg(any(test, feature = "simulation"))]
            Wait::Never => {
                let mut context = std::task::Context::from_waker(std::task::Waker::noop());
                let mut future = std::pin::pin!(tokio::task::unconstrained(future));
                loop {
                    match future.as_mut().poll(&mut context) {
                        std::task::Poll::Ready(value) => return value,
                        // Real files use the blocking pool.
                        std::task::Poll::Pending => std::thread::sleep(std::time::Duration::from_micros(100)),
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_reserves_space_for_pending_writes() {
        const GB: u64 = 1 << 30;
        let levels = |total: u64, free: [u64; 3]| free.map(|free| space_level(free, total));
        let all = [DiskSpace::Full, DiskSpace::Short, DiskSpace::Enough];
        assert_eq!(levels(1000 * GB, [24 * GB, 49 * GB, 51 * GB]), all);
        assert_eq!(levels(4 * GB, [GB / 5, GB / 3, GB]), all);
        assert_eq!(levels(GB / 8, [GB / 65, GB / 33, GB / 31]), all);
    }

    #[test]
    fn reusable_space_counts_as_free_until_a_compaction_pays() {
        const MB: u64 = 1 << 20;
        // The reserve is 100 MiB.
        let judge = |free: u64, reusable: u64, deletions: u64| {
            let space = Space { free_bytes: free * MB, total_bytes: 800 * MB };
            let outlook = Outlook { reusable_bytes: reusable * MB, deletion_bytes: deletions * MB };
            (space.level_given(outlook), space.gains_from_compaction(outlook))
        };
        assert_eq!(judge(90, 20, 0), (DiskSpace::Short, false));
        assert_eq!(judge(70, 300, 0), (DiskSpace::Full, true));
        assert_eq!(judge(250, 0, 160), (DiskSpace::Full, false));
        assert_eq!(judge(250, 0, 100), (DiskSpace::Enough, false));
        assert_eq!(judge(250, 300, 0), (DiskSpace::Enough, true));
    }

    #[test]
    fn a_partly_created_database_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let (path, half) = (dir.path().join("rows.redb"), dir.path().join("rows.new"));
        std::fs::write(&half, [0; 4096]).unwrap();
        let disk = Disk::default();
        for _ in 0..2 {
            drop(disk.database(&path, 1 << 20).unwrap());
            assert!(path.exists() && !half.exists());
        }
    }
}
