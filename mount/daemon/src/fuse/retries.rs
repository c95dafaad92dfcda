//! Makes the kernel's retry after `ESTALE` succeed.
//!
//! A system call is several FUSE calls, and another client can remove the inode between them. On `ESTALE` the kernel
//! walks the path again, but only once. So, for a thread that has been given `ESTALE`:
//!
//! * lookups also open their inode on the server, which keeps it until the system call ends;
//! * a directory, which the server cannot keep, behaves like a removed one on a local disk.
//!
//! FUSE does not report the end of a system call. A retry that lasts too long only costs requests.

use kfs_base::mutex::lock;
use kfs_client::{OpenInode, WaitLimit};
use kfs_fs::error::FsError;
use kfs_fs::{Caller, CreateHow, Fs, Opened, Stat};
use kfs_routing::Router;
use kfs_sys::syscall;
use lru::LruCache;
use proto::Ino;
use proto::message::{FileKind, Refusal};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

const MAX_THREADS: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// The most inodes that one retry keeps open in turn. The kernel looks a replaced file or symlink up twice.
const MAX_OPENS: u32 = 32;
const MAX_DURATION: Duration = Duration::from_secs(30);
/// How often a create is tried while another client keeps creating and deleting the name.
const CREATE_ATTEMPTS: u32 = 32;

pub(super) struct Retries {
    router: Arc<Router>,
    runtime: Handle,
    by_thread: Mutex<LruCache<u32, Retry>>,
}

struct Retry {
    /// Whether the kernel's second path walk has begun, as the `getattr` of its permission check shows. False after a
    /// lookup's `ESTALE`, because the kernel repeats a mere revalidation without a new walk.
    has_begun: bool,
    opens: u32,
    open: Option<OpenInode>,
    expiry: JoinHandle<()>,
}

/// One FUSE call of a thread.
pub(super) struct Attempt {
    retries: Arc<Retries>,
    tid: u32,
}

impl Retries {
    pub fn new(router: Arc<Router>, runtime: Handle) -> Arc<Retries> {
        Arc::new(Retries { router, runtime, by_thread: Mutex::new(LruCache::new(MAX_THREADS)) })
    }

    pub fn attempt(self: &Arc<Self>, tid: u32) -> Attempt {
        Attempt { retries: self.clone(), tid }
    }
}

impl Attempt {
    /// Looks a name up, and opens its inode if the thread is retrying. Other threads use `ordinary`.
    pub async fn lookup<F: Future<Output = Result<Stat, FsError>>>(
        &self,
        fs: Fs,
        (dir, name): (u64, &[u8]),
        ordinary: impl FnOnce(Fs) -> F,
        wait_limit: &WaitLimit,
    ) -> Result<Stat, FsError> {
        let is_known = self.threads().contains(&self.tid);
        let opened =
            if is_known { Box::pin(fs.names().lookup_and_open(dir, name, wait_limit)).await } else { Ok(None) };
        let result = match opened.transpose() {
            Some(opened) => opened.map(|(stat, open)| self.keep_open(stat, open)),
            None => ordinary(fs).await,
        };
        if !is_stale(&result) {
            return result;
        }
        // A new walk finds a directory that has replaced this one, but the lookup of a name to create is not retried.
        let is_last = self.is_retry() || !Box::pin(syscall::creates_nothing(self.tid)).await;
        if is_last && Box::pin(self.retries.router.were_deleted(&[dir])).await {
            return not_found();
        }
        self.expect_retry(is_known);
        result
    }

    /// Handles the result of a `getattr` (the attributes and their TTL), and notes that an expected retry has begun.
    pub async fn getattr(&self, mut result: Result<(Stat, Duration), FsError>) -> Result<(Stat, Duration), FsError> {
        if let Some(retry) = self.threads().peek_mut(&self.tid) {
            retry.has_begun = true;
        }
        // With `protected_hardlinks`, link(2) refreshes its source's attributes, and fails by itself at a count of 0.
        if let Ok((stat @ Stat { kind: FileKind::File, nlink: 0, .. }, ttl)) = &mut result
            && !self.retries.router.nearest(stat.ino).files().is_open_file(stat.ino)
            && !Box::pin(syscall::creates_nothing(self.tid)).await
        {
            (stat.nlink, *ttl) = (1, Duration::ZERO);
        }
        self.track_stale(result)
    }

    /// Passes a result through, and prepares for the kernel's retry if it is `ESTALE`.
    pub fn track_stale<T>(&self, result: Result<T, FsError>) -> Result<T, FsError> {
        if is_stale(&result) {
            self.expect_retry(true);
        }
        result
    }

