//! The one rule for a step that destroys a file's content, because a program may be about to save new content there.
//!
//! Such a step completes at once only if a create and a write of about the old size could complete locally too.
//! Otherwise the mount first asks the server for what it lacks, so in an outage the step fails with the file intact.

use crate::Fs;
use crate::error::FsError;
use kfs_client::{CallError, WaitLimit};
use proto::message::{Upload, View};
use proto::mutex::lock;
use proto::{Ino, Name};
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A reply this recent shows that the server is reachable.
const RECENT_REPLY: Duration = Duration::from_millis(250);
/// How much a file may grow in a save, in addition to an eighth of its size.
const GROWTH_BYTES: u64 = 256 << 10;
/// The changes of one save, such as a create, a chown and a chmod, that may precede its first write.
const SAVE_SLOTS: u32 = 16;
/// The pause after a request that got too little quota, so that `rm -r` at the quota does not wait for each file.
const SHORTAGE_PAUSE: Duration = Duration::from_secs(1);
/// A create this soon after the removal of its name replaces that file.
const REPLACES_WITHIN: Duration = Duration::from_secs(5);
const MAX_REMOVALS: usize = 32;

#[derive(Default)]
pub struct Saves {
    is_guarded: AtomicBool,
    recent: Mutex<Recent>,
}

#[derive(Default)]
struct Recent {
    shortage: Option<Instant>,
    removals: VecDeque<(Ino, Name, OldFile, Instant)>,
}

/// A file that is about to lose its content or its name.
#[derive(Clone, Copy)]
pub(super) struct OldFile {
    ino: Ino,
    bytes: u64,
}

impl OldFile {
    fn new_bytes(self) -> u64 {
        self.bytes + self.bytes / 8 + GROWTH_BYTES
    }
}

impl Fs {
    /// Makes unlink, rename and truncate check first that the rest of a save could follow during an outage, and makes
    /// fallocate check the quota. It also keeps quota reserved for that. Without this, only `O_TRUNC` is guarded.
    pub fn guard_saves(&self) {
        let client = self.client();
        if client.pinned().is_none() {
            self.inner.saves.is_guarded.store(true, Ordering::Relaxed);
            if client.role().can_write() {
                client.keep_spare(self.config().dirty_bytes);
                self.volume().meta().prefetch_clone_support();
            }
        }
    }

    pub(super) fn guards_saves(&self) -> bool {
        self.inner.saves.is_guarded.load(Ordering::Relaxed)
    }

    pub(super) fn old_file(&self, ino: Ino) -> OldFile {
        OldFile { ino, bytes: self.volume().meta().last_attr(ino).map_or(0, |attr| self.stat(&attr).blocks * 512) }
    }

    /// The file that a name last referred to. An unknown one counts as empty.
    pub(super) fn old_file_at(&self, dir: Ino, name: &Name) -> OldFile {
        let ino = self.volume().meta().last_inode(dir, name);
        ino.map_or(OldFile { ino: dir, bytes: 0 }, |ino| self.old_file(ino))
    }

    /// Runs `locally`, which completes a change under a delegation. If the change destroys `old`, the rule applies.
    /// `None` means that the caller must send the change to the server, which has then just replied.
    pub(super) async fn change_locally<T>(
        &self,
        old: Option<OldFile>,
        locally: impl Fn() -> Option<Result<T, FsError>>,
        timeout: &WaitLimit,
    ) -> Result<Option<T>, FsError> {
        let volume = self.volume();
        volume.meta().wait_for_slots(if old.is_some() { SAVE_SLOTS } else { 1 }, timeout).await?;
        let Some(old) = old else { return locally().transpose() };
        let can_save = volume.client().has_spare(self.quota_for(old))
            && volume.client().stays_local()
            && volume.writer().can_buffer(old.new_bytes());
        if can_save && let Some(done) = locally() {
            return done.map(Some);
        }
        Box::pin(self.ask_server(old, timeout)).await?;
        locally().transpose()
    }

    /// Reserves what a save lacks, and makes sure that the server replies. The save's first write would need this round
    /// trip otherwise.
    async fn ask_server(&self, old: OldFile, timeout: &WaitLimit) -> Result<(), FsError> {
        let (volume, client, bytes) = (self.volume(), self.client(), self.quota_for(old));
        if lock(&self.inner.saves.recent).shortage.is_none_or(|at| at.elapsed() >= SHORTAGE_PAUSE) {
            client.wait(client.reserve_spare(bytes), timeout).await?;
            // The step goes ahead all the same, because it may free the quota.
            lock(&self.inner.saves.recent).shortage = (!client.has_spare(bytes)).then(Instant::now);
        }
        if client.since_last_message() >= RECENT_REPLY {
            // This brings the file's leases, and its delegation if that is free, but no content.
            let from = Upload::MAX_FILE_BYTES;
            match volume.context().view(View::Extents { ino: old.ino, from, limit: 1 }, timeout).await {
                Ok(reply) => volume.meta().cache_extents(from, reply),
                Err(FsError::Call(CallError::Refused { .. })) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(super) fn note_removal(&self, dir: Ino, name: &Name, old: OldFile) {
        let removals = &mut lock(&self.inner.saves.recent).removals;
        removals.truncate(MAX_REMOVALS - 1);
        removals.push_front((dir, name.clone(), old, Instant::now()));
    }

    /// The file that a create of this name replaces.
    pub(super) fn just_removed(&self, dir: Ino, name: &[u8]) -> Option<OldFile> {
        self.removed_before(dir, name, Instant::now())
    }

    /// [`Fs::just_removed`] for a call that began at `start`.
    pub(super) fn removed_before(&self, dir: Ino, name: &[u8], start: Instant) -> Option<OldFile> {
        let recent = lock(&self.inner.saves.recent);
        let (.., old, at) = recent.removals.iter().find(|(of, old, ..)| (*of, old.as_bytes()) == (dir, name))?;
        (start.duration_since(*at) < REPLACES_WITHIN).then_some(*old)
    }

    /// Records a save that an outage has stopped between the removal and the create.
    pub(super) fn create_failed(&self, old: Option<OldFile>, error: &FsError) {
        if let Some(old) = old.filter(|old| old.bytes > 0 && self.is_outage(error)) {
            let what = "was removed, and an outage then stopped its save; see `kfs versions`";
            self.volume().context().note_file_loss(old.ino, what);
        }
    }

    pub(super) fn is_outage(&self, error: &FsError) -> bool {
        match error {
            FsError::BufferFull { .. } | FsError::Call(CallError::TimedOut { .. }) => true,
            // With `hard`, only a signal ends the wait.
            FsError::Call(CallError::Interrupted) => self.client().is_stalled(),
            _ => false,
        }
    }

    /// More than the write buffer could not complete locally anyway.
    fn quota_for(&self, old: OldFile) -> u64 {
        old.new_bytes().min(self.config().dirty_bytes as u64)
    }
}
