//! The pack writer. It runs the jobs from [`Buffers`], on its own thread or on the caller's.

use super::buffers::{Buffer, Buffers, IndexTask, IndexUpdates, Job, JobKind};
use super::index::{ChunkLocation, NewPack};
use super::{PackError, Shared, pack_path};
use crate::storage::reason::Reason;
use crate::storage::s3::Upload;
use crate::text::panic_reason;
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use object_store::PutPayload;
use proto::chunk::ChunkName;
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The pause after a rewrite has failed for lack of space. New content may need the little that is left.
const REWRITE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// One connection to S3 is slow, so a full buffer becomes four packs of this size, uploaded in parallel.
const BUCKET_PACK_BYTES: usize = 8 << 20;

const PARALLEL_UPLOADS: usize = 8;
const PARALLEL_DELETES: usize = 16;

/// The packs that were stored, and why the others were not.
#[derive(Default)]
struct Written {
    packs: Vec<NewPack>,
    refusal: Option<PackError>,
}

impl Shared {
    pub(super) fn write_until_stopped(&self) {
        let mut buffers = self.lock();
        while !self.stop.load(Ordering::Relaxed) {
            let retry_in = self.uploads.retry_in().filter(|_| buffers.failure().is_ok());
            if retry_in == Some(Duration::ZERO) {
                buffers.retry_packing();
            }
            buffers = match (buffers.next(), retry_in) {
                (Some(job), _) => self.write(buffers, job),
                (None, Some(pause)) => {
                    self.work_ready.wait_timeout(buffers, pause).expect("nobody panics while holding the buffers").0
                }
                (None, None) => self.work_ready.wait(buffers).expect("nobody panics while holding the buffers"),
            };
        }
    }

    /// Waits for the writer thread to finish a job, or runs the next job if there is no such thread.
    pub(super) fn write_some<'a>(&'a self, mut buffers: MutexGuard<'a, Buffers>) -> MutexGuard<'a, Buffers> {
        buffers.start_packing();
        if self.has_writer {
            self.work_ready.notify_one();
            return self.written.wait(buffers).expect("the writer does not panic while holding the lock");
        }
        match buffers.next() {
            Some(job) => self.write(buffers, job),
            None => buffers,
        }
    }

