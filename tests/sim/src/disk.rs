//! A simulated machine's disk: databases in memory that lose and tear what was not
//! synced when the machine crashes, also in the middle of a commit, and objects that are whole or not there. It can be
//! full, and writes to it can fail.
//!
//! Pages are shared between copies of a disk, so a prepared one costs nothing.

use super::objects::{self, SimObjects};
use super::rng::Rng;
use kfs_base::mutex::lock;
use proto::message::DiskSpace;
use proto::simulation::Node;
use redb::{BackendError, Database, DatabaseError, StorageBackend};
use server::storage::disk::{Databases, Disk};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

const PAGE_BYTES: usize = 4096;

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;

/// One machine's disk. Clones are the same disk.
#[derive(Clone)]
pub struct SimDisk {
    files: Arc<Mutex<BTreeMap<PathBuf, SimFile>>>,
    objects: Arc<SimObjects>,
    faults: DiskFaults,
    crash_state: Arc<Mutex<CrashState>>,
}

/// The state of a crash that is injected during a disk write.
#[derive(Default)]
enum CrashState {
    #[default]
    Unscheduled,
    /// The machine crashes after `steps` more writes and syncs.
    Due { steps: u32, node: Node, rng: Rng },
    /// Holds the disk as the crash left it. The writing task runs until it yields, on the discarded original.
    Crashed(SimDisk),
}

/// The faults injected into a disk. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct DiskFaults(Arc<Mutex<FaultState>>);

#[derive(Debug, Default)]
struct FaultState {
    full: bool,
    /// The per-mille failure rate of writes and syncs, and the generator that picks them.
    failing: Option<(u32, Rng)>,
    /// The free space that the disk reports.
    room: DiskSpace,
    /// Whether a fault was active since the last `take_had_fault`.
    had_fault: bool,
}

impl FaultState {
    fn is_active(&self) -> bool {
        self.full || self.failing.is_some()
    }
}

impl DiskFaults {
    /// Fails if the disk is full or an I/O error is injected.
    pub fn check_space(&self) -> io::Result<()> {
        let full = lock(&self.0).full;
        if full { Err(io::ErrorKind::StorageFull.into()) } else { self.check_io() }
    }

    /// Fails if an I/O error is injected into this write or sync.
    fn check_io(&self) -> io::Result<()> {
        let mut state = lock(&self.0);
        let fails = state.failing.as_mut().is_some_and(|(failing, rng)| rng.chance(*failing));
        if fails { Err(io::Error::other("input/output error")) } else { Ok(()) }
    }
}

/// One database file. Clones are the same file.
#[derive(Clone)]
struct SimFile(Arc<Mutex<Content>>);

#[derive(Clone, Default)]
struct Content {
    now: Pages,
    /// The content at the last sync.
    synced: Pages,
    dirty: BTreeSet<u64>,
    /// Only the handle with this generation may write. Older handles belong to killed processes.
    generation: u64,
}

#[derive(Clone, Default)]
struct Pages {
    pages: BTreeMap<u64, Arc<[u8; PAGE_BYTES]>>,
    bytes: u64,
}

impl SimDisk {
    pub fn new() -> SimDisk {
        let faults = DiskFaults::default();
        SimDisk {
            files: Arc::default(),
            objects: Arc::new(SimObjects::new(faults.clone())),
            faults,
            crash_state: Arc::default(),
        }
    }

    /// Sets whether writes that need new space fail.
    pub fn set_full(&self, full: bool) {
        let mut state = lock(&self.faults.0);
        (state.full, state.had_fault) = (full, true);
    }

    /// Sets the free space that the disk reports.
    pub fn set_free_space(&self, room: DiskSpace) {
        lock(&self.faults.0).room = room;
    }

    /// Sets the per-mille failure rate of writes and syncs.
    pub fn set_failing(&self, failing: u32, rng: Rng) {
        let mut state = lock(&self.faults.0);
        (state.failing, state.had_fault) = ((failing > 0).then_some((failing, rng)), true);
    }

