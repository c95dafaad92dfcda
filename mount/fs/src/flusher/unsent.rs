//! Describes unacknowledged changes, for `kfs status` and for a mount that ends before it has sent everything.

use super::Flusher;
use kfs_client::{PendingChange, describe, describe_inode};
use proto::Ino;
use proto::message::{Op, Upload};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;

/// The most changes described individually. The rest are only counted.
const MAX_LISTED: usize = 10;

/// A change that the server has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsent {
    /// A description for the user, with paths relative to the mount.
    pub what: String,
    /// Whether the journal has the change, so that the next mount replays it.
    pub is_kept: bool,
}

impl fmt::Display for Unsent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Unsent { what, is_kept } = self;
        match is_kept {
            true => write!(f, "not sent, kept in the journal for the next mount: {what}"),
            false => write!(f, "not sent and not in the journal, so it is lost: {what}"),
        }
    }
}

impl Flusher {
    /// The unacknowledged requests, oldest first, followed by buffered writes that are in no request yet.
    pub fn unsent(&self) -> Vec<Unsent> {
        let path_of = |ino: Ino| self.meta.cache().last_path(self.context.root(), ino);
        let mut changes = self.context.client().durability().unanswered();
        // Access times are best effort, and must neither delay nor fail an unmount.
        changes.retain(|change| !matches!(change.op, Op::Upload(Upload::Accessed { .. })));
        let files = self.writer.files().all();
        let written: Vec<(Ino, usize)> =
            files.iter().map(|file| (file.ino(), file.unsent_bytes())).filter(|(_, bytes)| *bytes > 0).collect();
        describe_unsent(&changes, &written, path_of)
    }

    /// The bytes written and not yet acknowledged.
    pub fn dirty_bytes(&self) -> usize {
        let pending = self.writer.files().all().into_iter().filter_map(|file| file.pending());
        pending.map(|pending| pending.bytes as usize).sum()
    }
}

fn describe_unsent(
    changes: &[PendingChange],
    written: &[(Ino, usize)],
    path_of: impl Fn(Ino) -> Option<PathBuf>,
) -> Vec<Unsent> {
    let (listed, others) = changes.split_at(changes.len().min(MAX_LISTED));
    let (files, other_files) = written.split_at(written.len().min(MAX_LISTED));
    let change = |change: &PendingChange| Unsent { what: describe(&change.op, &path_of), is_kept: change.is_kept };
    let written = |(ino, bytes): &(Ino, usize)| {
        let what = format!("{bytes} bytes written to {}", describe_inode(*ino, &path_of));
        Unsent { what, is_kept: false }
    };
    let more =
        |count: usize, of: &str, is_kept| (count > 0).then(|| Unsent { what: format!("{count} more{of}"), is_kept });
    let kept = others.iter().filter(|change| change.is_kept).count();
    let mut unsent: Vec<Unsent> = listed.iter().map(change).collect();
    unsent.extend(more(kept, "", true));
    unsent.extend(more(others.len() - kept, "", false));
    unsent.extend(files.iter().map(written));
    unsent.extend(more(other_files.len(), " with written content", false));
    unsent
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Name;
    use proto::message::Delete;

    fn removal(name: &str, is_kept: bool) -> PendingChange {
        PendingChange {
            op: Op::Delete(Delete::Unlink { dir: Ino(1), name: Name::new(name.as_bytes()).unwrap() }),
            is_kept,
        }
    }

    #[test]
    fn a_few_changes_are_listed_with_their_paths_and_the_rest_is_counted() {
        let path_of = |ino: Ino| (ino == Ino(1)).then(|| PathBuf::from("Büro"));
        let words = |changes: &[PendingChange], written: &[(Ino, usize)]| -> Vec<String> {
            describe_unsent(changes, written, path_of).iter().map(ToString::to_string).collect()
        };
        let (kept, lost) =
            ("not sent, kept in the journal for the next mount: ", "not sent and not in the journal, so it is lost: ");
        assert_eq!(
            words(&[removal("a\n", true), removal("b", false)], &[(Ino(7), 5)]),
            [
                format!(r#"{kept}remove "Büro/a\n""#),
                format!(r#"{lost}remove "Büro/b""#),
                format!("{lost}5 bytes written to inode 7")
            ]
        );

        let changes: Vec<PendingChange> = (0..MAX_LISTED + 5).map(|i| removal("x", i % 2 == 0)).collect();
        let written: Vec<(Ino, usize)> = (0..MAX_LISTED as u64 + 1).map(|i| (Ino(i), 1)).collect();
        let words = words(&changes, &written);
        assert_eq!(words.len(), 2 * MAX_LISTED + 3);
        assert_eq!(words[MAX_LISTED..MAX_LISTED + 2], [format!("{kept}3 more"), format!("{lost}2 more")]);
        assert_eq!(words.last(), Some(&format!("{lost}1 more with written content")));
    }
}
