//! Reports the namespace's usage. No lease covers it, so it is fetched from the server and cached briefly.
//!
//! find, du, rm and grep call statfs early in a tree walk, only to learn the filesystem type (gnulib's fts). Far from
//! the quota, they get the last known values at once.

use crate::Fs;
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::{Reply, WaitLimit};
use proto::message::{Op, Outcome, Resource, View};
use proto::mutex::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How long a statfs reply is reused.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// A statfs this soon after reading a directory that is still open counts as part of a tree walk.
const LISTED_WITHIN: Duration = Duration::from_secs(5);

/// How full the namespace is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statfs {
    pub bytes_total: u64,
    pub bytes_used: u64,
    pub inodes_total: u64,
    pub inodes_used: u64,
}

impl Statfs {
    fn of(reply: &Reply) -> Option<Statfs> {
        let Outcome::Statfs { bytes_total, bytes_used, inodes_total, inodes_used } = reply.outcome else { return None };
        Some(Statfs { bytes_total, bytes_used, inodes_total, inodes_used })
    }
}

#[derive(Default)]
pub struct LastStatfs(Mutex<CachedStatfs>);

#[derive(Default)]
struct CachedStatfs {
    value: Option<Statfs>,
    /// The time of the last reply that a caller waited for.
    fetched_at: Option<Instant>,
    /// Whether a background request is in flight.
    is_prefetching: bool,
}

impl Fs {
    /// The namespace's usage. Without a quota, a reply is reused for a second. The last reply is also used while the
    /// server is unreachable, so programs that query every mount do not hang.
    pub async fn statfs(&self, timeout: &WaitLimit) -> Result<Statfs, FsError> {
        self.client().free_surplus();
        let is_fresh = lock(&self.inner.statfs.0).fetched_at.is_some_and(|when| when.elapsed() < CACHE_TTL);
        let is_limited = Resource::ALL.into_iter().any(|of| self.client().is_limited(of));
        if let Some(statfs) = lock(&self.inner.statfs.0).value.filter(|_| is_fresh && !is_limited) {
            return Ok(statfs);
        }
        let volume = self.volume();
        let request = async {
            let reply = volume.context().view(View::Statfs, timeout).await?;
            let statfs = Statfs::of(&reply).ok_or(FsError::WrongAnswer { op: "statfs" })?;
            let mut last = lock(&self.inner.statfs.0);
            (last.value, last.fetched_at) = (Some(statfs), Some(Instant::now()));
            Ok(statfs)
        };
        let is_known = lock(&self.inner.statfs.0).value.is_some();
        // The default has size 0, so df omits the mount.
        volume.context().or_fallback(request, is_known, || lock(&self.inner.statfs.0).value.unwrap_or_default()).await
    }

    /// [`Fs::statfs`] for an inode. If the inode or its parent is being listed, may return the last values without
    /// waiting.
    pub async fn statfs_at(&self, ino: u64, timeout: &WaitLimit) -> Result<Statfs, FsError> {
        let ino = self.ino(ino);
        let mut dirs = std::iter::once(ino).chain(self.volume().meta().parent(ino));
        let is_walk = dirs.any(|dir| self.is_being_listed(dir, LISTED_WITHIN));
        // Near the quota, programs rely on the free space.
        let known = lock(&self.inner.statfs.0).value;
        let Some(statfs) = known.filter(|_| is_walk && self.client().is_far_from_quota()) else {
            return self.statfs(timeout).await;
        };
        self.ask_statfs_ahead();
        Ok(statfs)
    }

    /// Refreshes the cached usage in the background, for the next tree walk.
    pub fn ask_statfs_ahead(&self) {
        if std::mem::replace(&mut lock(&self.inner.statfs.0).is_prefetching, true) {
            return;
        }
        let submitted = self.client().submit(Op::View(View::Statfs), Bytes::new());
        self.volume().context().on_background_reply(&self.inner, submitted, |inner, reply| {
            let fs = Fs { inner };
            let mut last = lock(&fs.inner.statfs.0);
            (last.value, last.is_prefetching) = (reply.as_ref().and_then(Statfs::of).or(last.value), false);
        });
    }
}