    /// Whether the disk is full or failing.
    pub fn has_fault(&self) -> bool {
        lock(&self.faults.0).is_active()
    }

    /// Whether a fault was active since the last call.
    pub fn take_had_fault(&self) -> bool {
        let mut state = lock(&self.faults.0);
        let goes_on = state.is_active();
        std::mem::replace(&mut state.had_fault, goes_on)
    }

    /// Flips one bit in a pack. Returns false if there is no pack.
    pub fn flip(&self, rng: &mut Rng) -> bool {
        self.objects.flip(rng)
    }

    /// This disk, for use in a server's configuration.
    pub fn disk(&self) -> Disk {
        Disk { databases: Arc::new(self.clone()), objects: Some(objects::shared(&self.objects)), inline: true }
    }

    /// Simulates a kill or power failure: each unsynced page is kept, lost or torn.
    pub fn crash(&self, rng: &mut Rng) {
        // A kill -9 loses nothing that was written; a power failure does.
        let keeps_all = rng.chance(300);
        for file in lock(&self.files).values() {
            lock(&file.0).crash(rng, keeps_all);
        }
    }

    /// Schedules a crash after `steps` more database writes and syncs. See [`SimDisk::after_crash`].
    pub fn crash_after(&self, steps: u32, node: Node, rng: Rng) {
        *lock(&self.crash_state) = CrashState::Due { steps, node, rng };
    }

    /// Cancels the scheduled crash.
    pub fn cancel_crash(&self) {
        *lock(&self.crash_state) = CrashState::Unscheduled;
    }

    /// The disk as the scheduled crash left it, if that crash has happened.
    pub fn after_crash(&self) -> Option<SimDisk> {
        let CrashState::Crashed(after_crash) = &*lock(&self.crash_state) else { return None };
        Some(after_crash.clone())
    }

    /// Counts one write or sync towards the scheduled crash.
    fn step(&self) {
        let mut crash_state = lock(&self.crash_state);
        match &mut *crash_state {
            CrashState::Due { node, .. } if node.is_dead() => *crash_state = CrashState::Unscheduled,
            CrashState::Due { steps: 0, node, rng } => {
                node.kill();
                let after_crash = self.copy_with(self.faults.clone());
                after_crash.crash(rng);
                *crash_state = CrashState::Crashed(after_crash);
            }
            CrashState::Due { steps, .. } => *steps -= 1,
            CrashState::Unscheduled | CrashState::Crashed(_) => {}
        }
    }

    /// A disk with the same content.
    pub fn copy(&self) -> SimDisk {
        self.copy_with(DiskFaults::default())
    }

    fn copy_with(&self, faults: DiskFaults) -> SimDisk {
        let files = lock(&self.files)
            .iter()
            .map(|(path, file)| (path.clone(), SimFile(Arc::new(Mutex::new(lock(&file.0).clone())))))
            .collect();
        let objects = Arc::new(self.objects.copy(faults.clone()));
        SimDisk { files: Arc::new(Mutex::new(files)), objects, faults, crash_state: Arc::default() }
    }
}

impl Default for SimDisk {
    fn default() -> SimDisk {
        SimDisk::new()
    }
}

