//! Restores the links to shares.
//!
//! Sync and `share_dirs` show a share at one path only, so a link that was moved is moved back instead of copied.

use super::Mode;
use super::entry::{Entry, Restorer};
use crate::history::renames::path_of;
use crate::remote::place::PRIMARY_LINK_MODE;
use crate::remote::{RemoteError, Tree, wrong};
use crate::report::Reporter;
use anyhow::{Result, ensure};
use bytes::Bytes;
use indicatif::ProgressBar;
use kfs_sys::text::{quoted, shown};
use proto::Ino;
use proto::message::{Attr, Mark, Op, RenameHow, Upload};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use tokio::sync::OnceCell;

#[derive(Default)]
pub struct Links {
    /// The path that is being restored. A link outside it is not moved back, because the undo would not cover that
    /// move.
    pub top: Option<OsString>,
    /// The links that `--delete` has spared, with their targets.
    surplus: RefCell<BTreeMap<OsString, Bytes>>,
    /// The old and the current paths of the links that have moved, and whether they are back.
    moved: RefCell<Vec<(OsString, OsString, bool)>>,
    recreated: RefCell<Vec<Recreated>>,
    primaries: Primaries,
}

/// The home's primary links. Finding them walks the whole home, so a restore does that at most once.
#[derive(Default)]
struct Primaries {
    searched: OnceCell<()>,
    by_target: RefCell<BTreeMap<Bytes, Vec<Ino>>>,
}

impl Primaries {
    fn add(&self, link: Ino, target: Bytes) {
        self.by_target.borrow_mut().entry(target).or_default().push(link);
    }

    async fn find(&self, live: &Tree, path: &OsStr, target: &[u8]) -> Result<Option<Attr>, RemoteError> {
        self.searched.get_or_try_init(|| self.search(live)).await?;
        let links = self.by_target.borrow().get(target).cloned().unwrap_or_default();
        for link in links.into_iter().rev() {
            // The link may have been moved or deleted since the search.
            if let Some(attr) = live.linked_inode(path, link).await? {
                return Ok(Some(attr));
            }
        }
        Ok(None)
    }

    async fn search(&self, live: &Tree) -> Result<(), RemoteError> {
        for (link, target) in live.primary_links(&ProgressBar::hidden()).await? {
            self.add(link, target);
        }
        Ok(())
    }
}

/// A link that had been deleted.
pub struct Recreated {
    pub path: OsString,
    /// A mark that still shows the link.
    pub mark: Mark,
}

impl Links {
    pub fn spare(&self, path: &OsStr, target: Bytes) {
        self.surplus.borrow_mut().insert(path.to_owned(), target);
    }

    /// Whether a spared link is still below `dir`.
    pub fn keeps(&self, dir: &OsStr) -> bool {
        self.surplus.borrow().keys().any(|link| Path::new(link).starts_with(dir))
    }

    /// Restores an entry whose source is a link to a share.
    pub async fn restore(&self, restorer: &Restorer<'_>, entry: &Entry, target: &[u8]) -> Result<Ino, RemoteError> {
        let Some(now) = self.find_moved(restorer, entry, target).await? else {
            restorer.refuse_share(entry).await?;
            let ino = restorer.file(entry).await?;
            if entry.old.mode == PRIMARY_LINK_MODE {
                self.primaries.add(ino, Bytes::copy_from_slice(target));
            }
            self.recreated.borrow_mut().push(Recreated { path: entry.path.clone(), mark: entry.mark });
            return Ok(ino);
        };
        let (live, link) = (restorer.live, restorer.live.resolve(&now).await?);
        let is_inside = match &self.top {
            Some(top) => live.names(&now)?.starts_with(&live.names(top)?),
            None => false,
        };
        let moves_back = is_inside && entry.current.is_none();
        if moves_back {
            let places = link.parent.zip(live.names(&now)?.pop()).zip(entry.place.clone());
            let ((from_dir, from), (to_dir, to)) = places.ok_or_else(|| wrong(&now))?;
            let rename = Upload::Rename { from_dir, from, to_dir, to, how: RenameHow::Replace };
            restorer.checked(&entry.path, None, Op::Upload(rename)).await?;
            self.surplus.borrow_mut().remove(&now);
        }
        self.moved.borrow_mut().push((entry.path.clone(), now, moves_back));
        Ok(link.ino)
    }

    pub fn take_recreated(&self) -> Vec<Recreated> {
        self.recreated.take()
    }

    /// Reports the skipped and moved links. Fails if a share is not back at its old path, except in an undelete,
    /// because a moved share was not deleted.
    pub fn report(&self, mode: Mode, reporter: &dyn Reporter) -> Result<()> {
        for path in self.surplus.borrow().keys() {
            reporter.notice(format!("skipped {}: it is a share, which a restore never deletes", shown(path)));
        }
        let moved = self.moved.borrow();
        for (old, now, is_back) in moved.iter() {
            reporter.notice(match is_back {
                true => format!(
                    "moved the share {} back to {}; its files have their own history, so restore that path separately",
                    shown(now),
                    shown(old)
                ),
                false => format!(
                    "skipped {}: that share has moved; once the name is free, run `kfs mv {} {}`",
                    shown(old),
                    quoted(now),
                    quoted(old)
                ),
            });
        }
        ensure!(mode == Mode::Keep || moved.iter().all(|(.., is_back)| *is_back), "a share is not at its old path");
        Ok(())
    }

    /// The current path of the entry's link, if the link has moved.
    async fn find_moved(
        &self,
        restorer: &Restorer<'_>,
        entry: &Entry,
        target: &[u8],
    ) -> Result<Option<OsString>, RemoteError> {
        let live = restorer.live;
        if let Some(current) = &entry.current
            && live.is_share_link(current).await?
            && live.readlink(current.ino).await? == target
        {
            return Ok(None);
        }
        if let Some(link) = live.linked_inode(&entry.path, entry.old.ino).await? {
            return path_of(live, OsStr::new("/"), link).await;
        }
        // An undelete gives a link a new inode.
        if entry.old.mode == PRIMARY_LINK_MODE
            && let Some(link) = Box::pin(self.primaries.find(live, &entry.path, target)).await?
        {
            return path_of(live, OsStr::new("/"), link).await;
        }
        Ok(self.surplus.borrow().iter().find(|(_, other)| other[..] == *target).map(|(path, _)| path.clone()))
    }
}
