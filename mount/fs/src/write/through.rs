//! Writes without a quota reservation. They join the ordinary queue, but the caller waits for the reply.

use super::Writer;
use super::batch::{BatchDraft, Part, WriteThroughSender};
use super::budget::buffer_cost;
use super::file::State;
use super::handle::FileHandle;
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::{CallError, WaitLimit};
use proto::{Ino, SessionId};
use std::sync::Arc;
use tokio::sync::oneshot;

impl Writer {
    /// Sends a write after the file's earlier writes, and returns the server's result.
    pub async fn write_through(
        self: &Arc<Self>,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        check_locks: impl FnOnce() -> Result<Option<SessionId>, FsError>,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let taken = buffer_cost(data.len(), 1);
        loop {
            let freed = self.budget.freed();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if self.budget.try_take(taken) {
                break;
            }
            timeout.wait(freed).await?;
        }
        let (through, reply) = oneshot::channel();
        let file = &handle.file;
        // Checked only now, because a lock may be lost during the wait for buffer space.
        let locked_in = check_locks().inspect_err(|_| self.budget.release(taken))?;
        {
            let mut state = file.state();
            self.take_all(file, &mut state);
            state.only_in = locked_in;
            self.queue_write_through(file.ino, &mut state, offset, Bytes::copy_from_slice(data), through);
        }
        self.send_ready(file, true);
        timeout.wait(reply).await?.unwrap_or(Err(FsError::Call(CallError::Closed)))?;
        self.files.match_failed_writes(&mut file.state(), Some(offset), data);
        Ok(())
    }

    fn queue_write_through(&self, ino: Ino, state: &mut State, offset: u64, plain: Bytes, through: WriteThroughSender) {
        let part = Part { offset, from: 0, len: plain.len() as u32 };
        let draft = BatchDraft { parts: vec![part], plain, inline: true };
        let stage = self.seal_inline(ino, state, &draft);
        state.known = self.context.client().requests().known();
        state.commit_upto = state.push_batch(draft, stage, false, Some(through));
        state.mtime = self.context.client().now();
    }
}
