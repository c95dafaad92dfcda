//! Reports the namespace's usage. No lease covers it, so it is fetched from the server and cached briefly.
//!
//! find, du, rm and grep call statfs early in a tree walk, only to learn the filesystem type (gnulib's fts). Far from
//! the quota, they get the last known values at once.

use crate::context::Context;
use crate::directories::Directories;
use crate::error::FsError;
use crate::kernel::KernelCache;
use crate::meta::Meta;
use crate::volume::Volume;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
pub use kfs_client::reply::Statfs;
use proto::message::{Resource, View};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// How long a statfs reply is reused.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// A statfs this soon after reading a directory that is still open counts as part of a tree walk.
const LISTED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Default)]
struct CachedStatfs {
    value: Option<Statfs>,
    /// The time of the last reply that a caller waited for.
    fetched_at: Option<Instant>,
    /// Whether a background request is in flight.
    is_prefetching: bool,
}

/// The statfs calls. Owns the last reply.
pub struct Usage {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    directories: Arc<Directories>,
    last: Mutex<CachedStatfs>,
}

impl Usage {
    pub(crate) fn new(volume: &Volume, directories: Arc<Directories>) -> Usage {
        let Volume { context, kernel, meta, .. } = volume.clone();
        Usage { context, kernel, meta, directories, last: Mutex::default() }
    }

    /// The namespace's usage. Without a quota, a reply is reused for a second. The last reply is also used while the
    /// server is unreachable, so programs that query every mount do not hang.
    pub async fn statfs(&self, timeout: &WaitLimit) -> Result<Statfs, FsError> {
        self.context.client().quota().free_surplus();
        let is_fresh = lock(&self.last).fetched_at.is_some_and(|when| when.elapsed() < CACHE_TTL);
        let is_limited = Resource::ALL.into_iter().any(|of| self.context.client().quota().is_limited(of));
        if let Some(statfs) = lock(&self.last).value.filter(|_| is_fresh && !is_limited) {
            return Ok(statfs);
        }
        let request = async {
            let statfs = self.context.view(View::Statfs, timeout).await?.outcome;
            let mut last = lock(&self.last);
            (last.value, last.fetched_at) = (Some(statfs), Some(Instant::now()));
            Ok(statfs)
        };
        let is_known = lock(&self.last).value.is_some();
        // The default has size 0, so df omits the mount.
        self.context.or_fallback(request, is_known, || lock(&self.last).value.unwrap_or_default()).await
    }

    /// [`Self::statfs`] for an inode. If the inode or its parent is being listed, may return the last values without
    /// waiting.
    pub async fn statfs_at(self: &Arc<Self>, ino: u64, timeout: &WaitLimit) -> Result<Statfs, FsError> {
        let ino = self.kernel.ino(ino);
        let mut dirs = std::iter::once(ino).chain(self.meta.cache().parent(ino));
        let is_walk = dirs.any(|dir| self.directories.is_being_listed(dir, LISTED_WITHIN));
        // Near the quota, programs rely on the free space.
        let known = lock(&self.last).value;
        let Some(statfs) = known.filter(|_| is_walk && self.context.client().spares().is_far_from_quota()) else {
            return self.statfs(timeout).await;
        };
        self.ask_statfs_ahead();
        Ok(statfs)
    }

    /// Refreshes the cached usage in the background, for the next tree walk.
    pub fn ask_statfs_ahead(self: &Arc<Self>) {
        if std::mem::replace(&mut lock(&self.last).is_prefetching, true) {
            return;
        }
        let submitted = self.context.client().requests().submit(View::Statfs);
        self.context.on_background_reply(self, submitted, |usage, reply| {
            let mut last = lock(&usage.last);
            let statfs = reply.and_then(|reply| Some(reply.typed().ok()?.outcome));
            (last.value, last.is_prefetching) = (statfs.or(last.value), false);
        });
    }
}
