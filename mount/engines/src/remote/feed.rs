//! Helpers for readers of the change feed.

use super::{RemoteError, Tree, is_temporary};
use bytes::Bytes;
use proto::Name;
use proto::message::{Change, ChangeKind};
use std::ffi::OsStr;
use std::time::Duration;

/// The pause after catching up, so that a busy writer's changes share pages.
pub const PAGE_INTERVAL: Duration = Duration::from_millis(20);

impl Tree {
    /// The path as the change feed spells it.
    pub fn feed_path(&self, path: &OsStr) -> Result<Bytes, RemoteError> {
        Ok(Vec::from_iter(self.names(path)?.iter().map(Name::as_bytes)).join(&b'/').into())
    }
}

/// Shows an upload by `put` or `sync` as one change of its final name.
pub fn hide_temporary(change: Change) -> Option<Change> {
    hide_paths(change, |path| path.rsplit(|byte| *byte == b'/').next().is_some_and(is_temporary))
}

/// Drops a change of a hidden path. A rename from one becomes a change of its target.
pub fn hide_paths(mut change: Change, is_hidden: impl Fn(&[u8]) -> bool) -> Option<Change> {
    if change.from.take_if(|from| is_hidden(from)).is_some() {
        change.kind = if change.kind == ChangeKind::Rename { ChangeKind::Create } else { ChangeKind::Write };
    }
    (change.from.is_some() || !is_hidden(&change.path)).then_some(change)
}
