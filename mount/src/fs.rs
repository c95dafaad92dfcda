//! The filesystem: names, handles, caches, write-back and reads, as async
//! functions in our own types. `fuse.rs` translates kernel calls into these; the
//! command line and tests call them directly.
//!
//! * What can be answered from caches never waits, so it may be polled once on
//!   the thread that asks.
//! * Every wait is bounded by the caller's [`Patience`].
//! * Locks are held for the length of a look, never across a wait.

mod accessed;
mod acls;
mod allocate;
mod attrs;
mod chunks;
mod context;
mod dir;
mod handles;
mod kernel;
mod locking;
mod locks;
mod locktable;
mod lookahead;
mod meta;
mod names;
mod open;
mod privileges;
mod read;
mod reads;
mod room;
mod statfs;
mod sync;
mod unsent;
mod watch;
mod write;
mod writes;
mod xattrs;

pub use acls::acl_kind;
pub use allocate::COPIED_HERE_BYTES;
pub use attrs::{SetAttr, SetTime, Stat};
pub use context::{DirBounds, FsConfig, MergeFrom, Owners};
pub use dir::DirEntry;
pub use kernel::{Kernel, KernelForget, Pages, ROOT};
pub use locks::LockCall;
pub use names::NewNode;
pub use open::{CreateHow, OpenHow, Opened};
pub use read::Seek;
pub use statfs::Statfs;
pub use unsent::Unsent;
pub use writes::WriteHow;

use crate::client::{Client, Patience, Reply, Since};
use crate::error::FsError;
use crate::tier::Tier;
use accessed::Accessed;
use chunks::Chunks;
use context::{Context, call};
use handles::Handles;
use kernel::KernelCache;
use locks::Locks;
use locktable::LockTable;
use lookahead::Lookahead;
use meta::Meta;
use proto::message::{Attr, FileKind, Outcome, Owner, Promise, View};
use proto::{Ino, Name};
use read::FileReader;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use write::Writer;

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
    found: Attr,
    reader: Arc<FileReader>,
    locks: Arc<Locks>,
    lookahead: Arc<Lookahead>,
    writer: Arc<Writer>,
    meta: Arc<Meta>,
    kernel: Arc<KernelCache>,
    context: Arc<Context>,
    handles: Handles,
    accessed: Accessed,
    statfs: statfs::LastStatfs,
}

/// Says how long the kernel may keep what an operation has found. It does only where the mount is told before anyone
/// else changes it.
pub struct Showing {
    fs: Fs,
    since: Since,
}

impl Showing {
    /// An inode's attributes.
    pub fn attributes(&self, stat: &Stat) -> Duration {
        let (client, ino) = (self.fs.client(), self.fs.ino(stat.ino));
        let Some(covering) = stat.covering else { return Duration::ZERO };
        if !self.fs.inner.kernel.is_attached() || self.fs.inner.meta.is_changing(&covering) {
            return Duration::ZERO;
        }
        client.shown().attributes(client.promises(), self.since, covering, ino)
    }

    /// Both, where the kernel is told of one time only.
    pub fn entry(&self, dir: u64, name: &[u8], stat: &Stat) -> Duration {
        self.name(dir, name).min(self.attributes(stat))
    }

    /// What a name in a directory is, or that it is absent.
    pub fn name(&self, dir: u64, name: &[u8]) -> Duration {
        let client = self.fs.client();
        let (dir, Ok(name)) = (self.fs.ino(dir), Name::new(name)) else { return Duration::ZERO };
        let forgets = self.fs.inner.kernel.forgets_names();
        if !forgets || self.fs.inner.meta.is_changing(&Promise::Dir(dir)) {
            return Duration::ZERO;
        }
        client.shown().name(client.promises(), self.since, dir, &name)
    }
}

impl Fs {
    /// For work that goes on by itself and must not keep a filesystem that nobody uses any more.
    fn if_there(fs: &Weak<Inner>) -> Option<Fs> {
        fs.upgrade().map(|inner| Fs { inner })
    }