impl Databases for SimDisk {
    fn exists(&self, path: &Path) -> bool {
        lock(&self.files).get(&file_key(path)).is_some_and(|file| lock(&file.0).now.bytes > 0)
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        let file = {
            let mut files = lock(&self.files);
            files.entry(file_key(path)).or_insert_with(|| SimFile(Arc::default())).clone()
        };
        let generation = {
            let mut content = lock(&file.0);
            content.generation += 1;
            content.generation
        };
        Database::builder().set_cache_size(cache_bytes).create_with_backend(Opened {
            file,
            generation,
            disk: self.clone(),
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.faults.check_io()?;
        let mut files = lock(&self.files);
        if let Some(file) = files.remove(&file_key(from)) {
            files.insert(file_key(to), file);
        }
        Ok(())
    }

    fn room(&self, _dir: &Path) -> DiskSpace {
        let state = lock(&self.faults.0);
        if state.full { DiskSpace::Full } else { state.room }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        lock(&self.files).remove(&file_key(path));
        Ok(())
    }
}

/// Keys a file by its last two path components, so that a copied disk works under another data directory.
fn file_key(path: &Path) -> PathBuf {
    let names: Vec<_> = path.iter().rev().take(2).collect();
    names.into_iter().rev().collect()
}

impl Content {
    fn crash(&mut self, rng: &mut Rng, keeps_all: bool) {
        self.generation += 1;
        if keeps_all {
            return;
        }
        let mut pages = self.synced.clone();
        for number in std::mem::take(&mut self.dirty) {
            let Some(new) = self.now.pages.get(&number) else { continue };
            match rng.below(4) {
                0 => {}
                1 => {
                    let mut torn = **pages.pages.entry(number).or_insert_with(|| Arc::new([0; PAGE_BYTES]));
                    for sector in 0..PAGE_BYTES / SECTOR_BYTES {
                        if rng.chance(500) {
                            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
                            torn[range.clone()].copy_from_slice(&new[range]);
                        }
                    }
                    pages.pages.insert(number, Arc::new(torn));
                }
                _ => {
                    pages.pages.insert(number, new.clone());
                }
            }
        }
        // Filesystems journal file lengths, so the longer length survives.
        pages.bytes = self.now.bytes.max(self.synced.bytes);
        self.now = pages.clone();
        self.synced = pages;
    }
}

/// An open handle of a database file.
struct Opened {
    file: SimFile,
    generation: u64,
    disk: SimDisk,
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a simulated file")
    }
}

impl Opened {
    /// `None` if the handle's process was killed, so that its writes are ignored.
    fn content(&self) -> Option<MutexGuard<'_, Content>> {
        Some(lock(&self.file.0)).filter(|content| content.generation == self.generation)
    }
}

impl StorageBackend for Opened {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.file.0).now.bytes)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let content = lock(&self.file.0);
        if offset + out.len() as u64 > content.now.bytes {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        for (page, from, range) in pages_of(offset, out.len()) {
            match content.now.pages.get(&page) {
                Some(bytes) => out[range.clone()].copy_from_slice(&bytes[from..from + range.len()]),
                None => out[range].fill(0),
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let Some(mut content) = self.content() else { return Ok(()) };
        if len > content.now.bytes {
            self.disk.faults.check_space()?;
        }
        if len < content.now.bytes {
            let from = len.div_ceil(PAGE_BYTES as u64);
            content.now.pages.retain(|page, _| *page < from);
        }
        content.now.bytes = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.disk.step();
        let Some(mut content) = self.content() else { return Ok(()) };
        self.disk.faults.check_io()?;
        let content = &mut *content;
        for page in std::mem::take(&mut content.dirty) {
            if let Some(bytes) = content.now.pages.get(&page) {
                content.synced.pages.insert(page, bytes.clone());
            }
        }
        if content.now.bytes < content.synced.bytes {
            let from = content.now.bytes.div_ceil(PAGE_BYTES as u64);
            content.synced.pages.retain(|page, _| *page < from);
        }
        content.synced.bytes = content.now.bytes;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.disk.step();
        let Some(mut content) = self.content() else { return Ok(()) };
        self.disk.faults.check_io()?;
        for (page, from, range) in pages_of(offset, data.len()) {
            if !content.now.pages.contains_key(&page) {
                self.disk.faults.check_space()?;
            }
            let bytes = content.now.pages.entry(page).or_insert_with(|| Arc::new([0; PAGE_BYTES]));
            Arc::make_mut(bytes)[from..from + range.len()].copy_from_slice(&data[range]);
            content.dirty.insert(page);
        }
        Ok(())
    }
}

/// The pages that a range touches: number, where in the page, and which part of the range.
fn pages_of(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done >= len {
            return None;
        }
        let at = offset + done as u64;
        let from = (at % PAGE_BYTES as u64) as usize;
        let part = (PAGE_BYTES - from).min(len - done);
        let range = done..done + part;
        done += part;
        Some((at / PAGE_BYTES as u64, from, range))
    })
}
