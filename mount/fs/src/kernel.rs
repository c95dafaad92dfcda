//! Tracks and invalidates what the kernel caches, and maps inode numbers to the kernel's.
//!
//! There is one per mount. It calls no other component, so callers may hold their own mutexes.

mod bypass;
mod pages;

pub use pages::{Pages, PagesDropped};

use bypass::CreateRate;
use foldhash::HashMap;
use kfs_client::Forget;
use pages::{KernelPages, PAGES_BYTES};
use proto::bytes_lru::BytesLru;
use proto::{Ino, Name};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The inode number of a mount's root, whatever directory it shows.
pub const ROOT: u64 = 1;

/// What the filesystem tells the kernel unasked. Called from tasks, so it must
/// only queue, never wait.
pub trait Kernel: Send + Sync {
    /// The pages that the kernel keeps of this inode may be wrong. Whoever wants to know is told
    /// when they are gone.
    fn inval_inode(&self, ino: u64, done: Option<oneshot::Sender<()>>);

    /// The kernel may keep these no longer. Says when it has forgotten them.
    fn forget(&self, forget: KernelInvalidation, done: Box<dyn FnOnce() + Send>);

    /// The kernel is to ask for these attributes when it needs them next. Done when this returns; never waits.
    fn attributes_changed(&self, ino: u64);

    /// Whether it can forget names.
    fn forgets_names(&self) -> bool;
}

/// What the kernel is to forget, by its own numbers: attributes, and names in directories.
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

    /// Only the first call has an effect.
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

    /// The kfs number behind a kernel's.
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

    /// The kernel must not keep these any longer. Only queues.
    pub fn invalidate(&self, forget: Forget, done: Box<dyn FnOnce() + Send>) {
        let Some(kernel) = self.notifier.get() else { return };
        let inodes = forget.inodes.into_iter().map(|ino| self.kernel_ino(ino)).collect();
        let names = forget.names.into_iter().map(|(dir, name)| (self.kernel_ino(dir), name)).collect();
        kernel.forget(KernelInvalidation { inodes, names }, done);
    }
}
