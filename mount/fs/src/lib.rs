//! The filesystem as async functions, called by `fuse.rs`, the command line and tests.
//!
//! [`Fs`] is a facade: `ops` implements its methods on top of components that own their state.
//! `tests/tidy` lists which component may call which.
//!
//! * A cache hit never waits, so the calling thread can complete it with one poll.
//! * The caller's [`Patience`] bounds every wait.
//! * No mutex is held across an await.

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
pub use ops::{
    COPIED_HERE_BYTES, CreateHow, DirEntry, KernelTtl, NewNode, OpenHow, Opened, SetAttr, SetTime, Stat, Statfs,
    Unsent, WriteHow, acl_kind,
};
pub use ops::{PAST_TTL, Past, PastFile, unless_removed};
pub use read::Seek;

#[doc(hidden)]
pub use disk_cache as tier;
#[doc(hidden)]
pub use kernel::KernelInvalidation as KernelForget;
#[doc(hidden)]
pub use ops::KernelTtl as Showing;

use crate::disk_cache::DiskCache;
use crate::error::FsError;
use context::{Context, call};
use kernel::KernelCache;
use kfs_client::{Client, Patience, Reply};
use ops::{AccessTimes, Handles, LastStatfs};
use proto::message::{Attr, FileKind, Outcome, View};
use proto::{Ino, Name};
use std::path::Path;
use std::sync::{Arc, Weak};
use volume::Volume;

/// Who asks, for what the asker comes to own.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    /// Permission bits that it does not mean for what it makes.
    pub umask: u32,
}

/// One namespace, or a directory of it, as a filesystem. Clones share it.
#[derive(Clone)]
pub struct Fs {
    inner: Arc<Inner>,
}

struct Inner {
    root: Ino,
    /// The root directory as it was when it was mounted.
    root_attr: Attr,
    volume: Volume,
    kernel: Arc<KernelCache>,
    handles: Handles,
    accessed: AccessTimes,
    statfs: LastStatfs,
}

impl Fs {
    /// For work that goes on by itself and must not keep a filesystem that nobody uses any more.
    fn upgrade(fs: &Weak<Inner>) -> Option<Fs> {
        fs.upgrade().map(|inner| Fs { inner })
    }

    /// The filesystem below `path` of the client's namespace; an authenticated
    /// look at that directory has succeeded when this returns. Must be called
    /// inside a tokio runtime, which then runs its tasks.
    pub async fn open_root(client: Client, config: FsConfig, path: &Path, timeout: &Patience) -> Result<Fs, FsError> {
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
                volume: Volume::new(context, &kernel, beside.map(Fs::root_volume)),
                kernel,
                handles,
                accessed: AccessTimes::default(),
                statfs: LastStatfs::default(),
            }),
        };
        fs.watch_invalidations();
        fs
    }

    pub fn client(&self) -> &Client {
        self.root_volume().context().client()
    }

    pub fn tier(&self) -> Option<&DiskCache> {
        self.config().tier.as_deref()
    }

    /// Where the kernel is told what it must not keep any longer; only the first one counts.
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
        self.root_volume().context().config()
    }

    /// The inode that a kernel inode number refers to.
    fn ino(&self, ino: u64) -> Ino {
        self.inner.kernel.ino(ino)
    }

    /// The volume that holds an inode. An `Fs` covers one namespace, so all inodes share one volume.
    fn volume(&self, _ino: Ino) -> &Volume {
        self.root_volume()
    }

    /// The volume of the mounted directory, for operations on the mount as a whole.
    fn root_volume(&self) -> &Volume {
        &self.inner.volume
    }
}

/// The attributes that an answer consists of.
fn entry(reply: Reply, op: &'static str) -> Result<Attr, FsError> {
    match reply.outcome {
        Outcome::Entry(attr) => Ok(attr),
        _ => Err(FsError::WrongAnswer { op }),
    }
}
