//! Starts the threads that serve a mount, and connects the filesystem to the kernel's caches.

use super::KfsFuse;
use super::busy_poll::BusyPoll;
use super::entry_invalidator::{self, EntryInvalidator, EntryQueue};
use super::inodes::InodeNumbers;
use super::page_invalidator::{self, PageInvalidator, PageQueue};
use super::retries::Retries;
use fuser::{Config, Notifier, Session, SessionACL};
use kfs_fs::{Fs, Kernel, KernelInvalidation};
use kfs_routing::{Router, Volumes};
use kfs_sys::attach::Attached;
use kfs_sys::interrupt::Watcher;
use kfs_sys::options::MountOptions;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// The number of threads that read FUSE calls.
const THREADS: usize = 2;

/// A mount that is being served.
pub struct Serving {
    session: JoinHandle<io::Result<()>>,
    _page_invalidator: PageInvalidator,
    _entry_invalidator: EntryInvalidator,
    /// The only strong reference. If the descriptor outlived the mount, calls would hang instead of failing.
    _notifier: Arc<Notifier>,
}

impl Serving {
    /// Waits until the mount is gone. Returns the error if the FUSE session failed.
    pub fn join(self) -> io::Result<()> {
        self.session.join().map_err(|_| io::Error::other("a FUSE thread panicked"))?
    }

    /// Whether the mount is gone, so that [`Serving::join`] returns at once.
    pub fn is_over(&self) -> bool {
        self.session.is_finished()
    }
}

/// Serves `fs` on a mount's open `/dev/fuse`. Returns after the handshake with the kernel. Must be called inside the
/// runtime that will run the waiting calls.
pub fn serve(fs: Fs, attached: Attached) -> io::Result<Serving> {
    serve_with(Volumes::new(fs, None), None, attached, &MountOptions::default())
}

/// [`serve`]; with `compat32`, inode numbers, directory offsets and `statfs` counts fit 32-bit programs.
pub(crate) fn serve_with(
    volumes: Arc<Volumes>,
    notify: Option<Arc<crate::notify::Notifier>>,
    Attached { fd, identity }: Attached,
    &MountOptions { compat32, .. }: &MountOptions,
) -> io::Result<Serving> {
    let inodes = Arc::new(if compat32 { InodeNumbers::of_32_bits() } else { InodeNumbers::of_53_bits() });
    let can_expire_entries = Arc::new(AtomicBool::new(false));
    let router = Arc::new(Router::new(volumes.clone()));
    let filesystem = KfsFuse {
        retries: Retries::new(router.clone(), tokio::runtime::Handle::current()),
        router,
        can_expire_entries: can_expire_entries.clone(),
        can_mmap_direct_io: false,
        is_told_to_clear_setgid: false,
        notify: notify.clone(),
        device: identity.device,
        runtime: tokio::runtime::Handle::current(),
        watcher: Watcher::start()?,
        interrupts: Arc::default(),
        lock_handles: Arc::default(),
        inodes: inodes.clone(),
        compat32: compat32.then(Arc::default),
        busy_poll: BusyPoll::on(File::from(fd.try_clone()?)),
    };
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    // The kernel itself enforces allow_other by the mount's options.
    let session = Session::from_fd(filesystem, fd, SessionACL::All, config)?;
    let (page_worker, pages) = page_invalidator::start(session.notifier())?;
    let (entry_worker, names) = entry_invalidator::start(session.notifier())?;
    let notifier = Arc::new(session.notifier());
    let kernel = Arc::new(KernelCaches {
        inodes: inodes.clone(),
        pages,
        names,
        notifier: Arc::downgrade(&notifier),
        can_expire_entries,
    });
    volumes.set_kernel(kernel.clone());
    if let Some(notify) = notify {
        notify.emitter.attach(identity, kernel, Arc::new(move |ino| inodes.to_fs(fuser::INodeNo(ino)).0));
    }
    let session = std::thread::Builder::new().name("kfs-fuse".to_owned()).spawn(move || session.run())?;
    Ok(Serving { session, _page_invalidator: page_worker, _entry_invalidator: entry_worker, _notifier: notifier })
}

/// Treats `ECONNABORTED` as the normal end of a session. fuser 0.18 reports it for a read that races with the unmount.
pub fn unless_gone(ended: io::Result<()>) -> io::Result<()> {
    match ended {
        Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Ok(()),
        ended => ended,
    }
}

/// Invalidates the kernel's caches for the filesystem.
struct KernelCaches {
    inodes: Arc<InodeNumbers>,
    pages: PageQueue,
    names: EntryQueue,
    notifier: Weak<Notifier>,
    can_expire_entries: Arc<AtomicBool>,
}

impl Kernel for KernelCaches {
    fn inval_inode(&self, ino: u64, done: Option<oneshot::Sender<()>>) {
        self.pages.drop_pages(self.inodes.to_kernel(ino).0, done);
    }

    fn forget(&self, mut forget: KernelInvalidation, done: Box<dyn FnOnce() + Send>) {
        if !self.forgets_names() {
            // This kernel was given no names to cache. It would drop an entry instead of expiring it, and detach the
            // mounts below it.
            forget.names.clear();
        }
        for ino in forget.inodes.iter_mut().chain(forget.names.iter_mut().map(|(dir, _)| dir)) {
            *ino = self.inodes.to_kernel(*ino).0;
        }
        self.names.forget(forget, done);
    }

    fn attributes_changed(&self, ino: u64) {
        if let Some(notifier) = self.notifier.upgrade() {
            // A negative offset invalidates no pages, so it takes no lock. The call fails if the inode is not cached.
            let _ = notifier.inval_inode(self.inodes.to_kernel(ino), -1, 0);
        }
    }

    fn forgets_names(&self) -> bool {
        self.can_expire_entries.load(Ordering::Relaxed)
    }
}
