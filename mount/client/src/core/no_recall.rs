//! Owns the setting by which a client that follows the feed reads without recalling delegations.
//!
//! A server before machine version 3 refuses such reads. The client then sends ordinary ones for a while.

use super::Entry;
use proto::message::{Extension, Op};

/// The delay before a refused `NoRecall` is tried again. The servers may have been upgraded by then.
const UNSUPPORTED_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct NoRecall {
    /// From this time on, metadata reads carry [`Extension::NoRecall`].
    from_ms: Option<u64>,
}

impl NoRecall {
    /// Sets the time from which metadata reads recall no delegations. Returns the previous setting.
    pub fn set(&mut self, from_ms: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut self.from_ms, from_ms)
    }

    pub fn mark_view<W>(&self, now_ms: u64, entry: &mut Entry<W>) {
        if matches!(entry.op, Op::View(_)) && self.from_ms.is_some_and(|from_ms| now_ms >= from_ms) {
            let extension = entry.extension.get_or_insert_with(|| Box::new(Extension::NoRecall));
            if let Extension::Path(path) = &mut **extension {
                path.no_recall = true;
            }
        }
    }

    pub fn refused(&mut self, now_ms: u64) {
        self.from_ms = self.from_ms.map(|_| now_ms + UNSUPPORTED_MS);
    }
}