    /// Runs one job with the lock released, then wakes the waiting threads.
    fn write<'a>(&'a self, buffers: MutexGuard<'a, Buffers>, mut job: Job) -> MutexGuard<'a, Buffers> {
        drop(buffers);
        // redb can panic on a damaged file. Without this, threads that wait for the writer would block forever.
        let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| self.do_job(&mut job)));
        let outcome = outcome.unwrap_or_else(|panic| Err(self.index.error("write", &panic_reason(&*panic))));
        let mut buffers = self.lock();
        buffers.done(job, outcome);
        self.written.notify_all();
        if buffers.failure().is_err() {
            // No more chunks will arrive, so wake the tasks that wait for one.
            self.arrived.notify_waiters();
        }
        buffers
    }

    fn do_job(&self, job: &mut Job) -> Result<(), PackError> {
        match &job.kind {
            JobKind::Pack(buffer) => {
                job.refused = self.pack(buffer, &job.updates)?;
                Ok(())
            }
            JobKind::Stage(chunks) => self.index.stage(chunks, &job.updates),
            JobKind::IndexTask(task) => self.do_task(task, &job.updates),
        }
    }

    /// Makes a buffer durable. Returns the chunks that the bucket refused, which are staged in the index now.
    fn pack(&self, buffer: &Buffer, updates: &IndexUpdates) -> Result<Vec<(ChunkName, Bytes)>, PackError> {
        let mut chunks: Vec<_> = buffer.order.iter().map(|name| (*name, buffer.chunks[name].clone())).collect();
        self.uploads.begin();
        let Written { packs, refusal } = self.write_packs(&chunks)?;
        let Some(refusal) = refusal else {
            self.uploads.stored();
            return self.index.add_packs(&packs, buffer.staged(), updates).map(|()| Vec::new());
        };
        self.uploads.refused(&refusal);
        let packed: BTreeSet<ChunkName> = packs.iter().flat_map(|new| &new.locations).map(|(name, _)| *name).collect();
        let moved: Vec<ChunkName> = buffer.staged().iter().copied().filter(|name| packed.contains(name)).collect();
        chunks.retain(|(name, _)| !packed.contains(name));
        // The updates say that all of the buffer is durable, so they go last.
        self.index.add_packs(&packs, &moved, &IndexUpdates::default())?;
        self.index.stage(&chunks[buffer.staged().len() - moved.len()..], updates)?;
        Ok(chunks)
    }

    fn do_task(&self, task: &IndexTask, updates: &IndexUpdates) -> Result<(), PackError> {
        match task {
            IndexTask::Drop { boundary, names } => self.index.drop_chunks(names, *boundary, updates),
            IndexTask::Forget(boundary) => self.index.forget_boundary(*boundary, updates),
            IndexTask::Rewrite { from, chunks } if chunks.is_empty() => {
                self.index.replace_packs(from, &[], updates)?;
                self.delete_obsolete(updates)
            }
            IndexTask::Rewrite { from, chunks } => match self.write_all_or_none(chunks) {
                Ok(new) => {
                    self.index.replace_packs(from, &new, updates)?;
                    self.delete_obsolete(updates)
                }
                // A failed rewrite loses nothing, and the disk may still have space for new content.
                Err(error) => {
                    tracing::warn!("{error}; keeping the old pack files until there is disk space to rewrite them");
                    let again = Instant::now() + REWRITE_RETRY_DELAY;
                    *self.no_rewrite_before.lock().expect("nobody panics while holding it") = Some(again);
                    Ok(())
                }
            },
            IndexTask::Delete => self.delete_obsolete(updates),
            IndexTask::UpdateEndedSessions { seen, done, settled } => {
                self.index.update_ended_sessions(seen, done, settled, updates)
            }
        }
    }

    fn write_all_or_none(&self, chunks: &[(ChunkName, Bytes)]) -> Result<Vec<NewPack>, PackError> {
        let Written { packs, refusal } = self.write_packs(chunks)?;
        let Some(refusal) = refusal else { return Ok(packs) };
        self.index.replace_packs(&Vec::from_iter(packs.iter().map(|new| new.pack)), &[], &IndexUpdates::default())?;
        self.delete_obsolete(&IndexUpdates::default())?;
        Err(refusal)
    }

    /// Puts content into the object store as the next packs, which the caller must add to the index.
    fn write_packs(&self, chunks: &[(ChunkName, Bytes)]) -> Result<Written, PackError> {
        let has_bucket = self.objects.bucket().is_some();
        let parts = if has_bucket { split(chunks) } else { vec![chunks] };
        let mut written = Written::default();
        // One pack is enough to learn that a bucket is still full.
        for batch in parts.chunks(if self.uploads.is_refused() { 1 } else { PARALLEL_UPLOADS }) {
            let first = self.index.next_pack()?;
            if has_bucket {
                self.index.reserve_packs_below(first + batch.len() as u64)?;
            }
            let uploads = (first..).zip(batch).map(|(pack, part)| self.write_pack(pack, part));
            for (new, upload) in self.wait.wait(try_join_all(uploads))? {
                match upload {
                    Upload::Stored => written.packs.push(new),
                    Upload::Refused(error) => written.refusal = Some(self.write_error(new.pack, &error)),
                }
            }
            if written.refusal.is_some() {
                break;
            }
        }
        Ok(written)
    }

    async fn write_pack(&self, pack: u64, chunks: &[(ChunkName, Bytes)]) -> Result<(NewPack, Upload), PackError> {
        let mut locations = Vec::with_capacity(chunks.len());
        let (mut parts, mut offset) = (Vec::new(), 0u32);
        for (name, content) in chunks {
            let bytes = content.len() as u32;
            locations.push((*name, ChunkLocation { pack, offset, bytes }));
            for part in std::iter::once(content.clone()).chain(self.trailer(name, content)) {
                offset += part.len() as u32;
                parts.push(part);
            }
        }
        // Shares the chunks' memory; a local file left by a crash before the index was
        // written has the same number and is replaced.
        let payload: PutPayload = parts.into_iter().collect();
        let upload =
            self.objects.put(&pack_path(pack), payload).await.map_err(|error| self.write_error(pack, &*error))?;
        Ok((NewPack { pack, locations }, upload))
    }

    fn write_error(&self, pack: u64, error: &(dyn std::error::Error + 'static)) -> PackError {
        PackError::Write { pack, objects: self.objects.to_string(), reason: Reason::of(error) }
    }

    /// Deletes the files of obsolete packs. A failure only wastes space, and the next call retries it.
    fn delete_obsolete(&self, updates: &IndexUpdates) -> Result<(), PackError> {
        let mut gone = Vec::new();
        for batch in self.index.obsolete()?.chunks(PARALLEL_DELETES) {
            let deletes = batch.iter().map(|&pack| async move { (pack, self.objects.delete(&pack_path(pack)).await) });
            let before = gone.len();
            for (pack, result) in self.wait.wait(join_all(deletes)) {
                match result {
                    Ok(()) => gone.push(pack),
                    Err(error) => tracing::warn!("cannot delete the pack {pack} from {}: {error}", self.objects),
                }
            }
            // Stop if a whole batch has failed. The other deletions would fail too, and delay checkpoints.
            if gone.len() == before {
                break;
            }
        }
        if gone.is_empty() {
            return Ok(());
        }
        // Sync the directory first, or a power cut could bring back files that the index has forgotten.
        let synced = match &self.disk.objects {
            None => std::fs::File::open(&self.dir).and_then(|dir| dir.sync_all()),
            Some(_) => Ok(()),
        };
        match synced {
            Err(error) => tracing::warn!("cannot sync {}: {error}", self.dir.display()),
            Ok(()) => self.index.forget_obsolete(&gone, updates)?,
        }
        Ok(())
    }
}

/// Splits chunks into packs of about [`BUCKET_PACK_BYTES`].
fn split(chunks: &[(ChunkName, Bytes)]) -> Vec<&[(ChunkName, Bytes)]> {
    let mut bytes = 0;
    let fills_pack = |(_, content): &(ChunkName, Bytes)| {
        bytes += content.len();
        let is_full = bytes >= BUCKET_PACK_BYTES;
        bytes %= BUCKET_PACK_BYTES;
        is_full
    };
    chunks.split_inclusive(fills_pack).collect()
}
