//! Records which version of each file is in the kernel's page cache, and invalidates stale pages.

use super::KernelCache;
use crate::error::FsError;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use kfs_client::{Reply, WaitLimit};
use proto::message::Lease;
use proto::{Ino, Position};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// The most memory for tracking the versions of the kernel's cached pages.
pub const PAGES_BYTES: usize = 4 << 20;
const PAGE_ENTRY_BYTES: usize = 144;
/// How long the kernel keeps pages that were read or written without a lease. The delay lets a process that maps the
/// file make progress, and limits how often a file that another mount keeps writing is read again.
const UNLEASED_PAGES_TTL: Duration = Duration::from_millis(250);

/// How the kernel must treat its cached pages of a file that has just been opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pages {
    /// The pages are current.
    Keep,
    /// The pages may be stale.
    Drop,
    /// Reads and writes bypass the page cache.
    Bypass,
}

/// The content version of an inode's pages in the kernel.
pub struct KernelPages {
    version: Position,
    /// Whether pages of older versions are gone. The kernel drops them only when the opening process resumes, and
    /// another process may open the file before that.
    dropped: PagesDropped,
}

/// Set once the kernel has dropped the pages that the reply to an open told it to drop.
#[derive(Clone, Default)]
pub struct PagesDropped(Arc<AtomicBool>);

impl PagesDropped {
    pub fn confirm(&self) {
        self.0.store(true, Ordering::Release);
    }

    fn is_confirmed(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

impl KernelCache {
    /// Whether the kernel's pages are of this version.
    fn has_pages_of(&self, ino: Ino, version: Position) -> bool {
        let mut pages = lock(&self.pages);
        pages.get(&ino).is_some_and(|known| known.version == version && known.dropped.is_confirmed())
    }

    /// Records that all the kernel's pages of the inode have this version.
    pub fn set_pages_version(&self, ino: Ino, version: Position) {
        let dropped = PagesDropped(Arc::new(AtomicBool::new(true)));
        lock(&self.pages).insert(ino, KernelPages { version, dropped }, PAGE_ENTRY_BYTES);
    }

    /// Decides whether an open of this version keeps the kernel's pages. Also returns the flag that confirms a drop.
    pub fn open_pages(&self, ino: Ino, version: Position) -> (Pages, PagesDropped) {
        let mut pages = lock(&self.pages);
        if let Some(known) = pages.get(&ino).filter(|known| known.version == version) {
            let pages = if known.dropped.is_confirmed() { Pages::Keep } else { Pages::Drop };
            return (pages, known.dropped.clone());
        }
        let dropped = PagesDropped::default();
        pages.insert(ino, KernelPages { version, dropped: dropped.clone() }, PAGE_ENTRY_BYTES);
        (Pages::Drop, dropped)
    }

    /// Advances the pages' version after this mount's own change, which the pages already reflect.
    pub fn advance_pages_version(&self, ino: Ino, before: Option<Position>, now: Position) {
        let mut pages = lock(&self.pages);
        match (pages.get(&ino), before) {
            (Some(known), Some(before)) if known.version == before => known.version = now,
            _ => drop(pages.remove(&ino)),
        }
    }

    /// Makes the next open drop the inode's pages.
    fn forget_pages_version(&self, ino: Ino) {
        lock(&self.pages).remove(&ino);
    }

    pub fn forget_all_pages_versions(&self) {
        *lock(&self.pages) = BytesLru::new(PAGES_BYTES);
    }

    pub fn content_invalidated(&self, ino: Ino) {
        self.forget_pages_version(ino);
        if lock(&self.open).contains_key(&ino) {
            self.inval_pages(ino);
        }
    }

    /// Schedules a page invalidation if the reply to a read or write grants no content lease, as after a write that
    /// waited for a recall. Without a lease, this mount is not notified of other clients' changes.
    ///
    /// One invalidation covers all replies during the delay. The next read gets a lease or schedules another.
    pub fn expire_pages_unless_leased<T>(self: &Arc<Self>, ino: Ino, reply: &Reply<T>) {
        if reply.granted.iter().any(|(lease, _)| *lease == Lease::Content(ino)) {
            return;
        }
        let Some(is_expiry_scheduled) = lock(&self.open).get(&ino).cloned() else { return };
        if is_expiry_scheduled.swap(true, Ordering::AcqRel) {
            return;
        }
        let kernel = Arc::downgrade(self);
        proto::task::spawn_on(&self.runtime, async move {
            tokio::time::sleep(UNLEASED_PAGES_TTL).await;
            // Cleared first: a read from now on may fill pages after this invalidation, and needs its own.
            is_expiry_scheduled.store(false, Ordering::Release);
            if let Some(kernel) = kernel.upgrade() {
                kernel.inval_pages(ino);
            }
        });
    }

    /// Queues the invalidation of an inode's pages in the kernel.
    pub fn inval_pages(&self, ino: Ino) {
        self.forget_pages_version(ino);
        if let Some(kernel) = self.notifier.get() {
            kernel.inval_inode(self.kernel_ino(ino), None);
        }
    }

    /// Drops the kernel's pages unless they are of this version, and waits for that.
    pub async fn drop_stale_pages(&self, ino: Ino, version: Position, timeout: &WaitLimit) -> Result<(), FsError> {
        let Some(kernel) = self.notifier.get() else { return Ok(()) };
        if self.has_pages_of(ino, version) {
            return Ok(());
        }
        let (sender, dropped) = oneshot::channel();
        kernel.inval_inode(self.kernel_ino(ino), Some(sender));
        // The sender is dropped only if the connection to the kernel has ended.
        if timeout.wait(dropped).await?.is_ok() {
            self.set_pages_version(ino, version);
        }
        Ok(())
    }

    /// Waits until the kernel has dropped the file's pages, which writes out the dirty ones.
    pub async fn drop_pages(&self, ino: Ino) {
        let Some(kernel) = self.notifier.get() else { return };
        let (sender, dropped) = oneshot::channel();
        kernel.inval_inode(self.kernel_ino(ino), Some(sender));
        // The sender is dropped only if the connection to the kernel has ended.
        let _ = dropped.await;
    }

    /// Marks a file as open, so that its stale pages are invalidated at once instead of at the next open.
    pub fn file_opened(&self, ino: Ino) {
        lock(&self.open).insert(ino, Arc::default());
    }

    pub fn file_closed(&self, ino: Ino) {
        lock(&self.open).remove(&ino);
    }
}
