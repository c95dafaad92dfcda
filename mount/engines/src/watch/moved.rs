//! Finds the finished files in a directory that was moved. The feed names only the directory.
//!
//! The walk reads the live tree. It omits the files that have changed since the move, which the feed reports itself.

use super::{Feed, Folders, WatchError, is_hidden, is_unclosed, join};
use crate::remote::{LISTINGS_IN_FLIGHT, RemoteError, Tree};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use proto::Ino;
use proto::message::{ChangeKind, FeedCursor, FileKind};
use std::collections::BTreeSet;

const QUESTIONS_IN_FLIGHT: usize = 256;
/// Limits on reading and remembering the changes since the move. Beyond them, a file can be reported twice.
const PAGES_PER_STEP: usize = 4;
const MAX_CHANGED: usize = 1 << 16;

pub struct MovedTree {
    unlisted: Vec<(Bytes, Ino)>,
    later: Feed,
    changed: BTreeSet<Bytes>,
    folders: Vec<Bytes>,
}

impl MovedTree {
    /// The walk of the directory that the change at `moved_at` in `feed` has moved to `path`.
    pub fn after(feed: &Feed, path: Bytes, dir: Ino, moved_at: FeedCursor) -> MovedTree {
        let later = feed.fork(path.clone(), moved_at);
        MovedTree { unlisted: vec![(path, dir)], later, changed: BTreeSet::new(), folders: Vec::new() }
    }

    /// The shared folders that the walk has passed. Each needs its own walk.
    pub(super) fn take_folders(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.folders)
    }

    pub fn is_done(&self) -> bool {
        self.unlisted.is_empty()
    }

    /// Lists a few directories, and queues the subdirectories that `enters` accepts. A failed call can be repeated.
    pub async fn next_files(&mut self, tree: &Tree, enters: impl Fn(Ino) -> bool) -> Result<Vec<Bytes>, WatchError> {
        let first = self.unlisted.len().saturating_sub(LISTINGS_IN_FLIGHT);
        let listings = Vec::from_iter(self.unlisted[first..].iter().map(|(_, dir)| tree.entries(*dir)));
        let (listings, mut dirs, mut files) = (join_all(listings).await, Vec::new(), Vec::new());
        let mut folders = Vec::new();
        for ((dir, _), listing) in self.unlisted[first..].iter().zip(listings) {
            if matches!(listing, Err(RemoteError::NotFound { .. })) {
                continue;
            }
            for (name, attr) in listing?.into_iter().filter(|(name, _)| !is_hidden(name.as_bytes())) {
                match attr.kind {
                    FileKind::Dir if enters(attr.ino) => dirs.push((join(dir, name.as_bytes()), attr.ino)),
                    FileKind::File => files.push((join(dir, name.as_bytes()), attr.ino)),
                    FileKind::Symlink if attr.folder_of().is_some() && self.later.folders == Folders::Included => {
                        folders.push(join(dir, name.as_bytes()));
                    }
                    _ => {}
                }
            }
        }
        let mut finished = Vec::new();
        for files in files.chunks(QUESTIONS_IN_FLIGHT) {
            let questions = Vec::from_iter(files.iter().map(|(_, ino)| is_unclosed(tree.session.client(), *ino)));
            let answers = try_join_all(questions).await?;
            finished.extend(files.iter().zip(answers).filter(|(_, is_open)| !is_open).map(|(file, _)| file.0.clone()));
        }
        if !finished.is_empty() {
            self.read_later_changes().await?;
        }
        finished.retain(|path| !self.changed.contains(path));
        self.unlisted.truncate(first);
        self.unlisted.extend(dirs);
        self.folders.extend(folders);
        Ok(finished)
    }

    async fn read_later_changes(&mut self) -> Result<(), WatchError> {
        for _ in 0..PAGES_PER_STEP {
            let page = self.later.read(false).await?;
            self.later.advance(&page);
            let changes = page.changes.into_iter().filter(|change| change.kind != ChangeKind::Attributes);
            let room = MAX_CHANGED - self.changed.len();
            self.changed.extend(changes.map(|change| change.path).take(room));
            if page.is_head {
                break;
            }
        }
        Ok(())
    }
}
