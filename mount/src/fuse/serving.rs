//! The threads that serve a mount, and the way back to the kernel's caches.

use super::KfsFuse;
use super::forgetter::{self, Forgetter, KernelNames};
use super::invalidator::{self, Invalidator, KernelPages};
use super::linger::Linger;
use crate::fs::{Fs, Kernel, KernelForget};
use crate::sys::attach::Attached;
use crate::sys::interrupt::Watcher;
use fuser::{BackgroundSession, Config, INodeNo, Notifier, Session, SessionACL};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// Threads that take the kernel's requests.
const THREADS: usize = 2;

/// A mount that is being served.
pub struct Serving {
    session: BackgroundSession,
    _invalidator: Invalidator,
    _forgetter: Forgetter,
    /// Gone with the mount, which would hang instead of failing if anything kept its descriptor.
    _notifier: Arc<Notifier>,
}

impl Serving {
    /// Waits until the mount is gone. Fails with what ended it before its time.
    pub fn join(self) -> io::Result<()> {
        unless_gone(self.session.join())
    }

    /// Whether the mount is gone, so that [`Serving::join`] returns at once.
    pub fn is_over(&self) -> bool {
        self.session.guard.is_finished()
    }
}

/// Serves `fs` on an open `/dev/fuse` that belongs to a mount. When this returns
/// the handshake with the kernel is done. Must be called inside the runtime that
/// is to run what waits.
pub fn serve(fs: Fs, Attached { fd, identity }: Attached) -> io::Result<Serving> {
    let forgets_names = Arc::new(AtomicBool::new(false));
    let filesystem = KfsFuse {
        fs: fs.clone(),
        forgets_names: forgets_names.clone(),
        maps_bypassed: false,
        device: identity.device,
        runtime: tokio::runtime::Handle::current(),
        watcher: Watcher::start()?,
        linger: Linger::on(File::from(fd.try_clone()?)),
    };
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    // The kernel itself enforces allow_other by the mount's options.
    let device = File::from(fd.try_clone()?);
    let session = Session::from_fd(filesystem, fd, SessionACL::All, config)?;
    let (invalidator, pages) = invalidator::start(session.notifier())?;
    let (forgetter, names) = forgetter::start(session.notifier(), device)?;
    let notifier = Arc::new(session.notifier());
    fs.set_kernel(Arc::new(KernelCaches { pages, names, notifier: Arc::downgrade(&notifier), forgets_names }));
    Ok(Serving { session: session.spawn()?, _invalidator: invalidator, _forgetter: forgetter, _notifier: notifier })
}

/// A request that is being read in the very moment of the last unmount ends with `ECONNABORTED`; every other read says
/// `ENODEV`, which fuser takes for the end.
pub fn unless_gone(ended: io::Result<()>) -> io::Result<()> {
    match ended {
        Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Ok(()),
        ended => ended,
    }
}

/// What the kernel keeps.
struct KernelCaches {
    pages: KernelPages,
    names: KernelNames,
    notifier: Weak<Notifier>,
    forgets_names: Arc<AtomicBool>,
}

impl Kernel for KernelCaches {
    fn inval_inode(&self, ino: u64, done: Option<oneshot::Sender<()>>) {
        self.pages.drop_pages(ino, done);
    }

    fn forget(&self, mut forget: KernelForget, done: Box<dyn FnOnce() + Send>) {
        if !self.forgets_names() {
            // It keeps none, and would drop what it has there with all that is mounted below.
            forget.names.clear();
        }
        self.names.forget(forget, done);
    }

    fn attributes_changed(&self, ino: u64) {
        if let Some(notifier) = self.notifier.upgrade() {
            // What is negative names no pages, and so takes no lock. The kernel may not have the inode.
            let _ = notifier.inval_inode(INodeNo(ino), -1, 0);
        }
    }

    fn forgets_names(&self) -> bool {
        self.forgets_names.load(Ordering::Relaxed)
    }
}
