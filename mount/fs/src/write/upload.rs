//! Encrypts write batches, and uploads those that do not travel in their request.

use super::Writer;
use super::batch::{self, Stage};
use super::file::{File, State};
use crate::context::lost;
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::WaitLimit;
use std::sync::Arc;

impl Writer {
    /// Encrypts a small batch on the calling thread.
    pub(super) fn seal_inline(&self, ino: proto::Ino, state: &mut State, draft: &batch::BatchDraft) -> Stage {
        let seal = |part: &batch::Part| {
            let plain = &draft.plain[part.from as usize..(part.from + part.len) as usize];
            let sealed = self.context.client().content().encrypt_now(plain);
            sealed.inspect(|sealed| self.context.keep_for_offline(sealed.hash, &sealed.sealed))
        };
        match draft.parts.iter().map(seal).collect() {
            Ok(sealed) => Stage::Inline(sealed),
            Err(error) => {
                let failure = FsError::Sealed { what: "written content", reason: error.to_string() };
                state.failures.add(self.context.record_loss(ino, failure));
                Stage::Failed
            }
        }
    }

    /// Uploads a batch as a chunk, and then sends the requests that are ready.
    pub(super) fn upload(self: &Arc<Self>, file: &Arc<File>, state: &mut State, seq: u64, plain: Bytes) {
        let written = state.chunks.write(self.context.client().content(), plain, 0, WaitLimit::for_ever());
        let (writer, file) = (self.clone(), file.clone());
        proto::task::spawn_on(self.context.runtime(), async move {
            let stage = written.await.map_err(FsError::from).and_then(|(sealed, name)| {
                writer.context.keep_for_offline(sealed.hash, &sealed.sealed);
                Ok(Stage::Chunk(name.ok_or(FsError::WrongAnswer { op: "write" })?, sealed.key))
            });
            writer.uploaded(&file, seq, stage);
        });
    }

    fn uploaded(self: &Arc<Self>, file: &Arc<File>, seq: u64, stage: Result<Stage, FsError>) {
        let mut state = file.state();
        // The batch may have been abandoned.
        let Some(index) = state.batches.iter().position(|batch| batch.seq == seq) else { return };
        state.batches[index].stage = stage.unwrap_or_else(|error| {
            state.failures.add(self.context.record_loss(file.ino, lost(file.ino, &error)));
            Stage::Failed
        });
        drop(state);
        self.send_ready(file, false);
    }
}
