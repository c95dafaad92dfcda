//! Gives up buffered writes that can never be sent.

use super::Writer;
use super::batch::Stage;
use crate::context::lost;
use bytes::Bytes;
use kfs_client::{BufferedWrite, CallError};
use proto::Ino;
use std::collections::BTreeSet;

impl Writer {
    /// Returns the data that no journal has, oldest first, and drops what is in no request yet. Its programs get an
    /// error.
    pub fn take_buffered(&self) -> Vec<BufferedWrite> {
        let mut writes = Vec::new();
        let unjournaled = self.context.client().durability().unanswered().into_iter().filter(|change| !change.is_kept);
        let unjournaled: BTreeSet<Ino> = unjournaled.flat_map(|change| change.op.named()).collect();
        for file in self.files.all().iter().filter(|file| file.unsent_bytes() > 0 || unjournaled.contains(&file.ino)) {
            let mut state = file.state();
            let mut add = |is_appended: bool, offset: u64, data: Bytes| {
                writes.push(BufferedWrite { ino: file.ino, offset: (!is_appended).then_some(offset), data });
            };
            let sent = state
                .batches
                .iter()
                .rposition(|batch| matches!(batch.stage, Stage::Sent { .. }))
                .map_or(0, |last| last + 1);
            for batch in state.batches.iter().skip(if unjournaled.contains(&file.ino) { 0 } else { sent }) {
                for part in &batch.parts {
                    add(
                        batch.append,
                        part.offset,
                        batch.plain.slice(part.from as usize..(part.from + part.len) as usize),
                    );
                }
            }
            self.budget.release(state.batches.drain(sent..).map(|batch| batch.buffer_cost()).sum());
            let dirty = std::mem::take(&mut state.dirty);
            dirty
                .parts(0, u64::MAX)
                .for_each(|(offset, data)| add(dirty.is_appended(), offset, Bytes::copy_from_slice(data)));
            self.budget.release(dirty.buffer_cost());
            state.dirty_since = None;
            state.failures.add(lost(file.ino, &CallError::ShutOut.into()));
            let last = state.last_seq;
            drop(state);
            file.progress.send_modify(|progress| (progress.sent, progress.acknowledged) = (last, last));
        }
        writes
    }
}
