//! The table of open file and directory handles. Handle numbers are never reused.

use super::dir::DirHandle;
use crate::error::FsError;
use crate::lookahead::ReadPattern;
use crate::write::FileHandle;
use foldhash::HashMap;
use proto::Ino;
use proto::mutex::{read_lock, write_lock};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

#[derive(Default)]
pub struct Handles {
    files: RwLock<HashMap<u64, (Arc<FileHandle>, ReadPattern)>>,
    dirs: RwLock<HashMap<u64, Arc<DirHandle>>>,
    next: AtomicU64,
}

impl Handles {
    /// An empty table whose handle numbers differ from those of every other `generation`.
    pub fn of_generation(generation: u64) -> Handles {
        Handles { next: AtomicU64::new(generation << 40), ..Handles::default() }
    }

    pub fn is_empty(&self) -> bool {
        read_lock(&self.files).is_empty() && read_lock(&self.dirs).is_empty()
    }

    pub fn add_file(&self, handle: FileHandle) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        write_lock(&self.files).insert(number, (Arc::new(handle), ReadPattern::default()));
        number
    }

    pub fn file(&self, number: u64) -> Result<Arc<FileHandle>, FsError> {
        let files = read_lock(&self.files);
        files.get(&number).map(|(handle, _)| handle.clone()).ok_or(FsError::BadHandle(number))
    }

    pub fn has_file(&self, ino: Ino) -> bool {
        read_lock(&self.files).values().any(|(handle, _)| handle.ino() == ino)
    }

    pub fn file_to_read(&self, number: u64) -> Result<(Arc<FileHandle>, ReadPattern), FsError> {
        let files = read_lock(&self.files);
        files.get(&number).cloned().ok_or(FsError::BadHandle(number))
    }

    pub fn remove_file(&self, number: u64) -> Result<(Arc<FileHandle>, ReadPattern), FsError> {
        let mut files = write_lock(&self.files);
        files.remove(&number).ok_or(FsError::BadHandle(number))
    }

    pub fn add_dir(&self, handle: DirHandle) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        write_lock(&self.dirs).insert(number, Arc::new(handle));
        number
    }

    pub fn dir(&self, number: u64) -> Result<Arc<DirHandle>, FsError> {
        let dirs = read_lock(&self.dirs);
        dirs.get(&number).cloned().ok_or(FsError::BadHandle(number))
    }

    /// All open handles of a directory.
    pub fn of_dir(&self, dir: Ino) -> Vec<Arc<DirHandle>> {
        let dirs = read_lock(&self.dirs);
        dirs.values().filter(|handle| handle.dir == dir).cloned().collect()
    }

    pub fn remove_dir(&self, number: u64) -> Result<Arc<DirHandle>, FsError> {
        let mut dirs = write_lock(&self.dirs);
        dirs.remove(&number).ok_or(FsError::BadHandle(number))
    }
}
