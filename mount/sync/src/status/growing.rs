//! Keeps a file that never stops changing, such as a log or a database, from delaying a flush or a snapshot.

use crate::model::{Item, RelPath, Side};
use crate::plan::{Action, Step};
use std::collections::BTreeMap;

/// The first transfer may have begun before the flush.
const TRANSFERS: u32 = 2;

/// Counts each file's uploads, and its downloads of appended data, since the last flush began.
#[derive(Default)]
pub struct Growing(BTreeMap<RelPath, u32>);

impl Growing {
    pub fn done(&mut self, action: &Action, item: &Item) {
        let Some(now) = item.both().filter(|now| !now.local.is_dir()) else { return };
        if action.step == Step::Copy(Side::Remote)
            || action.step == Step::Copy(Side::Local) && now.local.size < now.remote.size
        {
            *self.0.entry(action.path.clone()).or_default() += 1;
        }
    }

    /// Whether both sides have all that was written before the flush.
    pub fn has_caught_up(&self, path: &RelPath) -> bool {
        self.0.get(path).is_some_and(|transfers| *transfers >= TRANSFERS)
    }
}
