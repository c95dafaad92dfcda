//! A running sync scans without the changes that mounts have not sent yet. The steps that could do harm fetch them first.

use super::Executor;
use crate::model::{Busy, Item, RelPath, Side};
use crate::plan::Step;
use kfs_engines::error::{Result, ensure};
use proto::message::{FileKind, Outcome, View};

impl Executor<'_> {
    /// A remote file that is gone or has shrunk may be the first half of a save whose rest is in a mount's next batch.
    pub(super) async fn await_rest_of_save(&self, path: &RelPath, item: &Item, step: &Step) -> Result<()> {
        let is_gone = *step == Step::Delete(Side::Local) && item.now.remote.is_none();
        let shrinks =
            *step == Step::Copy(Side::Local) && item.both().is_some_and(|now| now.remote.size < now.local.size);
        if (is_gone || shrinks)
            && let Ok((dir, name)) = self.place(path)
        {
            let found = self.remote.of(dir).client.requests().catch_up(View::Lookup { dir, name }).await?;
            // A download notices a newer version by itself.
            ensure!(
                shrinks || !matches!(found, Some(Outcome::Entry(attr)) if attr.kind == FileKind::File),
                Busy::Changed
            );
        }
        Ok(())
    }
}
