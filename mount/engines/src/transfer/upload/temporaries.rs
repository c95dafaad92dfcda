//! Tracks the temporary files of one namespace: finds those that can be resumed, and removes the others.
//!
//! Resumable files are in the root, where every client finds them and where they keep no directory from being deleted.
//! Removal is best effort, because a later sweep tries again.

use super::leftover::{Leftover, Quota, TIGHT_LIFETIME, new_name};
use super::requests::Requests;
use crate::remote::TEMPORARY_PREFIX;
use crate::remote::session::SessionError;
use crate::transfer::{ResumeKey, is_generated};
use bytes::Bytes;
use futures_util::future::join_all;
use kfs_base::mutex::lock;
use kfs_client::reply::Statfs;
use proto::message::{Attr, AttrChange, Delete, FileKind, Listed, Listing, Op, Outcome, Resource, View};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, timeout};

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Removing the file of a killed process waits until its leases have expired.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an upload waits for a cancelled one of the same file to stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
const HANDOVER_POLL: Duration = Duration::from_millis(50);
const LISTED_ENTRIES: u32 = 256;

pub struct Temporaries {
    requests: Requests,
    prefix: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    in_use: BTreeMap<Name, Option<ResumeKey>>,
    /// The temporary files to remove, each with its directory.
    garbage: BTreeMap<Name, Ino>,
    /// The directories other than the root that hold an interrupted upload.
    other_dirs: BTreeSet<Ino>,
    /// The number of resumable uploads that this process has abandoned in the root.
    interruptions: u64,
    /// The value of `interruptions` when a listing of the root last showed no leftover of this uploader.
    clean_at: Option<u64>,
    tidied: Option<Instant>,
}

/// A name in use. Dropping it leaves its file to the next cleanup, or to a later upload.
pub(super) struct Temporary {
    owner: Arc<Temporaries>,
    pub dir: Ino,
    pub name: Name,
    pub key: Option<ResumeKey>,
}

impl Temporaries {
    pub(super) fn new(requests: Requests, tag: &str) -> Arc<Temporaries> {
        Arc::new(Temporaries { requests, prefix: format!("{TEMPORARY_PREFIX}{tag}"), state: Mutex::default() })
    }

    /// Whether a listed entry is a temporary file that the caller should overlook, because this type removes it.
    pub fn adopt(&self, dir: Ino, entry: &Listed) -> bool {
        let Some(leftover) = self.leftover(entry) else { return false };
        let has_expired = leftover.has_expired(Quota::Ample);
        if has_expired {
            self.state().garbage.insert(entry.name.clone(), dir);
        } else if leftover.is_own {
            self.note_resumable(dir);
        }
        has_expired || leftover.is_own
    }

    /// Removes the files that are known to be garbage.
    pub async fn clean_up(&self) {
        let garbage = std::mem::take(&mut self.state().garbage);
        join_all(garbage.into_iter().map(|(name, dir)| self.discard(dir, name, CLEANUP_TIMEOUT))).await;
    }

    /// Cleans up before the process ends. Returns the bytes that stay for resuming after an interruption.
    pub async fn close(&self) -> u64 {
        let is_interrupted = self.state().interruptions > 0;
        let sweep = async { if is_interrupted { self.sweep(self.root(), 0, &[]).await } else { 0 } };
        tokio::join!(sweep, self.clean_up()).0
    }

    /// Removes the expired leftovers, and all of this uploader's except the `wanted` ones. Most calls need no request.
    pub async fn tidy(&self, wanted: &[ResumeKey]) {
        let mut dirs = self.state().other_dirs.clone();
        if !self.is_clean() || self.state().tidied.is_none_or(|at| at.elapsed() >= TIGHT_LIFETIME) {
            self.state().tidied = Some(Instant::now());
            dirs.insert(self.root());
        }
        for dir in dirs {
            self.remove_if(dir, 0, |found, quota| found.is_own && !found.resumes(wanted) || found.has_expired(quota))
                .await;
        }
    }

    /// Removes the leftovers that have expired or leave no space for `needed_bytes`, except this uploader's `wanted`
    /// ones. Returns the bytes that this uploader still has in `dir`.
    pub async fn sweep(&self, dir: Ino, needed_bytes: u64, wanted: &[ResumeKey]) -> u64 {
        self.remove_if(dir, needed_bytes, |leftover, quota| !leftover.resumes(wanted) && leftover.has_expired(quota))
            .await
    }

    pub(super) fn reserve(self: &Arc<Self>, dir: Ino, key: Option<ResumeKey>) -> Temporary {
        let name = new_name(&self.prefix, key);
        self.state().in_use.insert(name.clone(), key);
        Temporary { owner: Arc::clone(self), dir, name, key }
    }

