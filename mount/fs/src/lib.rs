//! The filesystem of one namespace as async functions: names, handles, caches, reads, write-back and locks. The FUSE
//! layer, the commands and tests call it; it needs no kernel.
//!
//! [`Fs`] is a facade: `ops` implements its methods on top of components that own their state. `tests/tidy` lists which
//! component may call which.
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
//! * `volume.rs`: the components and how they are connected.
//! * `meta/local.rs`: how a change completes under a delegation.
//! * `write/writeback.rs`: the path of a write, from the buffer to the reply.

mod chunks;
mod context;
pub mod disk_cache;
pub mod error;
mod kernel;
mod locks;
mod locktable;
mod lookahead;
mod meta;
mod metrics;
mod ops;
mod read;
mod volume;
mod write;

pub use context::{DirBounds, FsConfig, MergeFrom, Owners};
pub use kernel::{Kernel, KernelInvalidation, Pages, ROOT};
pub use locks::LockCall;
pub use metrics::MemoryCacheStatus;
pub use ops::{
    COPIED_HERE_BYTES, CreateHow, DirEntry, KernelTtl, NewNode, OpenHow, Opened, SetAttr, SetTime, Stat, Statfs,
    Unsent, WriteHow, acl_kind,
};
pub use ops::{PAST_TTL, Past, PastFile, unless_removed};
pub use read::Seek;

use crate::disk_cache::DiskCache;
use crate::error::FsError;
use context::{Context, call};
use kernel::KernelCache;
use kfs_client::{Client, Reply, WaitLimit};
use ops::{AccessTimes, Handles, LastStatfs, Saves};
use proto::message::{Attr, FileKind, Outcome, View};
use proto::{Ino, Name};
use std::path::Path;
use std::sync::{Arc, Weak};
use volume::Volume;

/// The calling process's identity, which determines the owner of new inodes.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    /// Permission bits to clear on new inodes.
    pub umask: u32,
}

/// One namespace, or a directory of it, as a filesystem. Clones share it.
#[derive(Clone)]
pub struct Fs {
    inner: Arc<Inner>,
}

struct Inner {
    root: Ino,
    /// The root directory's attributes at mount time.
    root_attr: Attr,
    volume: Volume,
    kernel: Arc<KernelCache>,
    handles: Handles,
    accessed: AccessTimes,
    statfs: LastStatfs,
    saves: Saves,
}

impl Fs {
    /// The filesystem, if it still exists. Background tasks hold weak references, so that they do not keep an unused
    /// filesystem alive.
    fn upgrade(fs: &Weak<Inner>) -> Option<Fs> {
        fs.upgrade().map(|inner| Fs { inner })
    }

    /// Opens the filesystem rooted at `path` in the client's namespace. Success means that the server has accepted the
    /// login and found the directory. Must be called inside a tokio runtime, which then runs the background tasks.
    pub async fn open_root(client: Client, config: FsConfig, path: &Path, timeout: &WaitLimit) -> Result<Fs, FsError> {
        use std::os::unix::ffi::OsStrExt;
        let mut attr = entry(call(&client, View::Getattr { ino: client.root() }, timeout).await?, "getattr")?;
        for part in path.as_os_str().as_bytes().split(|b| *b == b'/').filter(|part| !part.is_empty()) {
            let dir = attr.ino;
            attr = entry(call(&client, View::Lookup { dir, name: Name::new(part)? }, timeout).await?, "lookup")?;
            client.names().note(dir, part, attr.ino, attr.kind);
        }
        if attr.kind != FileKind::Dir {
            return Err(FsError::NotDirectory);
        }
        Ok(Fs::assemble(client, config, attr, None, Handles::default()))
    }

    fn assemble(client: Client, config: FsConfig, attr: Attr, beside: Option<&Fs>, handles: Handles) -> Fs {
        let mount_root = beside.map_or(attr.ino, |fs| fs.inner.root);
        let context = Arc::new(Context::new(client, config));
        let kernel = Arc::new(KernelCache::new(mount_root, context.runtime().clone()));
        let fs = Fs {
            inner: Arc::new(Inner {
                root: attr.ino,
                root_attr: attr,
                volume: Volume::new(context, &kernel, beside.map(Fs::volume)),
                kernel,
                handles,
                accessed: AccessTimes::default(),
                statfs: LastStatfs::default(),
                saves: Saves::default(),
            }),
        };
        fs.watch_invalidations();
        fs
    }

    pub fn client(&self) -> &Client {
        self.volume().context().client()
    }

    /// The disk cache, if the mount has one.
    pub fn tier(&self) -> Option<&DiskCache> {
        self.config().tier.as_deref()
    }

    /// Sets the receiver of kernel cache invalidations. Only the first call has an effect.
    pub fn set_kernel(&self, kernel: Arc<dyn Kernel>) {
        self.inner.kernel.attach(kernel);
        let inner = Arc::downgrade(&self.inner);
        self.client().set_forgetter(Box::new(move |forget, done| {
            if let Some(fs) = Fs::upgrade(&inner) {
                fs.inner.kernel.invalidate(forget, done);
            }
        }));
    }

    /// The root directory's number, as callers of these functions see it.
    pub fn root(&self) -> u64 {
        ROOT
    }

    pub fn config(&self) -> &FsConfig {
        self.volume().context().config()
    }

    /// The inode that a kernel inode number refers to.
    fn ino(&self, ino: u64) -> Ino {
        self.inner.kernel.ino(ino)
    }

    fn volume(&self) -> &Volume {
        &self.inner.volume
    }
}

/// Extracts the attributes from an `Entry` reply.
fn entry(reply: Reply, op: &'static str) -> Result<Attr, FsError> {
    match reply.outcome {
        Outcome::Entry(attr) => Ok(attr),
        _ => Err(FsError::WrongAnswer { op }),
    }
}
