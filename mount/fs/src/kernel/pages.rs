//! Records which version of each file is in the kernel's page cache, and invalidates stale pages.

use super::KernelCache;
use crate::error::FsError;
use foldhash::HashMap;
use kfs_client::{Patience, Reply};
use proto::bytes_lru::BytesLru;
use proto::message::Promise;
use proto::{Ino, Position};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;

/// Inodes whose kernel pages are known by version, in bytes of memory.
pub const PAGES_BYTES: usize = 4 << 20;
const PAGE_ENTRY_BYTES: usize = 144;
/// How long the kernel keeps what was read or written without a promise. So whoever has mapped it gets on, and what
/// another mount writes all the time is read anew no more often than that.
const UNLEASED_PAGES_TTL: Duration = Duration::from_millis(250);

/// What the kernel is to do with the pages that it has of a file that has just been opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pages {
    /// They are still right.
    Keep,
    /// They may be wrong.
    Drop,
    /// Reads and writes go past them (`bypass.rs`).
    Bypass,
}

/// The kernel's pages of an inode are of this version.
pub struct KernelPages {
    version: Position,
    /// All others are gone. The kernel drops them when the program that has opened the file runs again, and another one
    /// may open it before.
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
        let mut pages = self.pages();
        pages.get(&ino).is_some_and(|known| known.version == version && known.dropped.is_confirmed())
    }

    /// The kernel has no pages but of this version.
    pub fn set_pages_version(&self, ino: Ino, version: Position) {
        let dropped = PagesDropped(Arc::new(AtomicBool::new(true)));
        self.pages().insert(ino, KernelPages { version, dropped }, PAGE_ENTRY_BYTES);
    }

    /// A file of this version is opened. What the kernel is to do with its pages, and what tells that it has.
    pub fn open_pages(&self, ino: Ino, version: Position) -> (Pages, PagesDropped) {
        let mut pages = self.pages();
        if let Some(known) = pages.get(&ino).filter(|known| known.version == version) {
            let pages = if known.dropped.is_confirmed() { Pages::Keep } else { Pages::Drop };
            return (pages, known.dropped.clone());
        }
        let dropped = PagesDropped::default();
        pages.insert(ino, KernelPages { version, dropped: dropped.clone() }, PAGE_ENTRY_BYTES);
        (Pages::Drop, dropped)
    }

    /// A change of our own, which the kernel's pages know, has led from one version to the next.
    pub fn advance_pages_version(&self, ino: Ino, before: Option<Position>, now: Position) {
        let mut pages = self.pages();
        match (pages.get(&ino), before) {
            (Some(known), Some(before)) if known.version == before => known.version = now,
            _ => drop(pages.remove(&ino)),
        }
    }

    /// The kernel's pages may be wrong.
    fn forget_pages_version(&self, ino: Ino) {
        self.pages().remove(&ino);
    }

    pub fn forget_all_pages_versions(&self) {
        *self.pages() = BytesLru::new(PAGES_BYTES);
    }

    fn pages(&self) -> MutexGuard<'_, BytesLru<Ino, KernelPages>> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn content_invalidated(&self, ino: Ino) {
        self.forget_pages_version(ino);
        if self.open_inodes().contains_key(&ino) {
            self.inval_pages(ino);
        }
    }

    /// The answer to a program's read or write. One that does not promise the content (that to a write which had to wait for
    /// what others were delegated) leaves this mount untold of others' next change. So the kernel's pages go a little later,
    /// once for all that came until then. Whoever reads on is promised the content by then, or this comes again.
    pub fn expire_pages_unless_leased(self: &Arc<Self>, ino: Ino, reply: &Reply) {
        if reply.granted.iter().any(|(lease, _)| *lease == Promise::Content(ino)) {
            return;
        }
        let Some(is_expiry_scheduled) = self.open_inodes().get(&ino).cloned() else { return };
        if is_expiry_scheduled.swap(true, Ordering::AcqRel) {
            return;
        }
        let kernel = Arc::downgrade(self);
        proto::task::spawn_on(&self.runtime, async move {
            tokio::time::sleep(UNLEASED_PAGES_TTL).await;
            // First: what is read from now on may come behind it.
            is_expiry_scheduled.store(false, Ordering::Release);
            if let Some(kernel) = kernel.upgrade() {
                kernel.inval_pages(ino);
            }
        });
    }

    /// Asks the kernel to drop its pages of an inode, some time soon.
    pub fn inval_pages(&self, ino: Ino) {
        self.forget_pages_version(ino);
        if let Some(kernel) = self.notifier.get() {
            kernel.inval_inode(self.kernel_ino(ino), None);
        }
    }

    /// Drops the kernel's pages unless they are of this version, and waits for that.
    pub async fn drop_stale_pages(&self, ino: Ino, version: Position, timeout: &Patience) -> Result<(), FsError> {
        let Some(kernel) = self.notifier.get() else { return Ok(()) };
        if self.has_pages_of(ino, version) {
            return Ok(());
        }
        let (sender, dropped) = oneshot::channel();
        kernel.inval_inode(self.kernel_ino(ino), Some(sender));
        // One that is not told has lost the kernel.
        if timeout.wait(dropped).await?.is_ok() {
            self.set_pages_version(ino, version);
        }
        Ok(())
    }

    /// Pages of an open file are invalidated at once. Those of a closed file wait for the next open.
    pub fn file_opened(&self, ino: Ino) {
        self.open_inodes().insert(ino, Arc::default());
    }

    pub fn file_closed(&self, ino: Ino) {
        self.open_inodes().remove(&ino);
    }

    fn open_inodes(&self) -> MutexGuard<'_, HashMap<Ino, Arc<AtomicBool>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
