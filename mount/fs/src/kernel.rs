//! Tracks and invalidates what the kernel caches, and maps inode numbers to the kernel's.
//!
//! There is one per mount. It calls no other component, so callers may hold their own mutexes.

mod bypass;
mod pages;

pub use pages::{Pages, PagesDropped};

use bypass::CreateRate;
use foldhash::HashMap;
use kfs_base::bytes_lru::BytesLru;
use kfs_client::StaleEntries;
use pages::{KernelPages, PAGES_BYTES};
use proto::{Ino, Name};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The inode number of a mount's root, whatever directory it shows.
pub const ROOT: u64 = 1;

/// Sends cache invalidations to the kernel. Async tasks call these methods, so they must never block.
pub trait Kernel: Send + Sync {
    /// Queues the invalidation of an inode's cached pages. `done` is signalled once they are dropped.
    fn inval_inode(&self, ino: u64, done: Option<oneshot::Sender<()>>);

    /// Queues the invalidation of cached attributes and names, and calls `done` afterwards.
    fn forget(&self, forget: KernelInvalidation, done: Box<dyn FnOnce() + Send>);

    /// Invalidates an inode's cached attributes before it returns, without blocking.
    fn attributes_changed(&self, ino: u64);

    /// Whether the kernel can invalidate directory entries.
    fn forgets_names(&self) -> bool;
}

/// The attributes and directory entries to invalidate, by kernel inode number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelInvalidation {
    pub inodes: Vec<u64>,
    pub names: Vec<(u64, Name)>,
}

/// The mount's record of the kernel's caches.
pub struct KernelCache {
    root: Ino,
    runtime: tokio::runtime::Handle,
    notifier: OnceLock<Arc<dyn Kernel>>,
    create_rate: CreateRate,
    pages: Mutex<BytesLru<Ino, KernelPages>>,
    /// Open files, each with a flag that is set while a delayed invalidation is scheduled.
    open: Mutex<HashMap<Ino, Arc<AtomicBool>>>,
}

impl KernelCache {
    pub fn new(root: Ino, runtime: tokio::runtime::Handle) -> KernelCache {
        KernelCache {
            root,
            runtime,
            notifier: OnceLock::new(),
            create_rate: CreateRate::default(),
            pages: Mutex::new(BytesLru::new(PAGES_BYTES)),
            open: Mutex::default(),
        }
    }

    /// Sets the receiver of kernel invalidations. Only the first call has an effect.
    pub fn attach(&self, kernel: Arc<dyn Kernel>) {
        let _ = self.notifier.set(kernel);
    }

    pub fn is_attached(&self) -> bool {
        self.notifier.get().is_some()
    }

    /// Whether the kernel can invalidate directory entries.
    pub fn forgets_names(&self) -> bool {
        self.notifier.get().is_some_and(|kernel| kernel.forgets_names())
    }

    /// Counts a new file. Returns whether files are created fast enough to bypass the page cache.
    pub fn count_create(&self) -> bool {
        self.create_rate.record(Instant::now())
    }

    /// Converts a kernel inode number to the kfs inode number.
    pub fn ino(&self, ino: u64) -> Ino {
        if ino == ROOT { self.root } else { Ino(ino) }
    }

    /// The kernel's number of an inode.
    pub fn kernel_ino(&self, ino: Ino) -> u64 {
        if ino == self.root { ROOT } else { ino.0 }
    }

    /// See [`Kernel::attributes_changed`].
    pub fn attributes_changed(&self, ino: Ino) {
        if let Some(kernel) = self.notifier.get() {
            kernel.attributes_changed(self.kernel_ino(ino));
        }
    }

    /// Queues the invalidation of attributes and names in the kernel.
    pub fn invalidate(&self, forget: StaleEntries, done: Box<dyn FnOnce() + Send>) {
        let Some(kernel) = self.notifier.get() else { return };
        let inodes = forget.inodes.into_iter().map(|ino| self.kernel_ino(ino)).collect();
        let names = forget.names.into_iter().map(|(dir, name)| (self.kernel_ino(dir), name)).collect();
        kernel.forget(KernelInvalidation { inodes, names }, done);
    }
}