    /// The largest interrupted upload with this key. It gets a new name, so that its writer can never publish it.
    pub(super) async fn claim(
        self: &Arc<Self>,
        key: ResumeKey,
        target_dir: Ino,
    ) -> Result<Option<(Temporary, Attr)>, SessionError> {
        let started = Instant::now();
        while self.state().in_use.values().any(|used| *used == Some(key)) && started.elapsed() < HANDOVER_TIMEOUT {
            tokio::time::sleep(HANDOVER_POLL).await;
        }
        let beside = self.state().other_dirs.get(&target_dir).copied();
        let mut found = Vec::new();
        for dir in beside.into_iter().chain((!self.is_clean()).then(|| self.root())) {
            let listed = self.list(dir).await?.into_iter();
            found.extend(listed.filter(|(_, leftover)| leftover.resumes(&[key])).map(|(entry, _)| (dir, entry)));
        }
        let Some((dir, entry)) = found.into_iter().max_by_key(|(_, entry)| entry.attr.allocated) else {
            return Ok(None);
        };
        let claimed = self.reserve(dir, Some(key));
        match self.requests.rename((dir, entry.name), claimed.place(), super::Overwrite::Never).await {
            Err(SessionError::Refused(_)) => Ok(None),
            attr => Ok(Some((claimed, attr?))),
        }
    }

    /// The free and the total bytes, if there is a quota.
    pub(super) async fn space(&self) -> Option<(u64, u64)> {
        if !self.requests.client.quota().is_limited(Resource::Bytes) {
            return None;
        }
        let Statfs { bytes_total, bytes_used, .. } = self.requests.view(View::Statfs).await.ok()?;
        Some((bytes_total.saturating_sub(bytes_used), bytes_total))
    }

    async fn remove_if(&self, dir: Ino, needed_bytes: u64, is_garbage: impl Fn(Leftover, Quota) -> bool) -> u64 {
        let look = async {
            let found = self.list(dir).await.ok().filter(|found| !found.is_empty())?;
            Some((found, self.space().await))
        };
        let Ok(Some((found, space))) = timeout(CLEANUP_TIMEOUT, look).await else { return 0 };
        let quota = match space {
            Some((free, _)) if free < needed_bytes => Quota::Exhausted,
            Some((free, total)) if free < total / 10 => Quota::Tight,
            _ => Quota::Ample,
        };
        let (garbage, kept): (Vec<_>, Vec<_>) = found.into_iter().partition(|(_, found)| is_garbage(*found, quota));
        join_all(garbage.into_iter().map(|(entry, _)| self.discard(dir, entry.name, LEFTOVER_TIMEOUT))).await;
        kept.iter().filter(|(_, leftover)| leftover.is_own).map(|(entry, _)| entry.attr.allocated).sum()
    }

    async fn list(&self, dir: Ino) -> Result<Vec<(Listed, Leftover)>, SessionError> {
        let interruptions = self.state().interruptions;
        let page = View::Readdir { dir, after: None, limit: LISTED_ENTRIES };
        let page = self.requests.view::<Listing>(page).await;
        if matches!(page, Err(SessionError::Refused(_))) {
            self.state().other_dirs.remove(&dir);
        }
        let page = page?;
        let found = page.entries.into_iter().filter_map(|entry| self.leftover(&entry).map(|found| (entry, found)));
        let found = Vec::from_iter(found);
        if found.iter().any(|(_, leftover)| leftover.is_own) {
            self.note_resumable(dir);
        } else if dir == self.root() {
            self.state().clean_at = Some(interruptions);
        } else {
            self.state().other_dirs.remove(&dir);
        }
        Ok(found)
    }

    fn leftover(&self, Listed { name, attr, .. }: &Listed) -> Option<Leftover> {
        (is_generated(name.as_bytes()) && attr.kind != FileKind::Dir && !self.state().in_use.contains_key(name))
            .then(|| Leftover::new(&self.prefix, name, attr, self.requests.client.now()))
    }

    async fn discard(&self, dir: Ino, name: Name, limit: Duration) {
        let remove = async {
            let removed = self.requests.call(Op::Delete(Delete::Unlink { dir, name }), Bytes::new()).await;
            // The session of a killed process keeps the file, and its quota, until the session expires.
            if let Ok(Outcome::Removed(Attr { ino, nlink: 0, allocated: 1.., .. })) = removed {
                let _ = self.requests.set_attributes(ino, AttrChange { size: Some(0), ..AttrChange::default() }).await;
            }
        };
        let _ = timeout(limit, remove).await;
        self.requests.client.quota().free_unused();
    }

    fn note_resumable(&self, dir: Ino) {
        if dir != self.root() {
            self.state().other_dirs.insert(dir);
        }
    }

    fn is_clean(&self) -> bool {
        let state = self.state();
        state.clean_at == Some(state.interruptions)
    }

    fn root(&self) -> Ino {
        self.requests.client.root()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Temporary {
    pub fn place(&self) -> (Ino, Name) {
        (self.dir, self.name.clone())
    }

    /// Stops tracking the name, after its file was renamed or removed.
    pub fn release(self) {
        self.owner.state().in_use.remove(&self.name);
    }

    pub async fn discard(self) {
        self.owner.discard(self.dir, self.name.clone(), CLEANUP_TIMEOUT).await;
        self.release();
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let mut state = self.owner.state();
        match state.in_use.remove(&self.name) {
            Some(Some(_)) if self.dir == self.owner.root() => state.interruptions += 1,
            Some(Some(_)) => _ = state.other_dirs.insert(self.dir),
            Some(None) => _ = state.garbage.insert(self.name.clone(), self.dir),
            None => {}
        }
    }
}
