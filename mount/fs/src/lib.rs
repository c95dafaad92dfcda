//! The filesystem of one namespace as async functions: names, handles, caches, reads, write-back and locks. The FUSE
//! layer, the commands and tests call it; it needs no kernel.
//!
//! [`Fs`] hands out components, as in `fs.files().read(..)`. Each owns its state, and holds only the lower components
//! that it uses. `tests/tidy` lists which component may call which.
//!
//! # Invariants
//!
//! * Cached metadata counts as current only under a valid lease. Methods named `last_*` or `stale_*` ignore leases.
//! * A change completes locally only if delegations cover everything that it touches. Writes and `O_TRUNC` may also
//!   return before the reply, and then `close` waits for it.
//! * A write's reply updates the caches before its buffer is released, so a read always finds the data.
//! * A cache hit never waits, so the calling thread can complete it with one poll.
//! * The caller's `timeout` argument bounds every wait.
//! * No blocking mutex is held across an await.
//!
//! # Read first
//!
//! * `volume.rs`: the lower components and how they are connected.
//! * `meta/changes.rs`: how a change completes under a delegation.
//! * `write/writeback.rs`: the path of a write, from the buffer to the reply.

mod attributes;
mod cached;
mod chunks;
mod context;
mod directories;
pub mod disk_cache;
pub mod error;
mod files;
mod flusher;
mod handles;
mod kernel;
mod locks;
mod locktable;
mod lookahead;
mod meta;
mod metrics;
mod names;
mod past;
mod quota;
mod read;
mod saves;
mod stats;
mod ttl;
mod usage;
mod volume;
mod write;

pub use attributes::{Attributes, SetAttr, SetTime};
pub use cached::{CachedView, MAX_PATH_DIRS};
pub use context::{DirBounds, FsConfig, MergeFrom, Owners};
pub use directories::{DirEntry, Directories, unless_removed};
pub use files::{COPIED_HERE_BYTES, CreateHow, Files, OpenHow, Opened, WriteHow};
pub use flusher::{Flusher, Unsent};
pub use kernel::{Kernel, KernelInvalidation, Pages, ROOT};
pub use locks::LockCall;
pub use metrics::MemoryCacheStatus;
pub use names::{Names, NewNode};
pub use past::Past;
pub use read::Seek;
pub use stats::{Caller, Stat, acl_kind};
pub use ttl::KernelTtl;
pub use usage::{Statfs, Usage};

use context::call;
use error::FsError;
use handles::HandleNumbers;
use kfs_client::{Client, Invalidation, WaitLimit};
use proto::message::{Attr, FileKind, Mark, View};
use proto::{Ino, Name};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;
use volume::Volume;

/// One namespace, or a directory of it, as a filesystem. Clones share it.
#[derive(Clone)]
pub struct Fs {
    inner: Arc<Inner>,
}

struct Inner {
    volume: Volume,
    cached: Arc<CachedView>,
    attributes: Arc<Attributes>,
    names: Arc<Names>,
    files: Files,
    directories: Arc<Directories>,
    usage: Arc<Usage>,
    flusher: Flusher,
}

impl Fs {
    /// Opens the filesystem rooted at `path` in the client's namespace. Success means that the server has accepted the
    /// login and found the directory. Must be called inside a tokio runtime, which then runs the background tasks.
    pub async fn open_root(client: Client, config: FsConfig, path: &Path, timeout: &WaitLimit) -> Result<Fs, FsError> {
        use std::os::unix::ffi::OsStrExt;
        let mut attr: Attr = call(&client, View::Getattr { ino: client.root() }, timeout).await?.outcome;
        for part in path.as_os_str().as_bytes().split(|b| *b == b'/').filter(|part| !part.is_empty()) {
            let dir = attr.ino;
            attr = call(&client, View::Lookup { dir, name: Name::new(part)? }, timeout).await?.outcome;
            client.names().note(dir, part, attr.ino, attr.kind);
        }
        if attr.kind != FileKind::Dir {
            return Err(FsError::NotDirectory);
        }
        Ok(Fs::assemble(client, config, attr, None, 0))
    }

    /// The whole namespace of `client`, using this filesystem's content cache and write buffer. Its root keeps its own
    /// inode number. Each `generation`, from 1, has its own handle numbers.
    pub async fn open_beside(&self, client: Client, config: FsConfig, generation: u64) -> Result<Fs, FsError> {
        let timeout = client.patience().bounded(client.timeout());
        let root = call(&client, View::Getattr { ino: client.root() }, &timeout).await?.outcome;
        if let Some(times) = self.client().requests().recorded_times() {
            client.requests().record_times(times);
        }
        Ok(Fs::assemble(client, config, root, Some(self), generation))
    }

