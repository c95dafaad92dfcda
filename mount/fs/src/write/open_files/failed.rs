//! Remembers the writes that timed out, until the program repeats them.
//!
//! Buffered writers such as stdio drop a failed write, continue, and check only `close`. Their next write has the same
//! offset, so only its content shows whether it is a repeat. Later writes succeed either way, so that a log recovers.

use super::OpenFiles;
use crate::error::FsError;
use crate::write::file::{File, State};
use crate::write::handle::FileHandle;
use bytes::{Buf, Bytes};
use proto::Ino;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

/// Limits what a file remembers. Older writes count as never repeated.
const MAX_WRITES: usize = 64;
const MAX_BYTES: usize = 4 << 20;

const NOTE: &str = "may be incomplete, because a write to it timed out; see `kfs versions`";

/// The failed writes of one file. They are numbered from 1.
#[derive(Default)]
pub(in crate::write) struct FailedWrites {
    writes: VecDeque<FailedWrite>,
    last_number: u64,
    /// The latest write that was dropped for lack of space.
    dropped_number: u64,
    /// The latest write that a call has reported.
    reported_number: u64,
    /// The file, while the status names it for these writes.
    noted: Option<Ino>,
}

struct FailedWrite {
    number: u64,
    /// `None` for an append.
    offset: Option<u64>,
    /// The part that has not been repeated yet.
    data: Bytes,
}

/// The latest failed write that an `fsync` on one handle has reported.
pub(in crate::write) struct FailedWriteCursor(AtomicU64);

impl OpenFiles {
    /// Makes `fsync`, `close` and the next flush fail, unless the write is repeated. `offset` is `None` for an append.
    pub fn record_failed_write(&self, handle: &FileHandle, offset: Option<u64>, data: &[u8]) {
        handle.set_writable();
        let ino = handle.ino();
        let note = self.context.describe_file(ino, NOTE);
        tracing::warn!("{note}");
        let mut state = handle.file.state();
        state.failed_writes.add(offset, data);
        // A flush may have reported the earlier note, and must fail again.
        if state.failed_writes.noted.replace(ino).is_some() {
            self.context.losses().withdraw(ino, 1);
        }
        if is_repetitive(&state, offset, data) {
            // The next new block would look like a repeat, so no write withdraws this reason.
            self.context.losses().note_incomplete(ino, note.clone());
        }
        self.context.losses().note_incomplete(ino, note);
    }

    /// The file has been emptied, so it lacks nothing.
    pub fn forget_failed_writes(&self, file: &File) {
        let failed_writes = &mut file.state().failed_writes;
        *failed_writes = FailedWrites { last_number: failed_writes.last_number, ..FailedWrites::default() };
        self.context.losses().withdraw(file.ino, u64::MAX);
    }

    /// Makes the status name incomplete files by their current paths.
    pub fn rename_failed_writes(&self) {
        self.context.losses().reword(|ino| self.context.describe_file(ino, NOTE));
    }

    /// Forgets the failed writes that this accepted one repeats.
    pub(in crate::write) fn match_failed_writes(&self, state: &mut State, offset: Option<u64>, data: &[u8]) {
        let failed_writes = &mut state.failed_writes;
        if failed_writes.writes.is_empty() {
            return;
        }
        failed_writes.remove_repeated(offset, data);
        if failed_writes.latest() == 0
            && let Some(ino) = failed_writes.noted.take()
        {
            self.context.losses().withdraw(ino, 1);
        }
    }
}

/// Whether a write has only one byte value, or equals the buffered data before it.
fn is_repetitive(state: &State, offset: Option<u64>, data: &[u8]) -> bool {
    let len = data.len() as u64;
    let start = offset.or(state.pending().map(|pending| pending.end)).and_then(|offset| offset.checked_sub(len));
    let follows_itself = start.is_some_and(|start| {
        let (parts, _) = state.overlay(start, len);
        !parts.is_empty() && parts.iter().all(|(at, part)| data[(at - start) as usize..].starts_with(part))
    });
    follows_itself || data.windows(2).all(|pair| pair[0] == pair[1])
}

impl FailedWrites {
    /// The cursor for a new handle. It skips the writes that other handles have reported.
    pub fn cursor(&self) -> FailedWriteCursor {
        FailedWriteCursor(self.reported_number.into())
    }

