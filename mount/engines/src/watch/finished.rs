//! The rule for finished files: complete content has arrived under a name, by a write or by a rename.

use super::{WatchError, feed_error, split};
use crate::history::is_internal;
use crate::remote::is_temporary;
use bytes::Bytes;
use kfs_client::{CallError, Client};
use proto::message::{Change, ChangeKind, FeedRequest, FeedResponse, FileKind};
use proto::{Ino, Name};

/// How content has come to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The file is finished.
    Written,
    /// The file is finished unless it [`is_unclosed`]. The change shows only whether the renaming mount is writing it.
    Renamed,
    /// Each file at or below the path counts as `Renamed`.
    Tree,
}

pub fn arrivals(change: &Change) -> Vec<(Arrival, Bytes)> {
    let is_rename = matches!(change.kind, ChangeKind::Rename | ChangeKind::Replace | ChangeKind::Exchange);
    let is_write = matches!(change.kind, ChangeKind::Create | ChangeKind::Write | ChangeKind::Close);
    let is_transfer = change.from.as_ref().is_some_and(|from| is_hidden(from));
    let arrival = match change.file_kind {
        FileKind::Dir if is_rename => Some(Arrival::Tree),
        FileKind::File if change.is_unclosed => None,
        FileKind::File if is_write || is_transfer => Some(Arrival::Written),
        FileKind::File if is_rename => Some(Arrival::Renamed),
        _ => None,
    };
    // The feed does not give the kind of an exchange's other half.
    let other = change.from.clone().filter(|_| change.kind == ChangeKind::Exchange).map(|from| (Arrival::Tree, from));
    let all = arrival.map(|arrival| (arrival, change.path.clone())).into_iter().chain(other);
    all.filter(|(_, path)| !is_hidden(path)).collect()
}

/// Whether a mount is writing the file, so that its `Close` is still to come.
pub async fn is_unclosed(client: &Client, ino: Ino) -> Result<bool, WatchError> {
    match client.requests().query_feed(FeedRequest::Unclosed { ino }).await.map_err(feed_error)? {
        FeedResponse::Unclosed(writers) => Ok(!writers.is_empty()),
        _ => Err(feed_error(CallError::WrongAnswer { op: "feed" })),
    }
}

/// Whether the path belongs to a transfer, a restore or the creation of a share.
pub fn is_hidden(path: &[u8]) -> bool {
    is_temporary(split(path).1)
        || path.split(|byte| *byte == b'/').any(|part| Name::new(part).is_ok_and(|name| is_internal(&name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ChangeKind::*;
    use proto::Time;

    fn of(kind: ChangeKind, file_kind: FileKind, from: Option<&'static str>, is_unclosed: bool) -> Vec<Arrival> {
        let mut change = Change::new(Time::default(), kind, file_kind, "in/f".into());
        (change.from, change.is_unclosed) = (from.map(Bytes::from), is_unclosed);
        arrivals(&change).into_iter().map(|(arrival, _)| arrival).collect()
    }

    #[test]
    fn a_mounts_file_arrives_only_with_its_close() {
        for (kind, from) in [(Create, None), (Write, None), (Replace, Some("in/f.new"))] {
            assert_eq!(of(kind, FileKind::File, from, true), []);
        }
        assert_eq!(of(Close, FileKind::File, None, false), [Arrival::Written]);
        assert_eq!(of(Attributes, FileKind::File, None, false), []);
        assert_eq!(of(Delete, FileKind::File, None, false), []);
    }

    #[test]
    fn renames_bring_files_and_trees_but_no_symlinks() {
        assert_eq!(of(Rename, FileKind::File, Some("in/.kfs-part-1"), false), [Arrival::Written]);
        assert_eq!(of(Rename, FileKind::File, Some("g"), false), [Arrival::Renamed]);
        assert_eq!(of(Exchange, FileKind::File, Some("g"), false), [Arrival::Renamed, Arrival::Tree]);
        assert_eq!(of(Rename, FileKind::Dir, Some("g"), false), [Arrival::Tree]);
        assert_eq!(of(Create, FileKind::Dir, None, false), []);
        assert_eq!(of(Rename, FileKind::Symlink, Some("g"), false), []);
    }
}