    /// Handles the result of a call on `inos`. If they were deleted and the kernel will not retry, returns
    /// `if_deleted`, the result that a local disk would give.
    pub async fn step<T>(
        &self,
        inos: &[u64],
        result: Result<T, FsError>,
        if_deleted: impl FnOnce() -> Result<T, FsError>,
    ) -> Result<T, FsError> {
        let router = &self.retries.router;
        // The kernel does not retry calls on a descriptor.
        let is_last = || self.is_retry() || inos.iter().all(|ino| router.nearest(*ino).directories().is_open_dir(*ino));
        let is_deleted = is_stale(&result) && is_last() && Box::pin(router.were_deleted(inos)).await;
        self.track_stale(if is_deleted { if_deleted() } else { result })
    }

    /// Handles the result of the last FUSE call of a system call, which ends the thread's retry.
    pub fn finish<T>(&self, result: Result<T, FsError>) -> Result<T, FsError> {
        self.end_retry();
        self.track_stale(result)
    }

    /// [`Attempt::finish`] for a call that changes the entries of `dirs`.
    pub async fn finish_in<T>(&self, dirs: &[u64], result: Result<T, FsError>) -> Result<T, FsError> {
        self.finish(self.step(dirs, result, not_found).await)
    }

    pub async fn link(
        &self,
        fs: &Fs,
        ino: u64,
        dir: u64,
        name: &[u8],
        wait_limit: &WaitLimit,
    ) -> Result<Stat, FsError> {
        let is_open = self.threads().peek(&self.tid).and_then(|retry| retry.open.as_ref()?.ino()) == Some(Ino(ino));
        let result = match fs.names().link(ino, dir, name, wait_limit).await {
            Err(error) if error.is(Refusal::NotFound) && is_open => {
                Box::pin(fs.names().relink(ino, dir, name, wait_limit)).await
            }
            Err(error) if error.is(Refusal::NotFound) && !self.is_retry() => Err(FsError::refused(Refusal::Stale)),
            result => result,
        };
        self.finish_in(&[dir, ino], result).await
    }

    pub async fn create(
        &self,
        fs: &Fs,
        who: Caller,
        (dir, name): (u64, &[u8]),
        (mode, flags, how): (u32, i32, CreateHow),
        wait_limit: &WaitLimit,
    ) -> Result<(Stat, Opened), FsError> {
        for _ in 0..CREATE_ATTEMPTS {
            match fs.files().create(who, dir, name, mode, how, wait_limit).await {
                Err(error) if error.is(Refusal::Exists) && flags & libc::O_EXCL == 0 => {}
                result => return self.finish_in(&[dir], result).await,
            }
            // Another client has created the name since its lookup. The kernel's retry opens it with all checks.
            if !self.is_retry() {
                break;
            }
            match Box::pin(fs.files().open_instead_of_create(who.uid, (dir, name), flags, wait_limit)).await {
                Err(error) if error.is(Refusal::NotFound) => {}
                result => return self.finish(result),
            }
        }
        self.finish(Err(FsError::refused(Refusal::Stale)))
    }

    fn is_retry(&self) -> bool {
        self.threads().peek(&self.tid).is_some_and(|retry| retry.has_begun)
    }

    fn expect_retry(&self, has_begun: bool) {
        let (retries, tid) = (Arc::downgrade(&self.retries), self.tid);
        let expiry = self.retries.runtime.spawn(async move {
            tokio::time::sleep(MAX_DURATION).await;
            if let Some(retries) = retries.upgrade() {
                retries.attempt(tid).end_retry();
            }
        });
        let _replaced = self.threads().push(tid, Retry { has_begun, opens: 0, open: None, expiry });
    }

    fn keep_open(&self, stat: Stat, open: OpenInode) -> Stat {
        let retry = self.threads().pop(&self.tid);
        if let Some(mut retry) = retry.filter(|retry| retry.opens < MAX_OPENS) {
            if stat.kind != FileKind::Dir {
                (retry.opens, retry.open) = (retry.opens + 1, Some(open));
            }
            let _evicted = self.threads().push(self.tid, retry);
        }
        stat
    }

    fn end_retry(&self) {
        let _ended = self.threads().pop(&self.tid);
    }

    /// Locks the table of retries. Drop no [`Retry`] under this lock, because closing its inode calls into the session.
    fn threads(&self) -> MutexGuard<'_, LruCache<u32, Retry>> {
        lock(&self.retries.by_thread)
    }
}

impl Drop for Retry {
    fn drop(&mut self) {
        self.expiry.abort();
    }
}

fn is_stale<T>(result: &Result<T, FsError>) -> bool {
    result.as_ref().is_err_and(|error| error.is(Refusal::Stale))
}

fn not_found<T>() -> Result<T, FsError> {
    Err(FsError::refused(Refusal::NotFound))
}
