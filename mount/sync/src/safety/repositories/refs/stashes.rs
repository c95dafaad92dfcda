//! Merges two lists of stashes of which one has dropped an entry.

use super::{Merge, STASH, has_changed, line};
use crate::local::git::reflog;
use crate::model::{RelPath, Side};
use kfs_engines::error::Result;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stashes {
    /// The ref and its log are merged like any others.
    NoneDropped,
    SomeLeft,
    NoneLeft,
}

/// Writes the merged list and its ref, which then count as local edits.
pub(super) async fn merge(merge: &mut Merge<'_>) -> Result<Stashes> {
    let items = merge.view.items;
    let log = merge.log_of(&RelPath::new(STASH));
    let Some(item) = items.get(&log) else { return Ok(Stashes::NoneDropped) };
    let Some(synced) = item.base.as_ref().and_then(|base| base.content.entries.as_ref()) else {
        return Ok(Stashes::NoneDropped);
    };
    // A deleted repository returns whole.
    let lacks_repository = items.get(&merge.repository.join(b"HEAD")).is_some_and(|head| head.both().is_none());
    if lacks_repository || !Side::BOTH.into_iter().all(|side| has_changed(item, side)) {
        return Ok(Stashes::NoneDropped);
    }
    let local = merge.read(&log, Side::Local).await?;
    let remote = merge.read(&log, Side::Remote).await?;
    let Some(merged) = reflog::merge_dropped_stashes(&local, &remote, synced) else { return Ok(Stashes::NoneDropped) };
    let file = merge.repository.join(STASH);
    // The log comes last, so that a failure repeats the merge.
    let Some(top) = reflog::last_id(&merged) else {
        merge.remove(&file)?;
        merge.remove(&log)?;
        return Ok(Stashes::NoneLeft);
    };
    merge.write(&file, &line(top))?;
    merge.write(&log, &merged)?;
    Ok(Stashes::SomeLeft)
}
