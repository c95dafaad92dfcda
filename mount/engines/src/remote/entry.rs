//! Walks the tree across shares: a link to a share stands for that share's root.

use super::tree::Fetch;
use super::{RemoteError, Tree, child, is_connection_failure, is_moved, names, path_of, pipeline};
use anyhow::ensure;
use futures_util::{Stream, StreamExt, stream};
use proto::Name;
use proto::message::{Attr, FileKind};
use std::ffi::{OsStr, OsString};

pub(super) const OPENS_IN_FLIGHT: usize = 64;
/// The most symlinks in one path, as in Linux.
pub const MAX_LINKS: usize = 40;

pub struct Entry {
    /// The namespace that holds the inode.
    pub tree: Tree,
    pub path: OsString,
    pub attr: Attr,
}

/// An entry of a listing.
pub struct Child {
    /// For a share, this is the link.
    pub listed: Entry,
    pub is_share_link: bool,
}

impl Tree {
    pub async fn open(&self, path: &OsStr) -> Result<Entry, RemoteError> {
        self.open_with(path, Fetch::Attributes).await
    }

    /// [`Tree::open`] for a caller that reads the file at once. That read needs no request for its first extents.
    pub async fn open_file(&self, path: &OsStr) -> Result<Entry, RemoteError> {
        self.open_with(path, Fetch::Content).await
    }

    async fn open_with(&self, path: &OsStr, fetch: Fetch) -> Result<Entry, RemoteError> {
        let (tree, found) = self.reach(path, &names(path)?, fetch).await?;
        tree.conclude(path, found).await
    }

    /// Opens many paths at once, and yields them in order.
    pub fn open_all(&self, paths: &[OsString]) -> impl Stream<Item = Result<Entry, RemoteError>> {
        stream::iter(0..paths.len()).map(|index| self.open(&paths[index])).buffered(OPENS_IN_FLIGHT)
    }
}

impl Child {
    pub fn is_dir(&self) -> bool {
        self.is_share_link || self.listed.is_dir()
    }

    /// Fails for a share that this user cannot open.
    pub async fn open(self) -> Result<Entry, RemoteError> {
        if self.is_share_link { self.listed.tree.open(&self.listed.path).await } else { Ok(self.listed) }
    }
}

impl Entry {
    /// A directory's entries, in no order. This opens no share, so one that is locked does not fail the others.
    pub async fn children(&self) -> anyhow::Result<Vec<(Name, Child)>> {
        let open = async |(name, attr): (Name, Attr)| {
            let is_share_link = match self.tree.is_share_link(&attr).await.map_err(anyhow::Error::from) {
                Err(error) if is_connection_failure(&error) => return Err(error),
                // Whoever reads this link gets the error again.
                checked => checked.unwrap_or(false),
            };
            let listed = Entry { tree: self.tree.clone(), path: child(&self.path, &name), attr };
            Ok((name, Child { listed, is_share_link }))
        };
        let mut entries = self.tree.entries(self.attr.ino).await?;
        entries.retain(|name, _| !is_moved(name.as_bytes()));
        pipeline(entries.into_iter().map(open)).await
    }

    /// [`Tree::open_file`] for this directory's entry. A link to a share is not followed.
    pub async fn child(&self, name: Name) -> Result<Entry, RemoteError> {
        let path = child(&self.path, &name);
        let found = self.tree.descend(self.attr.ino, &[name], Fetch::Content).await;
        self.tree.conclude(&path, found.map_err(self.tree.error_at(&path))?).await
    }

    pub fn is_dir(&self) -> bool {
        self.attr.kind == FileKind::Dir
    }

    /// The entry that a symlink leads to, with its real path.
    ///
    /// A link in a share must stay in it, or a member could make another user copy private files.
    pub async fn follow(self) -> anyhow::Result<Entry> {
        if self.attr.kind != FileKind::Symlink {
            return Ok(self);
        }
        let (mut at, mut floor, mut links) = (names(&self.path)?, 0, 0);
        let mut rest = Vec::from_iter(at.pop().map(|name| name.as_bytes().to_vec()));
        while let Some(part) = rest.pop() {
            match &part[..] {
                b"" | b"." => continue,
                b".." => {
                    ensure!(at.len() > floor, "it leads out of its home or share");
                    at.pop();
                    continue;
                }
                name => at.push(Name::new(name)?),
            }
            let link = match self.tree.open(&path_of(&at)).await {
                Ok(entry) if entry.attr.kind == FileKind::Symlink => entry,
                Ok(_) | Err(RemoteError::OutsideShares { .. }) => continue,
                Err(error) => return Err(error.into()),
            };
            let target = link.tree.readlink(link.attr.ino).await?;
            (floor, links) = (floor.max(link.tree.entrance().1), links + 1);
            ensure!(links <= MAX_LINKS, "too many levels of symlinks");
            ensure!(!target.starts_with(b"/"), "an absolute target has a meaning only in a mount");
            at.pop();
            rest.extend(target.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec));
        }
        Ok(self.tree.open(&path_of(&at)).await?)
    }
}
