//! Asks the server which inodes are versions of one file.
//!
//! Nothing is known about history from before machine version 5.

use super::renames::path_of;
use crate::remote::session::{Session, SessionError};
use crate::remote::{RemoteError, Tree};
use futures_util::future::try_join_all;
use kfs_client::reply::HistoryPage;
use proto::message::{FileIdentity, HistoryRequest, Relative};
use proto::{Ino, Position};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

const REQUESTS_IN_FLIGHT: usize = 8;

/// All inodes of some files, and of the copies that restores have made of them.
#[derive(Default)]
pub struct Relatives(BTreeMap<Ino, Relative>);

impl Relatives {
    /// Adds the relatives of these inodes.
    pub async fn load(&mut self, session: &Session, mut inodes: Vec<Ino>) -> Result<(), SessionError> {
        inodes.dedup();
        inodes.retain(|ino| !self.0.contains_key(ino));
        let request = |inodes: &[Ino]| relatives(session, inodes.to_vec());
        for group in inodes.chunks(REQUESTS_IN_FLIGHT * HistoryRequest::MAX_TRACED_INODES) {
            let requests = Vec::from_iter(group.chunks(HistoryRequest::MAX_TRACED_INODES).map(request));
            let replies = try_join_all(requests).await?;
            self.0.extend(replies.into_iter().flatten().map(|relative| (relative.ino, relative)));
        }
        Ok(())
    }

    pub fn get(&self, ino: Ino) -> Option<&Relative> {
        self.0.get(&ino)
    }

    /// Whether the records show that another inode continues `old`, or that `new` continues another.
    pub fn has_other_link(&self, old: Ino, new: Ino) -> bool {
        let has_kin = |ino: Ino, order: Ordering| {
            let Some(own) = self.get(ino) else { return false };
            self.0.values().any(|it| it.file == own.file && it.since.cmp(&own.since) == order)
        };
        has_kin(old, Ordering::Greater) || has_kin(new, Ordering::Less)
    }

    pub fn is_same_file(&self, one: Ino, other: Ino) -> bool {
        one == other || self.0.get(&one).zip(self.0.get(&other)).is_some_and(|(one, other)| one.file == other.file)
    }

    /// The earlier inodes of the files that `inodes` belong to, oldest first.
    pub fn predecessors(&self, inodes: &BTreeSet<Ino>) -> Vec<Relative> {
        let newest = newest(inodes.iter().filter_map(|ino| self.0.get(ino)));
        let is_earlier = |it: &&Relative| newest.get(&it.file).is_some_and(|(since, _)| it.since < *since);
        let others = self.0.values().filter(|it| !inodes.contains(&it.ino));
        let mut found = Vec::from_iter(others.filter(is_earlier).copied());
        found.sort_by_key(|relative| relative.since);
        found
    }

    /// The last inode of each file.
    pub fn heads(&self) -> BTreeSet<Ino> {
        newest(self.0.values()).into_values().map(|(_, ino)| ino).collect()
    }

    /// The other inodes that a restore has copied to or from `inodes`, or from the same source.
    pub fn copies(&self, inodes: &BTreeSet<Ino>) -> Vec<Relative> {
        let sources = BTreeSet::from_iter(inodes.iter().filter_map(|ino| self.0.get(ino)?.restored_from));
        let is_copy = |it: &&Relative| {
            sources.contains(&it.ino)
                || it.restored_from.is_some_and(|from| inodes.contains(&from) || sources.contains(&from))
        };
        self.0.values().filter(|it| !inodes.contains(&it.ino)).filter(is_copy).copied().collect()
    }
}

/// The relative's current or last path in the tree that holds `path`.
pub async fn last_path(live: &Tree, path: &OsStr, relative: &Relative) -> Result<Option<OsString>, RemoteError> {
    let tree = relative.shown_by.map_or_else(|| live.clone(), |mark| live.at(mark));
    match tree.linked_inode(path, relative.ino).await? {
        Some(attr) => path_of(&tree, &tree.root_path(path)?, attr).await,
        None => Ok(None),
    }
}

async fn relatives(session: &Session, inodes: Vec<Ino>) -> Result<Vec<Relative>, SessionError> {
    let (mut all, mut cursor) = (Vec::new(), Some(None));
    while let Some(after) = cursor {
        let request = HistoryRequest::Relatives { inodes: inodes.clone(), after };
        let (relatives, next): HistoryPage<Relative, _> = session.history(request).await?;
        all.extend(relatives);
        cursor = next.map(Some);
    }
    Ok(all)
}

fn newest<'a>(relatives: impl Iterator<Item = &'a Relative>) -> BTreeMap<FileIdentity, (Position, Ino)> {
    let mut newest = BTreeMap::new();
    for &Relative { file, since, ino, .. } in relatives {
        let known = newest.entry(file).or_insert((since, ino));
        *known = (since, ino).max(*known);
    }
    newest
}
