//! Counts the handles that are open for writing, and reports their files when the server asks.

use super::waiter::Caller;
use crate::core::Entry;
use crate::journal::OpenSlot;
use kfs_base::mutex::lock;
use proto::Ino;
use proto::message::{Extension, Lease, Notification, Preflight, Relocate};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

#[derive(Clone, Default)]
pub struct Writers(Arc<Mutex<BTreeMap<Ino, u32>>>);

/// A guard that counts a file as open for writing until it is dropped.
pub struct WriteAccess {
    writers: Writers,
    ino: Ino,
    _slot: Option<OpenSlot>,
}

impl Writers {
    pub(crate) fn add(&self, ino: Ino, slot: Option<OpenSlot>) -> WriteAccess {
        *lock(&self.0).entry(ino).or_default() += 1;
        WriteAccess { writers: self.clone(), ino, _slot: slot }
    }

    pub(crate) fn files(&self) -> Vec<Ino> {
        lock(&self.0).keys().copied().collect()
    }

    /// Reports the files that are open for writing, if `notification` asks for them. Submit these before confirming it.
    pub(super) fn reports(&self, notification: &Notification, now_ms: u64) -> Vec<Entry<Caller>> {
        let Notification::Invalidate(leases) = notification else { return Vec::new() };
        if !matches!(leases[..], [lease @ Lease::Inode(ino)] if lease == Preflight::question(ino.namespace())) {
            return Vec::new();
        }
        let report = |files: &[Ino]| {
            let call = Extension::Relocate(Relocate::Preflight(Preflight::Writing(files.to_vec())));
            Entry { extension: Some(Box::new(call)), ..Entry::internal(Extension::CARRIER, now_ms) }
        };
        self.files().chunks(Preflight::MAX_INODES).map(report).collect()
    }
}

impl Drop for WriteAccess {
    fn drop(&mut self) {
        let mut handles = lock(&self.writers.0);
        if let Some(count @ 2..) = handles.remove(&self.ino) {
            handles.insert(self.ino, count - 1);
        }
    }
}
