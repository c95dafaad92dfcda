//! Translates FUSE calls into [`Fs`](kfs_fs::Fs) calls. `fuse/dispatch.rs` leads from each callback to its handler.
//!
//! * Only this module and its submodules use `fuser`'s requests and replies.
//! * A callback never blocks. It replies on the FUSE thread if the caches have the result, and otherwise continues as a
//!   task.
//! * A callback first maps the kernel's inode numbers to those of `Fs`; replies map them back.
//! * The [`Router`] then picks the filesystem: the mount's root, or a share.
//! * Each call gets exactly one reply. A dropped reply reaches the program as `EIO`.
//! * The kernel caches pages. It caches names and attributes only while no other client can change them; otherwise the
//!   mount's own caches serve them.

mod attributes;
mod busy_poll;
mod compat32;
mod content;
mod convert;
mod credentials;
mod directories;
mod dispatch;
mod entries;
mod entry_invalidator;
mod files;
mod history;
mod init;
mod inodes;
mod interrupts;
mod locks;
mod notify;
mod page_invalidator;
mod retries;
mod serving;
mod signals;
mod standby;
mod warm;

pub(crate) use serving::serve_with;
pub use serving::{Serving, serve, unless_gone};

use crate::notify::Notifier;
use busy_poll::BusyPoll;
use compat32::ShortOffsets;
use convert::log_errno;
use fuser::{Errno, INodeNo, Request};
use inodes::InodeNumbers;
use interrupts::Interrupts;
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_routing::Router;
use kfs_sys::interrupt::{Kind, Watcher};
use locks::LockHandles;
use proto::inline;
use retries::Retries;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Unwraps the filesystem that the router chose, or replies with the routing error and returns from the callback.
macro_rules! routed {
    ($reply:ident, $route:expr) => {
        match $route {
            Ok(fs) => fs,
            Err(error) => return $reply.error($crate::fuse::convert::route_errno(error)),
        }
    };
}
use routed;

/// A reply that can carry an error. `fuser` exports no such trait.
trait Reply: Send + 'static {
    fn fail(self, errno: Errno);
}

macro_rules! impl_reply {
    ($($reply:ident),+) => {
        $(impl Reply for fuser::$reply {
            fn fail(self, errno: Errno) {
                self.error(errno);
            }
        })+
    };
}

impl_reply!(ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry);
impl_reply!(ReplyCopyFileRange, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr);

struct KfsFuse {
    router: Arc<Router>,
    retries: Arc<Retries>,
    /// The kernel can expire a directory entry without dropping it (`FUSE_HAS_EXPIRE_ONLY`).
    can_expire_entries: Arc<AtomicBool>,
    /// The kernel allows mmap on handles that bypass the page cache (`FUSE_DIRECT_IO_ALLOW_MMAP`).
    can_mmap_direct_io: bool,
    /// Whether the kernel says if a new ACL clears the setgid bit.
    is_told_to_clear_setgid: bool,
    /// The mount's major and minor device number, as in mountinfo.
    device: (u32, u32),
    runtime: tokio::runtime::Handle,
    watcher: Watcher,
    interrupts: Arc<Interrupts>,
    lock_handles: Arc<LockHandles>,
    inodes: Arc<InodeNumbers>,
    /// Set with the option `compat32`.
    compat32: Option<Arc<ShortOffsets>>,
    /// Set with the option `notify`.
    notify: Option<Arc<Notifier>>,
    busy_poll: BusyPoll,
}

impl KfsFuse {
    /// The router and the caller's wait limit, for calls that may have to open a share first.
    fn router_and_wait_limit(&self, req: &Request, ino: INodeNo) -> (Arc<Router>, WaitLimit) {
        (self.router.clone(), self.wait_limit(&self.router.nearest(ino.0), req, Kind::Ordinary))
    }

    /// Runs `work`, and replies with its error or passes its output to `done`: on this thread if it is ready at once,
    /// and otherwise on the thread that wakes it.
    fn run_call<T: Send + 'static, R: Reply>(
        &self,
        op: &'static str,
        reply: R,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
        done: impl FnOnce(R, T) + Send + 'static,
    ) {
        // Boxed because an async block would store the captured future twice, and these futures have several KiB.
        let work = Box::pin(work);
        inline::start(&self.runtime, async move {
            let _timer = crate::metrics::CALLS.start(op);
            match work.await {
                Ok(output) => done(reply, output),
                Err(error) => reply.fail(log_errno(op, error)),
            }
        });
        self.busy_poll.wait_for_call();
    }
}