    /// [`Fs::open_beside`] for a client that is pinned to a mark of the namespace that `live` shows. It sends no request.
    pub fn open_past(&self, client: Client, live: &Fs, generation: u64) -> Fs {
        let config = FsConfig {
            relatime: false,
            merge_from: None,
            bursts: false,
            offline_reads: false,
            ..live.config().clone()
        };
        Fs::assemble(client, config, live.inner.volume.stats.last_root_attr(), Some(self), generation)
    }

    fn assemble(client: Client, config: FsConfig, root: Attr, beside: Option<&Fs>, generation: u64) -> Fs {
        let volume = Volume::new(client, config, root, beside.map(|fs| &fs.inner.volume));
        let numbers = HandleNumbers::of_generation(generation);
        let cached = Arc::new(CachedView::new(&volume));
        let attributes = Arc::new(Attributes::new(&volume));
        let names = Arc::new(Names::new(&volume, cached.clone()));
        let files = Files::new(&volume, cached.clone(), attributes.clone(), names.clone(), numbers.clone());
        let directories = Arc::new(Directories::new(&volume, names.clone(), numbers));
        let usage = Arc::new(Usage::new(&volume, directories.clone()));
        let flusher = Flusher::new(&volume);
        let fs =
            Fs { inner: Arc::new(Inner { volume, cached, attributes, names, files, directories, usage, flusher }) };
        fs.watch_invalidations();
        fs.inner.volume.start();
        fs
    }

    pub fn names(&self) -> &Names {
        &self.inner.names
    }

    pub fn attributes(&self) -> &Attributes {
        &self.inner.attributes
    }

    pub fn files(&self) -> &Files {
        &self.inner.files
    }

    pub fn directories(&self) -> &Directories {
        &self.inner.directories
    }

    pub fn usage(&self) -> &Arc<Usage> {
        &self.inner.usage
    }

    pub fn flusher(&self) -> &Flusher {
        &self.inner.flusher
    }

    pub fn cached(&self) -> &CachedView {
        &self.inner.cached
    }

    pub fn at(self, mark: Mark, timeout: &WaitLimit) -> Past<'_> {
        Past::new(self, mark, timeout)
    }

    /// Returns the source of TTLs for an operation's results. Call it before the operation reads anything.
    pub fn showing(&self) -> KernelTtl {
        KernelTtl::new(self.clone())
    }

    pub fn client(&self) -> &Client {
        self.inner.volume.context.client()
    }

    /// Sets the receiver of kernel cache invalidations. Only the first call has an effect.
    pub fn set_kernel(&self, kernel: Arc<dyn Kernel>) {
        self.inner.volume.kernel.attach(kernel);
        let inner = Arc::downgrade(&self.inner);
        self.client().lease_state().set_kernel_invalidator(Box::new(move |forget, done| {
            if let Some(inner) = inner.upgrade() {
                inner.volume.kernel.invalidate(forget, done);
            }
        }));
    }

    pub fn config(&self) -> &FsConfig {
        self.inner.volume.context.config()
    }

    pub fn runtime(&self) -> &tokio::runtime::Handle {
        self.inner.volume.context.runtime()
    }

    pub fn mounted_dir(&self) -> Ino {
        self.inner.volume.context.root()
    }

    pub fn is_whole_namespace(&self) -> bool {
        self.mounted_dir() == self.client().root()
    }

    /// Whether no call, handle or unsent change needs this filesystem.
    pub fn is_idle(&self) -> bool {
        Arc::strong_count(&self.inner) == 1
            && !self.files().has_handles()
            && !self.directories().has_handles()
            && self.flusher().unsent().is_empty()
    }

    fn watch_invalidations(&self) {
        let mut invalidations = self.client().lease_state().invalidations();
        // A weak reference, so that this task does not keep an unused filesystem alive.
        let inner = Arc::downgrade(&self.inner);
        proto::task::spawn_on(self.runtime(), async move {
            loop {
                let invalidation = match invalidations.recv().await {
                    Ok(invalidation) => invalidation,
                    Err(RecvError::Lagged(_)) => Invalidation::All,
                    Err(RecvError::Closed) => return,
                };
                let Some(inner) = inner.upgrade() else { return };
                inner.volume.invalidate(invalidation);
            }
        });
    }
}
