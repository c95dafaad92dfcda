//! Keeps the chunks of a scattered file on the local disk while it is being read.
//!
//! Random writes put up to 64 ranges from all over a file into one chunk. A sequential reader returns to that chunk
//! each time, and memory has long evicted it if the file is large. The chunks stay encrypted, in a file without a name.
//! Any failure only means another download.

use bytes::Bytes;
use foldhash::HashMap;
use kfs_base::mutex::lock;
use proto::chunk::ChunkName;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, getrlimit};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, OnceLock};

/// `/tmp` is often in memory, and `TMPDIR` may be on the mount that is reading.
const DIRECTORY: &str = "/var/tmp";
/// A file with no more scattered content than this needs no disk.
const UNSPILLED_BYTES: u64 = 2 << 20;
/// Bounds the index to about 50 MiB.
const MAX_CHUNKS: usize = 1 << 18;
/// Other programs keep this much of the disk.
const RESERVED_BYTES: u64 = 1 << 30;

#[derive(Default)]
pub struct Spill {
    file: OnceLock<io::Result<File>>,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    /// The offset and the length of each chunk in the file.
    places: HashMap<ChunkName, (u64, usize)>,
    offered_bytes: u64,
}

impl Spill {
    /// The most disk space in use.
    pub fn bytes(&self) -> u64 {
        lock(&self.index).offered_bytes
    }

    pub(super) fn contains(&self, name: &ChunkName) -> bool {
        lock(&self.index).places.contains_key(name)
    }

    /// The caller's decryption detects damage.
    pub(super) async fn get(self: &Arc<Self>, name: &ChunkName) -> Option<Bytes> {
        let (spill, (offset, len)) = (self.clone(), *lock(&self.index).places.get(name)?);
        let read = move || {
            let mut sealed = vec![0; len];
            spill.file.get()?.as_ref().ok()?.read_exact_at(&mut sealed, offset).ok()?;
            Some(sealed.into())
        };
        proto::task::offload(read).await.ok()?
    }

    pub(super) async fn keep(self: &Arc<Self>, name: ChunkName, sealed: Bytes) {
        let Some(offset) = self.allocate(sealed.len()) else { return };
        let spill = self.clone();
        let write = move || match spill.write(offset, &sealed) {
            Ok(()) => drop(lock(&spill.index).places.insert(name, (offset, sealed.len()))),
            Err(error) => tracing::debug!("cannot keep a scattered file's chunk in {DIRECTORY}: {error}"),
        };
        let _ = proto::task::offload(write).await;
    }

    fn allocate(&self, bytes: usize) -> Option<u64> {
        let mut index = lock(&self.index);
        let offset = index.offered_bytes.checked_sub(UNSPILLED_BYTES);
        index.offered_bytes += bytes as u64;
        offset.filter(|_| index.places.len() < MAX_CHUNKS)
    }

    fn write(&self, offset: u64, sealed: &[u8]) -> io::Result<()> {
        // A write beyond `ulimit -f` raises SIGXFSZ, which kills a program that uses the library.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| offset + sealed.len() as u64 > limit) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = self.file.get_or_init(|| create_on_disk(DIRECTORY)).as_ref().map_err(io::Error::kind)?;
        let disk = rustix::fs::fstatvfs(file)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVED_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.write_all_at(sealed, offset)
    }
}

/// Refuses memory, where containers and `DynamicUser=` keep the directory.
fn create_on_disk(dir: &str) -> io::Result<File> {
    const RAMFS_MAGIC: u32 = 0x8584_58f6;
    if [libc::TMPFS_MAGIC as u32, RAMFS_MAGIC].contains(&(rustix::fs::statfs(dir)?.f_type as u32)) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Rlimit, setrlimit};

    #[test]
    fn nothing_is_spilled_into_memory() {
        assert_eq!(create_on_disk("/dev/shm").unwrap_err().kind(), io::ErrorKind::Unsupported);
    }

    #[test]
    fn nothing_is_written_beyond_the_file_size_limit() {
        const LIMIT_BYTES: u64 = 1 << 30;
        let before = getrlimit(Resource::Fsize);
        setrlimit(Resource::Fsize, Rlimit { current: Some(LIMIT_BYTES), ..before }).unwrap();
        let written = Spill::default().write(LIMIT_BYTES - 1, b"ab");
        setrlimit(Resource::Fsize, before).unwrap();
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
