//! Tells, without reading a local file, that it has not changed.
//!
//! Every write sets the ctime, which no program can set back. That holds only on a local disk, only for a write after
//! the clock's current tick, and for a memory map only at the first write to a clean page.

use crate::transfer::age_of;
use crate::transfer::writers::has_writer;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// ext4, XFS, Btrfs, ZFS, F2FS, bcachefs and overlayfs. Network filesystems cache times, FAT has no ctime, and tmpfs
/// never cleans a mapped page.
const LOCAL_DISKS: [u32; 7] = [0xef53, 0x58465342, 0x9123683e, 0x2fc12fc1, 0xf2f52010, 0xca451a4e, 0x794c7630];
/// Twice the kernel's longest tick, and the same for a filesystem that stores whole seconds.
const TICK: Duration = Duration::from_millis(20);
const COARSE_TICK: Duration = Duration::from_secs(2);
/// The kernel has written a mapped page back by then.
const WRITE_BACK: Duration = Duration::from_secs(60);

/// A digest of a file's identity, size and times.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp(ByteArray<16>);

/// Whether each device is one of the [`LOCAL_DISKS`].
#[derive(Default)]
pub struct Disks(RefCell<BTreeMap<u64, bool>>);

impl Stamp {
    pub fn of(meta: &Metadata) -> Stamp {
        let times = [meta.mtime(), meta.mtime_nsec(), meta.ctime(), meta.ctime_nsec()].map(i64::to_le_bytes);
        let identity = [meta.dev(), meta.ino(), meta.len()].map(u64::to_le_bytes);
        let hash = blake3::Hasher::new().update(times.as_flattened()).update(identity.as_flattened()).finalize();
        Stamp(ByteArray::new(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")))
    }
}

impl Disks {
    /// The file's stamp, if every later write will change it. Call this before the file is read.
    pub fn witness(&self, file: &File, meta: &Metadata) -> Option<Stamp> {
        let age = age_of(meta);
        if age < tick_of(meta) || !self.has(file, meta) {
            return None;
        }
        if age < WRITE_BACK && has_writer(file).unwrap_or(true) {
            return None;
        }
        Some(Stamp::of(meta))
    }

    /// The stamp of a file that this process has written, if its new name is the only change since `written`.
    pub fn witness_own(&self, file: &File, written: &Metadata) -> Option<Stamp> {
        let now = file.metadata().ok()?;
        let is_same = now.len() == written.len() && now.modified().ok()? == written.modified().ok()?;
        // A write within the tick of the rename shows only in the mtime.
        let is_old = now.modified().ok()?.elapsed().is_ok_and(|age| age >= tick_of(&now));
        if is_same && is_old && self.has(file, &now) { Some(Stamp::of(&now)) } else { None }
    }

    fn has(&self, file: &File, meta: &Metadata) -> bool {
        let is_local = || rustix::fs::fstatfs(file).is_ok_and(|disk| LOCAL_DISKS.contains(&(disk.f_type as u32)));
        *self.0.borrow_mut().entry(meta.dev()).or_insert_with(is_local)
    }
}

fn tick_of(meta: &Metadata) -> Duration {
    if meta.ctime_nsec() == 0 { COARSE_TICK } else { TICK }
}