    pub fn has_unreported(&self) -> bool {
        self.latest() > self.reported_number
    }

    /// Fails if a write after the cursor has not been repeated.
    pub fn check(&mut self, cursor: &FailedWriteCursor) -> Result<(), FsError> {
        let Some(ino) = self.noted.filter(|_| self.latest() > cursor.0.load(Ordering::Relaxed)) else {
            return Ok(());
        };
        self.reported_number = self.last_number;
        let reason = "a write timed out and was not repeated".to_owned();
        Err(FsError::Lost { ino: ino.0, reason, errno: libc::ETIMEDOUT })
    }

    /// Like [`Self::check`], but advances the cursor.
    pub fn report(&mut self, cursor: &FailedWriteCursor) -> Result<(), FsError> {
        let result = self.check(cursor);
        cursor.0.store(self.last_number, Ordering::Relaxed);
        result
    }

    /// The number of the latest write that has not been repeated, or 0.
    fn latest(&self) -> u64 {
        self.writes.back().map_or(self.dropped_number, |write| write.number)
    }

    fn add(&mut self, offset: Option<u64>, data: &[u8]) {
        // A repeat that fails too takes the place of the earlier attempt.
        self.remove_repeated(offset, data);
        self.last_number += 1;
        self.writes.push_back(FailedWrite { number: self.last_number, offset, data: Bytes::copy_from_slice(data) });
        let bytes = |writes: &VecDeque<FailedWrite>| writes.iter().map(|write| write.data.len()).sum::<usize>();
        while (self.writes.len() > MAX_WRITES || bytes(&self.writes) > MAX_BYTES)
            && let Some(oldest) = self.writes.pop_front()
        {
            self.dropped_number = oldest.number;
        }
    }

    fn remove_repeated(&mut self, offset: Option<u64>, data: &[u8]) {
        self.writes.iter_mut().for_each(|write| write.advance(offset, data));
        self.writes.retain(|write| !write.data.is_empty());
    }
}

impl FailedWrite {
    /// Removes the start that another write repeats. The kernel can split a repeat differently.
    fn advance(&mut self, offset: Option<u64>, data: &[u8]) {
        let skipped = match (self.offset, offset) {
            (None, None) => Some(0),
            (Some(own), Some(other)) => own.checked_sub(other),
            _ => None,
        };
        let Some(data) = skipped.and_then(|skipped| data.get(usize::try_from(skipped).ok()?..)) else { return };
        let len = data.len().min(self.data.len());
        if data[..len] == self.data[..len] {
            self.data.advance(len);
            self.offset = self.offset.map(|offset| offset + len as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Write = (Option<u64>, &'static str);

    fn is_repeated(failed: &[Write], accepted: &[Write]) -> bool {
        let mut writes = FailedWrites::default();
        failed.iter().for_each(|(offset, data)| writes.add(*offset, data.as_bytes()));
        accepted.iter().for_each(|(offset, data)| writes.remove_repeated(*offset, data.as_bytes()));
        !writes.has_unreported()
    }

    #[test]
    fn only_the_same_content_at_the_same_place_is_a_repeat() {
        let failed = [(Some(4), "abcd")];
        assert!(is_repeated(&failed, &failed));
        assert!(is_repeated(&failed, &[(Some(4), "ab"), (Some(6), "cdef")]));
        assert!(is_repeated(&failed, &[(Some(2), "..abcd..")]));
        for other in [(Some(4), "efgh"), (Some(4), "ab"), (Some(5), "abcd"), (Some(0), "ab"), (None, "abcd")] {
            assert!(!is_repeated(&failed, &[other]), "{other:?}");
        }
        assert!(is_repeated(&[(None, "one\n")], &[(None, "two\n"), (None, "one\nthree\n")]));
        assert!(!is_repeated(&[(None, "one\n"), (None, "two\n")], &[(None, "two\n")]));
    }

    #[test]
    fn retries_take_no_space_but_dropped_writes_stay_failed() {
        assert!(is_repeated(&[(Some(0), "a"); 2 * MAX_WRITES], &[(Some(0), "a")]));
        let many: Vec<Write> = (0..=MAX_WRITES as u64).map(|offset| (Some(offset), "a")).collect();
        assert!(is_repeated(&many[1..], &many) && !is_repeated(&many, &many));
    }
}
