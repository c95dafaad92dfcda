//! How full the namespace is. No promise covers that, so it is asked for, and an answer is repeated for a moment.
//!
//! find, du, rm and grep ask too, about one of the first directories that they list: they want to know what kind of filesystem it
//! is on (gnulib's fts). Without a quota they are told what was known last, and wait for nothing.

use crate::Fs;
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::{Patience, Reply};
use proto::message::{Op, Outcome, Resource, View};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long one answer is repeated.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Who asks within this time after listing a directory that is still open goes through a tree.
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
    /// When somebody who had waited was told.
    fetched_at: Option<Instant>,
    /// It is being asked for, and nobody waits.
    is_prefetching: bool,
}

impl Fs {
    /// How full the namespace is. Without a quota one answer is repeated for a second; so is the last one while the server is away,
    /// for whoever asks of every mount on the machine.
    pub async fn statfs(&self, timeout: &Patience) -> Result<Statfs, FsError> {
        self.client().free_unused();
        let is_fresh = self.last_statfs().fetched_at.is_some_and(|when| when.elapsed() < CACHE_TTL);
        if let Some(statfs) = self.known_statfs().filter(|_| is_fresh) {
            return Ok(statfs);
        }
        let volume = self.root_volume();
        let request = async {
            let reply = volume.context().view(View::Statfs, timeout).await?;
            let statfs = Statfs::of(&reply).ok_or(FsError::WrongAnswer { op: "statfs" })?;
            let mut last = self.last_statfs();
            (last.value, last.fetched_at) = (Some(statfs), Some(Instant::now()));
            Ok(statfs)
        };
        let is_known = self.last_statfs().value.is_some();
        // df leaves out what has no size.
        volume.context().or_fallback(request, is_known, || self.last_statfs().value.unwrap_or_default()).await
    }

    /// The same for who asks about an inode, which may be a directory that is being listed, or stand in one.
    pub async fn statfs_at(&self, ino: u64, timeout: &Patience) -> Result<Statfs, FsError> {
        let ino = self.ino(ino);
        let mut dirs = std::iter::once(ino).chain(self.volume(ino).meta().parent(ino));
        match self.known_statfs().filter(|_| dirs.any(|dir| self.is_being_listed(dir, LISTED_WITHIN))) {
            Some(statfs) => {
                self.ask_statfs_ahead();
                Ok(statfs)
            }
            None => self.statfs(timeout).await,
        }
    }

    /// Finds out how full the namespace is for the next one who goes through a tree.
    pub fn ask_statfs_ahead(&self) {
        if std::mem::replace(&mut self.last_statfs().is_prefetching, true) {
            return;
        }
        let submitted = self.client().submit(Op::View(View::Statfs), Bytes::new());
        self.root_volume().context().on_background_reply(&self.inner, submitted, |inner, reply| {
            let fs = Fs { inner };
            let mut last = fs.last_statfs();
            (last.value, last.is_prefetching) = (reply.as_ref().and_then(Statfs::of).or(last.value), false);
        });
    }

    /// What was told last, unless there is a limit: then programs go by the rest.
    fn known_statfs(&self) -> Option<Statfs> {
        let is_limited = Resource::ALL.into_iter().any(|of| self.client().is_limited(of));
        self.last_statfs().value.filter(|_| !is_limited)
    }

    fn last_statfs(&self) -> MutexGuard<'_, CachedStatfs> {
        // Each step leaves it whole.
        self.inner.statfs.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
