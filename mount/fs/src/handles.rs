//! A table of open handles. Handle numbers are never reused.

use crate::error::FsError;
use foldhash::HashMap;
use kfs_base::mutex::{read_lock, write_lock};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

/// The source of the numbers for all handles of a filesystem. Clones share it.
#[derive(Clone)]
pub struct HandleNumbers(Arc<AtomicU64>);

impl HandleNumbers {
    /// Numbers that differ from those of every other `generation`.
    pub fn of_generation(generation: u64) -> HandleNumbers {
        HandleNumbers(Arc::new(AtomicU64::new(generation << 40)))
    }
}

pub struct Handles<T> {
    open: RwLock<HashMap<u64, T>>,
    numbers: HandleNumbers,
}

impl<T: Clone> Handles<T> {
    pub fn new(numbers: HandleNumbers) -> Handles<T> {
        Handles { open: RwLock::default(), numbers }
    }

    pub fn is_empty(&self) -> bool {
        read_lock(&self.open).is_empty()
    }

    pub fn add(&self, handle: T) -> u64 {
        let number = self.numbers.0.fetch_add(1, Ordering::Relaxed) + 1;
        write_lock(&self.open).insert(number, handle);
        number
    }

    pub fn get(&self, number: u64) -> Result<T, FsError> {
        self.map(number, T::clone)
    }

    pub fn map<U>(&self, number: u64, take: impl FnOnce(&T) -> U) -> Result<U, FsError> {
        read_lock(&self.open).get(&number).map(take).ok_or(FsError::BadHandle(number))
    }

    /// Whether any open handle satisfies `test`.
    pub fn any(&self, test: impl Fn(&T) -> bool) -> bool {
        read_lock(&self.open).values().any(test)
    }

    pub fn remove(&self, number: u64) -> Result<T, FsError> {
        write_lock(&self.open).remove(&number).ok_or(FsError::BadHandle(number))
    }
}