    /// The filesystem below `path` of the client's namespace; an authenticated
    /// look at that directory has succeeded when this returns. Must be called
    /// inside a tokio runtime, which then runs its tasks.
    pub async fn open_root(client: Client, config: FsConfig, path: &Path, patience: &Patience) -> Result<Fs, FsError> {
        use std::os::unix::ffi::OsStrExt;
        let mut attr = entry(call(&client, View::Getattr { ino: client.root() }, patience).await?, "getattr")?;
        for part in path.as_os_str().as_bytes().split(|b| *b == b'/').filter(|part| !part.is_empty()) {
            let view = View::Lookup { dir: attr.ino, name: Name::new(part)? };
            attr = entry(call(&client, view, patience).await?, "lookup")?;
        }
        if attr.kind != FileKind::Dir {
            return Err(FsError::NotDirectory);
        }
        let context = Arc::new(Context::new(client, config));
        let kernel = Arc::new(KernelCache::new(attr.ino, context.runtime().clone()));
        let chunks = Arc::new(Chunks::new(context.clone()));
        let locktable = Arc::new(LockTable::default());
        let meta = Arc::new(Meta::new(context.clone(), kernel.clone(), chunks.clone()));
        let writer = Arc::new(Writer::new(context.clone(), kernel.clone(), chunks.clone(), locktable, meta.clone()));
        let lookahead = Arc::new(Lookahead::new(context.clone(), chunks.clone(), meta.clone()));
        let locks = Arc::new(Locks::new(context.clone(), kernel.clone(), meta.clone(), writer.clone()));
        let reader = Arc::new(FileReader::new(chunks, meta.clone(), writer.clone(), lookahead.clone()));
        let fs = Fs {
            inner: Arc::new(Inner {
                root: attr.ino,
                found: attr,
                reader,
                locks,
                lookahead,
                writer,
                meta,
                kernel,
                handles: Handles::default(),
                accessed: Accessed::default(),
                statfs: statfs::LastStatfs::default(),
                context,
            }),
        };
        fs.watch_invalidations();
        Ok(fs)
    }

    pub fn client(&self) -> &Client {
        self.inner.context.client()
    }

    pub fn tier(&self) -> Option<&Tier> {
        self.config().tier.as_deref()
    }

    /// Where the kernel is told what it must not keep any longer; only the first one counts.
    pub fn set_kernel(&self, kernel: Arc<dyn Kernel>) {
        self.inner.kernel.attach(kernel);
        let inner = Arc::downgrade(&self.inner);
        self.client().set_forgetter(Box::new(move |forget, done| {
            if let Some(fs) = Fs::if_there(&inner) {
                fs.inner.kernel.have_forgotten(forget, done);
            }
        }));
    }

    /// To be taken before an operation looks at anything: what it finds may then be kept by the kernel as long as that says.
    pub fn showing(&self) -> Showing {
        Showing { fs: self.clone(), since: self.client().shown().since() }
    }

    /// Bytes written and not yet answered for.
    pub fn dirty_bytes(&self) -> usize {
        let pending = self.inner.writer.all_files().into_iter().filter_map(|file| file.pending());
        pending.map(|pending| pending.bytes as usize).sum()
    }

    /// The root directory's number, as callers of these functions see it.
    pub fn root(&self) -> u64 {
        ROOT
    }

    fn shown_uid(&self, owner: Owner) -> u32 {
        let owners = &self.config().owners;
        match owner {
            Owner::Number(uid) if !owners.every_uid => uid,
            _ => owners.uid,
        }
    }

    fn shown_gid(&self, owner: Owner) -> u32 {
        let owners = &self.config().owners;
        match owner {
            Owner::Number(gid) if !owners.every_gid => gid,
            _ => owners.gid,
        }
    }

    fn config(&self) -> &FsConfig {
        self.inner.context.config()
    }

    /// The inode that a kernel inode number refers to.
    fn ino(&self, ino: u64) -> Ino {
        self.inner.kernel.ino(ino)
    }
}

/// The attributes that an answer consists of.
fn entry(reply: Reply, op: &'static str) -> Result<Attr, FsError> {
    match reply.outcome {
        Outcome::Entry(attr) => Ok(attr),
        _ => Err(FsError::WrongAnswer { op }),
    }
}
