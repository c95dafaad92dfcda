//! Writes checkpoints: content first, then the rows that refer to it.

use crate::error::ServerError;
use crate::state::partition::PendingCheckpoint;
use crate::state::query::Control;
use crate::storage::packs::Packs;
use crate::text::panic_reason;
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

/// The simulated duration of each of a checkpoint's two steps, so that a crash can fall between them.
const SIMULATED_STEP_DELAY: Duration = Duration::from_millis(3);

/// Writes the checkpoints that the apply loop has begun.
pub struct CheckpointWriter {
    pub packs: Arc<Packs>,
    pub pending: mpsc::UnboundedReceiver<PendingCheckpoint>,
    pub control: mpsc::Sender<Control>,
    /// The log, if it is volatile and loses its records when the broker stops.
    pub volatile: Option<Arc<dyn Log>>,
    /// Adds artificial delays, because simulated I/O takes no time.
    pub in_simulation: bool,
}

impl CheckpointWriter {
    /// Writes one checkpoint at a time until the apply loop ends.
    pub async fn write(mut self) {
        while let Some(checkpoint) = self.pending.recv().await {
            let _timer = crate::state::counters::WORK.start("checkpoint");
            let boundary = checkpoint.boundary;
            self.simulate_delay().await;
            let with_uploads = self.await_uploads(boundary.partition, boundary.epoch).await;
            let flushed = if planted(Bug::CheckpointWithoutPacks) { Ok(()) } else { self.packs.flush() };
            self.simulate_delay().await;
            // redb can panic on a damaged file, and a server that cannot write checkpoints must stop.
            let write = || match std::panic::catch_unwind(AssertUnwindSafe(|| checkpoint.write())) {
                Ok(written) => Ok(written?),
                Err(panic) => Err(ServerError::Bug { during: "wrote a checkpoint", reason: panic_reason(&*panic) }),
            };
            let written = flushed.map_err(ServerError::from).and_then(|()| write());
            // The apply loop may have ended without waiting for this checkpoint.
            let done = Control::Checkpointed { partition: boundary.partition, written, with_uploads };
            let _ = self.control.send(done).await;
        }
    }

    async fn simulate_delay(&self) {
        if self.in_simulation {
            tokio::time::sleep(SIMULATED_STEP_DELAY).await;
        }
    }

    /// On a volatile log, waits until all earlier uploads are ingested, because they may be gone at the next start. A
    /// durable log keeps them, so no wait is needed.
    ///
    /// Returns `false` if the wait failed. The checkpoint is still written so that the server can stop, but no reply
    /// may rely on it.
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
                // The disk may be full. Waiting longer would keep the server from stopping, while mounts resend uploads
                // and the log drops older ones.
                Ok(Err(_)) | Err(_) => break,
            }
        }
        tracing::warn!("content in {chunks}/{partition} is not stored yet; writing a checkpoint without it");
        false
    }
}
