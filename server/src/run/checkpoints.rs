//! Writes checkpoints: content first, then the rows that refer to it.

use super::Control;
use super::partition::PendingCheckpoint;
use crate::error::{ServerError, panic_reason};
use crate::packs::Packs;
use proto::Epoch;
use proto::log::{Log, Topic};
use proto::planted::{Bug, planted};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a checkpoint waits for the next piece of content to be ingested, on a volatile log:
/// longer than a slow disk takes to write a pack.
const INGEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a simulated disk takes for a half of a checkpoint, in which a crash can come.
const SIMULATED_STEP_DELAY: Duration = Duration::from_millis(3);

/// Writes what the loop has begun.
pub struct CheckpointWriter {
    pub packs: Arc<Packs>,
    pub pending: mpsc::UnboundedReceiver<PendingCheckpoint>,
    pub control: mpsc::Sender<Control>,
    /// Of a log that is lost with its broker.
    pub volatile: Option<Arc<dyn Log>>,
    /// Nothing takes time by itself.
    pub in_simulation: bool,
}

impl CheckpointWriter {
    /// One checkpoint at a time, until the loop ends.
    pub async fn write(mut self) {
        while let Some(checkpoint) = self.pending.recv().await {
            let _timer = crate::metrics::WORK.start("checkpoint");
            let boundary = checkpoint.boundary;
            self.simulate_delay().await;
            let with_uploads = self.await_uploads(boundary.partition, boundary.epoch).await;
            let flushed = if planted(Bug::CheckpointWithoutPacks) { Ok(()) } else { self.packs.flush() };
            self.simulate_delay().await;
            // The store's library can panic on a damaged file, and a server that saves nothing must not go on.
            let write = || match std::panic::catch_unwind(AssertUnwindSafe(|| checkpoint.write())) {
                Ok(written) => Ok(written?),
                Err(panic) => Err(ServerError::Bug { during: "wrote a checkpoint", reason: panic_reason(&*panic) }),
            };
            let written = flushed.map_err(ServerError::from).and_then(|()| write());
            // The loop may have ended without waiting for it.
            let done = Control::Checkpointed { partition: boundary.partition, written, with_uploads };
            let _ = self.control.send(done).await;
        }
    }

    async fn simulate_delay(&self) {
        if self.in_simulation {
            tokio::time::sleep(SIMULATED_STEP_DELAY).await;
        }
    }

    /// Elsewhere a checkpoint may refer to content that is still to be ingested: the
    /// log has it. What a volatile log has may be gone at the next start, so there
    /// everything that was uploaded before is ingested first. Whether it has been; a checkpoint
    /// is taken all the same, since a server must be able to end, but no answer relies on it.
    async fn await_uploads(&self, partition: u32, epoch: Epoch) -> bool {
        let Some(log) = &self.volatile else { return true };
        let chunks = Topic::Chunks.suffix();
        let end = match log.bounds(Topic::Chunks, partition) {
            Ok((_, end)) => end,
            Err(error) => {
                tracing::warn!("{error}; writing a checkpoint without checking {chunks}/{partition}");
                return false;
            }
        };
        loop {
            match tokio::time::timeout(INGEST_TIMEOUT, self.packs.ingested_before(partition, epoch, end)).await {
                Ok(Ok(true)) => return true,
                Ok(Ok(false)) => {}
                // A disk that is full: whoever waited here would keep the server from ending, while mounts upload again and
                // the log forgets.
                Ok(Err(_)) | Err(_) => break,
            }
        }
        tracing::warn!("content in {chunks}/{partition} is not stored yet; writing a checkpoint without it");
        false
    }
}
