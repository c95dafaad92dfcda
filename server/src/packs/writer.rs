//! Writes: what the buffers say is next, with or without a thread of its own.

use super::buffers::{Buffers, Chore, Job, Notes, What};
use super::index::{NewPack, Where};
use super::{PackError, Shared, pack_path};
use crate::error::panic_reason;
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use object_store::PutPayload;
use proto::chunk::ChunkName;
use std::panic::AssertUnwindSafe;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How long packs are not written anew after there was no room for it: the little that there is may be needed for what is kept.
const REWRITE_AGAIN: Duration = Duration::from_secs(600);

/// One connection to S3 is slow, so a full buffer becomes four packs of this size, uploaded in parallel.
const BUCKET_PACK_BYTES: usize = 8 << 20;

const PARALLEL_DELETES: usize = 16;

impl Shared {
    pub(super) fn write_until_stopped(&self) {
        let mut buffers = self.lock();
        while !self.stop.load(Ordering::Relaxed) {
            buffers = match buffers.next() {
                Some(job) => self.write(buffers, job),
                None => self.wanted.wait(buffers).expect("nobody panics while holding the buffers"),
            };
        }
    }

    /// Lets the writer come one job further, or does that job.
    pub(super) fn write_some<'a>(&'a self, mut buffers: MutexGuard<'a, Buffers>) -> MutexGuard<'a, Buffers> {
        if self.has_writer {
            self.wanted.notify_one();
            return self.written.wait(buffers).expect("the writer does not panic while holding the lock");
        }
        match buffers.next() {
            Some(job) => self.write(buffers, job),
            None => buffers,
        }
    }

    /// Does one job without the lock, and says so to those who wait.
    fn write<'a>(&'a self, buffers: MutexGuard<'a, Buffers>, job: Job) -> MutexGuard<'a, Buffers> {
        drop(buffers);
        // The index's library can panic on a damaged file. Everybody who waits for the writer would else wait for ever.
        let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| self.do_job(&job)));
        let outcome = outcome.unwrap_or_else(|panic| Err(self.index.error("write", &panic_reason(&*panic))));
        let mut buffers = self.lock();
        buffers.done(job, outcome);
        self.written.notify_all();
        if buffers.failure().is_err() {
            // Nothing will.
            self.arrived.notify_waiters();
        }
        buffers
    }

    fn do_job(&self, job: &Job) -> Result<(), PackError> {
        match &job.what {
            What::Pack(buffer) => {
                let chunks: Vec<_> = buffer.order.iter().map(|name| (*name, buffer.chunks[name].clone())).collect();
                self.index.add_packs(&self.write_packs(&chunks)?, buffer.tailed(), &job.notes)
            }
            What::Tail(chunks) => self.index.add_tail(chunks, &job.notes),
            What::Chore(chore) => self.do_chore(chore, &job.notes),
        }
    }

    fn do_chore(&self, chore: &Chore, notes: &Notes) -> Result<(), PackError> {
        match chore {
            Chore::Drop { cut, names } => self.index.drop_chunks(names, *cut, notes),
            Chore::Forget(cut) => self.index.forget_cut(*cut, notes),
            Chore::Rewrite { from, chunks } if chunks.is_empty() => {
                self.index.replace_packs(from, &[], notes)?;
                self.delete_doomed(notes)
            }
            Chore::Rewrite { from, chunks } => match self.write_packs(chunks) {
                Ok(new) => {
                    self.index.replace_packs(from, &new, notes)?;
                    self.delete_doomed(notes)
                }
                // Nothing is lost by that, and a disk that has no room for it may have some for what is to be kept.
                Err(error) => {
                    tracing::warn!("{error}; keeping the old pack files until there is disk space to rewrite them");
                    #[allow(clippy::disallowed_methods)] // Each replica has its own disk.
                    let again = Instant::now() + REWRITE_AGAIN;
                    *self.no_rewrite_before.lock().expect("nobody panics while holding it") = Some(again);
                    Ok(())
                }
            },
            Chore::Delete => self.delete_doomed(notes),
            Chore::Over { seen, done, settled } => self.index.mark_over(seen, done, settled, notes),
        }
    }

    /// Puts content into the object store as the next packs, which the caller must add to the index.
    fn write_packs(&self, chunks: &[(ChunkName, Bytes)]) -> Result<Vec<NewPack>, PackError> {
        let first = self.index.next_pack()?;
        let mut parts = vec![chunks];
        if self.objects.bucket().is_some() {
            parts = split(chunks);
            self.index.reserve_packs_below(first + parts.len() as u64)?;
        }
        self.wait.wait(try_join_all((first..).zip(parts).map(|(pack, part)| self.write_pack(pack, part))))
    }

    async fn write_pack(&self, pack: u64, chunks: &[(ChunkName, Bytes)]) -> Result<NewPack, PackError> {
        let mut places = Vec::with_capacity(chunks.len());
        let mut offset = 0u32;
        for (name, content) in chunks {
            let bytes = content.len() as u32;
            places.push((*name, Where { pack, offset, bytes }));
            offset += bytes;
        }
        // Shares the chunks' memory; a local file left by a crash before the index was
        // written has the same number and is replaced.
        let payload: PutPayload = chunks.iter().map(|(_, content)| content.clone()).collect();
        self.objects.put(&pack_path(pack), payload).await.map_err(|e| PackError::Write {
            pack,
            objects: self.objects.to_string(),
            reason: e.to_string(),
        })?;
        Ok(NewPack { pack, places })
    }

    /// Deletes objects that the index has done with. One that cannot be deleted now
    /// is only space: it is tried again with the next.
    fn delete_doomed(&self, notes: &Notes) -> Result<(), PackError> {
        let mut gone = Vec::new();
        for batch in self.index.doomed()?.chunks(PARALLEL_DELETES) {
            let deletes = batch.iter().map(|&pack| async move { (pack, self.objects.delete(&pack_path(pack)).await) });
            let before = gone.len();
            for (pack, result) in self.wait.wait(join_all(deletes)) {
                match result {
                    Ok(()) => gone.push(pack),
                    Err(error) => tracing::warn!("cannot delete the pack {pack} from {}: {error}", self.objects),
                }
            }
            // The others would fail too, and delay checkpoints meanwhile.
            if gone.len() == before {
                break;
            }
        }
        if gone.is_empty() {
            return Ok(());
        }
        // After a power cut they would else be back, and unknown for ever.
        let synced = match &self.disk.objects {
            None => std::fs::File::open(&self.dir).and_then(|dir| dir.sync_all()),
            Some(_) => Ok(()),
        };
        match synced {
            Err(error) => tracing::warn!("cannot sync {}: {error}", self.dir.display()),
            Ok(()) => self.index.forget_doomed(&gone, notes)?,
        }
        Ok(())
    }
}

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
