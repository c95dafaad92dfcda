//! Keeps a remote file that never stops growing, such as a colleague's log, from delaying a flush.

use crate::model::{Item, RelPath, Side};
use crate::plan::{Action, Step};
use std::collections::BTreeMap;

/// The first download may have begun before the flush.
const DOWNLOADS: u32 = 2;

/// Counts the downloads of appended data since the last flush began.
#[derive(Default)]
pub struct Growing(BTreeMap<RelPath, u32>);

impl Growing {
    pub fn done(&mut self, action: &Action, item: &Item) {
        if action.step == Step::Copy(Side::Local) && item.both().is_some_and(|now| now.local.size < now.remote.size) {
            *self.0.entry(action.path.clone()).or_default() += 1;
        }
    }

    /// Whether the local file has all that was written before the flush.
    pub fn has_caught_up(&self, path: &RelPath) -> bool {
        self.0.get(path).is_some_and(|downloads| *downloads >= DOWNLOADS)
    }
}
