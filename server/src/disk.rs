//! What a server's rows and content stand on: databases, objects, and who waits
//! for them.
//!
//! In production databases are files, packs are files beside them unless another
//! object store is configured, and whatever waits for a disk does so on a thread of
//! its own. A test puts failing ones in their place. The simulator puts disks there
//! that lose and tear writes, and lets every wait happen on the caller's thread, so
//! that a run has one order.

#[cfg(test)]
pub mod full;
pub(crate) mod metadata;
pub(crate) mod verified;

use object_store::ObjectStore;
use proto::message::DiskRoom;
use redb::{Database, DatabaseError};
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Opens databases by the path that their file has, or would have.
pub trait Databases: Send + Sync {
    /// Whether there is one already.
    fn exists(&self, path: &Path) -> bool;

    /// Opens or makes it, with at most `cache_bytes` of it in memory.
    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError>;

    /// Gives one that nobody has open another path, for ever when it returns.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)?;
        match to.parent() {
            Some(dir) => std::fs::File::open(dir)?.sync_all(),
            None => Ok(()),
        }
    }

    /// What room is left on the disk that this directory is on. One that cannot say so has enough.
    fn room(&self, dir: &Path) -> DiskRoom {
        let Ok(disk) = rustix::fs::statvfs(dir) else { return DiskRoom::Enough };
        space_level(disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize))
    }

    /// The bytes that users can add before this directory's disk counts as full, if that is known.
    fn usable_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }

    /// The size and free space of this directory's disk, if they are known.
    fn space(&self, _dir: &Path) -> Option<Space> {
        None
    }

    /// Forgets it, if there is one. Nobody has it open.
    fn remove(&self, path: &Path) -> io::Result<()> {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// A measurement of a disk.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Space {
    pub free_bytes: u64,
    pub total_bytes: u64,
}

impl Space {
    pub(crate) fn level(self) -> DiskRoom {
        space_level(self.free_bytes, self.total_bytes)
    }

    pub(crate) fn without(self, bytes: u64) -> Space {
        Space { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    /// How much can be added before the disk is short.
    pub(crate) fn spare_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(2 * reserve_bytes(self.total_bytes))
    }

    /// Uploads that were under way may use half of the reserve. Checkpoints and garbage collection need the rest.
    pub(crate) fn fits_uploads(self) -> bool {
        self.free_bytes >= reserve_bytes(self.total_bytes) / 2
    }
}

/// What is kept free of a disk for the server itself, beside a fortieth of it: what it has in memory comes to be written, and what
/// mounts have answered for comes to be sent.
const MIN_RESERVE_BYTES: u64 = 256 << 20;

/// Full is a disk of which less is free than a fortieth, and than [`MIN_RESERVE_BYTES`] or, of a small one, an eighth. It is short below twice
/// as much.
fn space_level(free: u64, total: u64) -> DiskRoom {
    let own = reserve_bytes(total);
    match free {
        _ if free < own => DiskRoom::Full,
        _ if free < 2 * own => DiskRoom::Short,
        _ => DiskRoom::Enough,
    }
}

fn reserve_bytes(total: u64) -> u64 {
    (total / 40).max(MIN_RESERVE_BYTES.min(total / 8))
}

/// Databases that are files.
pub struct Files;

impl Databases for Files {
    fn exists(&self, path: &Path) -> bool {
        // If that is unknown, opening it reports why.
        path.try_exists().unwrap_or(true)
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        verified::open(path, cache_bytes)
    }

    fn usable_bytes(&self, dir: &Path) -> Option<u64> {
        self.space(dir).map(|space| space.free_bytes.saturating_sub(reserve_bytes(space.total_bytes)))
    }

    fn space(&self, dir: &Path) -> Option<Space> {
        // Some filesystems report no size at all.
        let disk = rustix::fs::statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Some(Space { free_bytes: bytes(disk.f_bavail), total_bytes: bytes(disk.f_blocks) })
    }
}

/// Like [`Files`], but accepts damaged databases, for `run --salvage`.
pub(crate) struct UnverifiedFiles;

impl Databases for UnverifiedFiles {
    fn exists(&self, path: &Path) -> bool {
        Files.exists(path)
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        Database::builder().set_cache_size(cache_bytes).create(path)
    }

    fn usable_bytes(&self, dir: &Path) -> Option<u64> {
        Files.usable_bytes(dir)
    }

    fn space(&self, dir: &Path) -> Option<Space> {
        Files.space(dir)
    }
}

/// See the module's text.
#[derive(Clone)]
pub struct Disk {
    pub databases: Arc<dyn Databases>,
    /// Where packs are kept; `None` for the data directory.
    pub objects: Option<Arc<dyn ObjectStore>>,
    /// Nothing here gets a thread: whoever asks waits, and objects answer at once.
    #[cfg(any(test, feature = "simulation"))]
    pub inline: bool,
}

impl Disk {
    /// Opens a database, or makes one: under another name until it is whole, since a file whose
    /// making was cut short could never be opened again.
    pub(crate) fn database(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        if !self.databases.exists(path) {
            let new = path.with_extension("new");
            self.databases.remove(&new)?;
            drop(self.databases.open(&new, cache_bytes)?);
            self.databases.rename(&new, path)?;
        }
        self.databases.open(path, cache_bytes)
    }

    /// Whether waiting is the caller's own.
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
            inline: false,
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
    /// The future is ready when it is first looked at.
    #[cfg(any(test, feature = "simulation"))]
    Never,
}

impl Wait {
    /// `runtime` unless all waiting is left to the caller.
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
                match std::pin::pin!(future).poll(&mut context) {
                    std::task::Poll::Ready(value) => value,
                    std::task::Poll::Pending => panic!("objects of a simulation answer at once"),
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
        let all = [DiskRoom::Full, DiskRoom::Short, DiskRoom::Enough];
        assert_eq!(levels(1000 * GB, [24 * GB, 49 * GB, 51 * GB]), all);
        assert_eq!(levels(4 * GB, [GB / 5, GB / 3, GB]), all);
        assert_eq!(levels(GB / 8, [GB / 65, GB / 33, GB / 31]), all);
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
