//! Files that have lost an acknowledged write for good, as when an epoch begins from a backup.
//!
//! A later write would leave a hole in its place, which reads as zeros. So writes to such a file fail until it is
//! opened again.

use super::attempts::{Attempt, Fate};
use proto::message::{Ended, Op, Upload};
use proto::{Ino, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Files remembered in each set, unless more are open. The lowest inode numbers, which are the oldest files, go first.
const MAX_FILES: usize = 16_384;

/// A write that is bound to this session fails without being sent.
pub(crate) const NO_SESSION: SessionId = SessionId([0; 16]);

#[derive(Default)]
pub(crate) struct IncompleteFiles {
    /// Each file's last write in the current session of which the client has no copy.
    released: BTreeMap<Ino, Attempt>,
    incomplete: BTreeSet<Ino>,
    /// The files that are open, or have unacknowledged writes. They are never forgotten.
    open: BTreeSet<Ino>,
}

impl IncompleteFiles {
    pub fn rejects(&self, op: &Op) -> bool {
        filled_file(op).is_some_and(|ino| self.incomplete.contains(&ino))
    }

    /// Allows writes to a file again. Call this when its first handle is opened.
    pub fn reopened(&mut self, ino: Ino) {
        self.incomplete.remove(&ino);
        self.open.insert(ino);
    }

    pub fn closed(&mut self, ino: Ino) {
        self.open.remove(&ino);
    }

    /// For a write, its file's last write in the current session of which the client has no copy.
    pub fn last_released(&self, op: &Op) -> Option<Attempt> {
        self.released.get(&written_file(op)?).copied()
    }

    pub fn add(&mut self, ino: Ino) {
        if self.incomplete.len() >= MAX_FILES
            && let Some(oldest) = self.incomplete.iter().copied().find(|ino| !self.open.contains(ino))
        {
            self.incomplete.remove(&oldest);
        }
        self.incomplete.insert(ino);
    }

    pub(super) fn released(&mut self, ino: Ino, attempt: Attempt) {
        if self.released.len() >= MAX_FILES
            && !self.released.contains_key(&ino)
            && let Some(oldest) = self.released.keys().copied().find(|ino| !self.open.contains(ino))
        {
            self.released.remove(&oldest);
        }
        let last = self.released.entry(ino).or_insert(attempt);
        *last = attempt.max(*last);
    }

    pub(super) fn session_replaced(&mut self, ended: &[Ended]) {
        for (ino, attempt) in std::mem::take(&mut self.released) {
            if matches!(Fate::of([attempt], ended), Fate::NotExecuted) {
                self.add(ino);
            }
        }
    }
}

pub(crate) fn written_file(op: &Op) -> Option<Ino> {
    match op {
        Op::Upload(Upload::Write { ino, .. }) => Some(*ino),
        _ => None,
    }
}

/// The file in which a change can leave a hole before its own offset.
pub(super) fn filled_file(op: &Op) -> Option<Ino> {
    match op {
        Op::Upload(Upload::Clone { to: ino, .. } | Upload::Fallocate { ino, .. }) => Some(*ino),
        _ => written_file(op),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::RequestNo;
    use proto::message::WriteAt;

    #[test]
    fn an_open_log_is_remembered_while_many_other_files_are_written() {
        let (mut files, log) = (IncompleteFiles::default(), Ino(1));
        files.reopened(log);
        for number in 1..=2 * MAX_FILES as u64 {
            files.released(Ino(number), (SessionId([1; 16]), RequestNo(number)));
        }
        assert_eq!(files.released.len(), MAX_FILES);
        files.session_replaced(&[]);
        files.add(Ino(u64::MAX));
        let write = Upload::Write { ino: log, at: WriteAt::End, pieces: Vec::new(), reserved: true };
        assert!(files.rejects(&Op::Upload(write)));
        assert_eq!(files.incomplete.len(), MAX_FILES);
    }
}
