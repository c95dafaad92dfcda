//! The one rule for a step that destroys a file's content, because a program may be about to save new content there.
//!
//! Such a step completes at once only if a create and a write of about the old size could complete locally too.
//! Otherwise the mount first asks the server for what it lacks, so in an outage the step fails with the file intact.

use crate::context::Context;
use crate::error::FsError;
use crate::meta::{Changes, Meta};
use crate::stats::Stats;
use crate::write::Writer;
use kfs_base::mutex::lock;
use kfs_client::{CallError, WaitLimit};
use proto::message::{Upload, View};
use proto::{Ino, Name};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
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
struct Recent {
    shortage: Option<Instant>,
    removals: VecDeque<(Ino, Name, OldFile, Instant)>,
}

/// A file that is about to lose its content or its name.
#[derive(Clone, Copy)]
pub struct OldFile {
    ino: Ino,
    bytes: u64,
}

impl OldFile {
    fn new_bytes(self) -> u64 {
        self.bytes + self.bytes / 8 + GROWTH_BYTES
    }
}

/// Guards saves, and owns the record of recent removals.
pub struct Saves {
    context: Arc<Context>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    writer: Arc<Writer>,
    stats: Arc<Stats>,
    recent: Mutex<Recent>,
}

impl Saves {
    pub fn new(
        context: Arc<Context>,
        meta: Arc<Meta>,
        changes: Arc<Changes>,
        writer: Arc<Writer>,
        stats: Arc<Stats>,
    ) -> Saves {
        Saves { context, meta, changes, writer, stats, recent: Mutex::default() }
    }

    pub fn old_file(&self, ino: Ino) -> OldFile {
        OldFile { ino, bytes: self.meta.cache().last_attr(ino).map_or(0, |attr| self.stats.stat(&attr).blocks * 512) }
    }

    /// The file that a name last referred to. An unknown one counts as empty.
    pub fn old_file_at(&self, dir: Ino, name: &Name) -> OldFile {
        let ino = self.meta.cache().last_inode(dir, name);
        ino.map_or(OldFile { ino: dir, bytes: 0 }, |ino| self.old_file(ino))
    }

    /// Runs `locally`, which completes a change under a delegation. If the change destroys `old`, the rule applies.
    /// `None` means that the caller must send the change to the server, which has then just replied.
    pub async fn change_locally<T>(
        &self,
        old: Option<OldFile>,
        locally: impl Fn() -> Option<Result<T, FsError>>,
        timeout: &WaitLimit,
    ) -> Result<Option<T>, FsError> {
        self.changes.wait_for_slots(if old.is_some() { SAVE_SLOTS } else { 1 }, timeout).await?;
        let Some(old) = old else { return locally().transpose() };
        let can_save = self.context.client().spares().has_spare(self.quota_for(old))
            && self.context.client().health().stays_local()
            && self.writer.can_buffer(old.new_bytes());
        if can_save && let Some(done) = locally() {
            return done.map(Some);
        }
        Box::pin(self.ask_server(old, timeout)).await?;
        locally().transpose()
    }

    /// Reserves what a save lacks, and makes sure that the server replies. The save's first write would need this round
    /// trip otherwise.
    async fn ask_server(&self, old: OldFile, timeout: &WaitLimit) -> Result<(), FsError> {
        let client = self.context.client();
        let bytes = self.quota_for(old);
        if lock(&self.recent).shortage.is_none_or(|at| at.elapsed() >= SHORTAGE_PAUSE) {
            client.requests().wait(client.spares().reserve_spare(bytes), timeout).await?;
            // The step goes ahead all the same, because it may free the quota.
            lock(&self.recent).shortage = (!client.spares().has_spare(bytes)).then(Instant::now);
        }
        if client.health().since_last_message() >= RECENT_REPLY {
            // This brings the file's leases, and its delegation if that is free, but no content.
            let from = Upload::MAX_FILE_BYTES;
            match self.context.view(View::Extents { ino: old.ino, from, limit: 1 }, timeout).await {
                Ok(reply) => self.meta.cache_extents(from, reply),
                Err(FsError::Call(CallError::Refused { .. })) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub fn note_removal(&self, dir: Ino, name: &Name, old: OldFile) {
        let removals = &mut lock(&self.recent).removals;
        removals.truncate(MAX_REMOVALS - 1);
        removals.push_front((dir, name.clone(), old, Instant::now()));
    }

    /// The file that a create of this name replaces.
    pub fn just_removed(&self, dir: Ino, name: &[u8]) -> Option<OldFile> {
        self.removed_before(dir, name, Instant::now())
    }

    /// [`Self::just_removed`] for a call that began at `start`.
    pub fn removed_before(&self, dir: Ino, name: &[u8], start: Instant) -> Option<OldFile> {
        let recent = lock(&self.recent);
        let (.., old, at) = recent.removals.iter().find(|(of, old, ..)| (*of, old.as_bytes()) == (dir, name))?;
        (start.duration_since(*at) < REPLACES_WITHIN).then_some(*old)
    }

    /// Records a save that an outage has stopped between the removal and the create.
    pub fn create_failed(&self, old: Option<OldFile>, error: &FsError) {
        if let Some(old) = old.filter(|old| old.bytes > 0 && self.is_outage(error)) {
            let what = "was removed, and an outage then stopped its save; see `kfs versions`";
            self.context.note_file_loss(old.ino, what);
        }
    }

    pub fn is_outage(&self, error: &FsError) -> bool {
        match error {
            FsError::BufferFull { .. } | FsError::Call(CallError::TimedOut { .. }) => true,
            // With `hard`, only a signal ends the wait.
            FsError::Call(CallError::Interrupted) => self.context.client().health().is_stalled(),
            _ => false,
        }
    }

    /// More than the write buffer could not complete locally anyway.
    fn quota_for(&self, old: OldFile) -> u64 {
        old.new_bytes().min(self.context.config().dirty_bytes as u64)
    }
}
