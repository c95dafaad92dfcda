//! Walks the tree across shares. A share's folder is a directory, and every other link to a share is a symlink.

use super::listings::{Listings, list};
use super::tree::{Descent, Fetch};
use super::{Destination, RemoteError, Tree, VISITS_IN_FLIGHT, Visited, child, gather, is_moved, names, path_of};
use crate::error::{self, Result, ensure};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::message::{Attr, FileKind, Listed};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

pub(super) const OPENS_IN_FLIGHT: usize = 64;
/// The most symlinks in one path, as in Linux.
pub const MAX_LINKS: usize = 40;

#[derive(Clone)]
pub struct Entry {
    /// The namespace that holds the inode.
    pub tree: Tree,
    pub path: OsString,
    pub attr: Attr,
}

/// An entry of a listing.
#[derive(Clone)]
pub struct Child {
    /// For a folder, this is the link.
    pub listed: Entry,
    /// The share whose folder this is.
    pub folder: Option<NamespaceId>,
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

    /// Runs [`Tree::open_for_walk`] on many paths at once, and yields them in order.
    pub fn open_all(&self, paths: &[OsString]) -> impl Stream<Item = Result<Entry, RemoteError>> {
        stream::iter(0..paths.len()).map(|index| self.open_for_walk(&paths[index])).buffered(VISITS_IN_FLIGHT)
    }

    /// The entry that the last name of `path` has in its directory, and that directory and name.
    pub async fn child_at(&self, path: &OsStr) -> Result<(Child, (Ino, Name)), RemoteError> {
        let Destination { tree, dir, name, existing } = self.last_name(path).await?;
        let attr = existing.ok_or_else(|| RemoteError::NotFound { path: shown(path) })?;
        let folder = tree.folder_of(path, &attr).await?;
        Ok((Child { listed: Entry { tree, path: path.to_owned(), attr }, folder }, (dir, name)))
    }

    /// Tells the folders among the entries of `dir`. This opens no share, so one that is locked fails no other.
    pub async fn classify(&self, dir: &OsStr, entries: Vec<Listed>) -> Result<Vec<(Name, Child)>, RemoteError> {
        let classify = |Listed { name, attr, target }: Listed| async move {
            let path = child(dir, &name);
            let folder = self.identify(&path, &attr, target).await?;
            Ok::<_, RemoteError>((name, Child { listed: Entry { tree: self.clone(), path, attr }, folder }))
        };
        stream::iter(entries).map(classify).buffered(OPENS_IN_FLIGHT).try_collect().await
    }

    /// The attributes of listed entries. One request describes most folders, and only the others are opened.
    pub async fn describe(&self, children: Vec<(Name, Child)>) -> Result<Vec<(Name, Attr)>, RemoteError> {
        let has_folders = !self.is_past() && children.iter().any(|(_, child)| child.folder.is_some());
        let roots = &match has_folders {
            true => self.session.client().account().share_roots().await.unwrap_or_default(),
            false => Vec::new(),
        };
        let describe = |(name, child): (Name, Child)| async move {
            if let Some(root) = roots.iter().find(|root| Some(root.ino.namespace()) == child.folder) {
                return Ok((name, root.clone()));
            }
            let closed = child.closed_attr();
            match child.open().await {
                Err(error @ RemoteError::Failed { .. }) => Err(error),
                // The listing succeeds, and a later attempt to enter this share reports the error.
                opened => Ok((name, opened.map_or(closed, |entry| entry.attr))),
            }
        };
        stream::iter(children).map(describe).buffered(OPENS_IN_FLIGHT).try_collect().await
    }
}

impl Child {
    pub fn is_dir(&self) -> bool {
        self.folder.is_some() || self.listed.is_dir()
    }

    /// The attributes that are known without opening a share.
    pub fn closed_attr(&self) -> Attr {
        let attr = self.listed.attr.clone();
        match self.folder {
            Some(share) => {
                Attr { ino: Ino::root(share), kind: FileKind::Dir, mode: 0o700, size: Attr::DIR_BYTES, ..attr }
            }
            None => attr,
        }
    }

    /// Fails for a past folder whose share was deleted. This opens no share.
    pub fn check_share(&self) -> Result<(), RemoteError> {
        self.folder.map_or(Ok(()), |share| self.listed.tree.check_share(&self.listed.path, share))
    }

    /// Fails for a share that this user cannot open.
    pub async fn open(self) -> Result<Entry, RemoteError> {
        let Some(share) = self.folder else { return Ok(self.listed) };
        let is_link = !self.listed.is_virtual();
        let Entry { tree, path, attr } = self.listed;
        let open = async move {
            let names = names(&path)?;
            let mut share = tree.enter_share(&path, share, names.len()).await?;
            if is_link {
                share = share.behind_link(&tree, &names, attr.ino);
            }
            share.conclude(&path, Descent::default()).await
        };
        Box::pin(open).await
    }
}

impl From<Entry> for Child {
    fn from(listed: Entry) -> Child {
        Child { listed, folder: None }
    }
}

impl Entry {
    /// A directory's entries, in no order.
    pub async fn children(&self) -> Result<Vec<(Name, Child)>> {
        self.children_from(None).await
    }

    /// [`Entry::children`] that may use the listing of an earlier run.
    pub async fn children_from(&self, listings: Option<&Listings>) -> Result<Vec<(Name, Child)>> {
        if self.is_virtual() {
            return Ok(self.virtual_children().await?);
        }
        let (mut entries, _) = list(listings, &self.tree, &self.path, self.attr.ino, usize::MAX).await?;
        entries.retain(|entry| !is_moved(entry.name.as_bytes()));
        Ok(self.tree.classify(&self.path, entries).await?)
    }

    /// The folders at and below this entry, with their shares. This lists all its directories.
    pub async fn folders(self) -> Result<BTreeMap<PathBuf, NamespaceId>> {
        let visit = |Child { listed, folder }: Child| async move {
            let may_hold_folders = listed.is_dir() && !listed.attr.ino.namespace().is_share();
            let children = if may_hold_folders { listed.children().await? } else { Vec::new() };
            let children = children.into_iter().map(|(_, child)| child).filter(Child::is_dir).collect();
            error::ok(Visited { output: folder.map(|share| (PathBuf::from(listed.path), share)), children })
        };
        let folder = self.tree.folder_of(&self.path, &self.attr).await?;
        Ok(gather(vec![Child { listed: self, folder }], &ProgressBar::hidden(), visit).await?.into_iter().collect())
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

    /// The entry of the same type that a save has put in this one's place since it was listed. A file is open, so the
    /// next save cannot take it away.
    pub async fn successor(&self) -> Result<Option<Entry>, RemoteError> {
        if self.tree.is_past() {
            return Ok(None);
        }
        match Box::pin(self.tree.open_file(&self.path)).await {
            Ok(now) if now.attr.kind == self.attr.kind && now.attr.ino != self.attr.ino => Ok(Some(now)),
            Err(error @ RemoteError::Failed { .. }) => Err(error),
            _ => Ok(None),
        }
    }

    /// The entry that a symlink leads to, with its real path.
    ///
    /// A link in a share must stay in it, or a member could make another user copy private files.
    pub async fn follow(self) -> Result<Entry> {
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
