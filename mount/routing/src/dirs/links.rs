//! Recognises the user's links to their own shares, and follows the chosen ones as any client moves or removes them.

use super::choice::{Choices, Link, rank};
use super::search::Search;
use crate::volumes::Volumes;
use kfs_client::WaitLimit;
use kfs_engines::history::is_internal;
use kfs_engines::remote::place::{is_link_target, is_visible, link_target};
use kfs_engines::shares::is_own;
use kfs_fs::error::FsError;
use kfs_fs::{Past, ROOT, Stat, unless_removed};
use kfs_sys::text::printable;
use lru::LruCache;
use proto::message::{Attr, FileKind, ShareInfo};
use proto::mutex::lock;
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard};

const MAX_DANGLING: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

pub struct Links {
    volumes: Arc<Volumes>,
    choices: Mutex<Choices>,
    /// Held while a share's chosen link changes.
    change_lock: tokio::sync::Mutex<()>,
    /// The shares for which a search has found no link.
    missed: Mutex<BTreeMap<NamespaceId, SearchRange>>,
    /// Links that have already caused a refresh of the list of shares.
    dangling: Mutex<LruCache<u64, ()>>,
}

/// How far a search goes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SearchRange {
    Nearby,
    Far,
}

impl Links {
    pub fn new(volumes: Arc<Volumes>) -> Links {
        Links {
            volumes,
            choices: Mutex::default(),
            change_lock: tokio::sync::Mutex::default(),
            missed: Mutex::default(),
            dangling: Mutex::new(LruCache::new(MAX_DANGLING)),
        }
    }

    pub fn has_shares(&self) -> bool {
        self.volumes.shares().iter().any(|share| self.is_own(share))
    }

    /// Caps the link count of a directory in the home at 1, which tells programs not to rely on it. The real count
    /// omits the shares that appear as subdirectories.
    pub fn hide_link_count(&self, stat: &mut Stat) {
        if stat.kind == FileKind::Dir && self.has_shares() {
            stat.nlink = stat.nlink.min(1);
        }
    }

    /// The share that an entry of the home's past shows as a directory.
    pub async fn share_in_past(
        &self,
        past: &Past<'_>,
        name: &Name,
        attr: &Attr,
        timeout: &WaitLimit,
    ) -> Result<Option<NamespaceId>, FsError> {
        if attr.kind != FileKind::Symlink
            || self.own_share(|share| link_target(share).len() as u64 == attr.size).is_none()
        {
            return Ok(None);
        }
        let target = past.readlink(attr.ino).await?;
        let share = self.own_share(|share| link_target(share) == target && self.can_open(share));
        let Some(share) = share else { return Ok(None) };
        let is_dir = match self.locate(share, SearchRange::Nearby, timeout).await? {
            Some(live) if live.stat.ino == attr.ino.0 => attr.nlink == 1 || live.name == *name,
            _ if self.choices().has_lost(attr.ino.0) => false,
            Some(live) if live.rank() <= rank(&past.stat(attr)) => {
                unless_removed(past.getattr(Ino(live.stat.ino)).await)?.is_none()
            }
            _ => true,
        };
        Ok(is_dir.then_some(share))
    }

    /// A symlink of the home, if it appears as a directory.
    pub(super) async fn resolve(
        &self,
        dir: u64,
        name: &[u8],
        ino: u64,
        timeout: &WaitLimit,
    ) -> Result<Option<Link>, FsError> {
        if let Some(link) = self.last_at(dir, name).filter(|link| link.stat.ino == ino) {
            return Ok(Some(link));
        }
        let (home, name) = (self.volumes.root(), Name::new(name)?);
        if is_internal(&name) {
            return Ok(None);
        }
        let Some(share) = self.share_of(ino, timeout).await? else { return Ok(None) };
        let Some(stat) = unless_removed(home.getattr(ino, timeout).await)? else { return Ok(None) };
        let link = Link { share, dir, name, stat };
        if let Some(is_dir) = self.choices().verdict(&link) {
            return Ok(is_dir.then_some(link));
        }
        let _guard = self.lock_changes(timeout).await?;
        // `rm -r` of a copy must not empty the share, so a link that may be a copy stays a symlink.
        let is_in_doubt = || (!link.is_primary() || link.has_hard_links()) && self.choices().get(share).is_none();
        // Cached listings must stay readable during an outage, when no search is possible.
        if !home.serves_stale() {
            self.follow(share, timeout).await?;
            if is_in_doubt() && !self.was_missed(share, SearchRange::Far) {
                self.search(dir, SearchRange::Far, timeout).await?;
            }
        }
        if is_in_doubt() {
            tracing::warn!(
                "share_dirs shows {} as a symlink, because it may be a copy; if it is the shared folder, run `kfs share \
                 --primary` on it and mount again",
                printable(link.name.as_bytes())
            );
            self.choices().reject(&link);
            return Ok(None);
        }
        lock(&self.missed).remove(&share);
        Ok(self.choices().offer(link.clone()).then_some(link))
    }

    /// The link that appears as a share's directory.
    pub(super) async fn locate(
        &self,
        share: NamespaceId,
        reach: SearchRange,
        timeout: &WaitLimit,
    ) -> Result<Option<Link>, FsError> {
        let home = self.volumes.root();
        if self.own_share(|own| own.namespace == share).is_none() {
            return Ok(None);
        }
        let last = self.choices().get(share);
        if home.serves_stale() {
            return Ok(last);
        }
        let is_current = match &last {
            Some(link) => home.has_entry(link.dir, &link.name, link.stat.ino, timeout).await?,
            None => self.was_missed(share, reach),
        };
        if is_current {
            return Ok(last);
        }
        let _guard = self.lock_changes(timeout).await?;
        if self.follow(share, timeout).await?.is_none() && !self.was_missed(share, reach) {
            self.search(ROOT, reach, timeout).await?;
        }
        Ok(self.choices().get(share))
    }

    /// The chosen link that last had this name.
    pub(super) fn last_at(&self, dir: u64, name: &[u8]) -> Option<Link> {
        let link = self.choices().at(dir, name)?;
        self.own_share(|share| share.namespace == link.share).map(|_| link)
    }

    pub(super) fn choices(&self) -> MutexGuard<'_, Choices> {
        lock(&self.choices)
    }

    pub(super) async fn lock_changes(&self, timeout: &WaitLimit) -> Result<tokio::sync::MutexGuard<'_, ()>, FsError> {
        Ok(timeout.wait(self.change_lock.lock()).await?)
    }

    async fn share_of(&self, link: u64, timeout: &WaitLimit) -> Result<Option<NamespaceId>, FsError> {
        let target = self.volumes.root().scan_link(link, timeout).await?;
        if !is_link_target(&target) {
            return Ok(None);
        }
        let is_listed = self.volumes.shares().iter().any(|share| is_visible(share) && link_target(share) == target);
        // The link of a new share can arrive before its announcement.
        if !is_listed && !lock(&self.dangling).contains(&link) {
            self.volumes.refresh().await;
            lock(&self.dangling).put(link, ());
        }
        Ok(self.own_share(|share| link_target(share) == target && self.can_open(share)))
    }

    /// Finds where a share's chosen link is now, and forgets it if it was removed.
    async fn follow(&self, share: NamespaceId, timeout: &WaitLimit) -> Result<Option<Link>, FsError> {
        let Some(link) = self.choices().get(share) else { return Ok(None) };
        let home = self.volumes.root();
        if !home.has_entry(link.dir, &link.name, link.stat.ino, timeout).await? {
            match home.find_entry(link.stat.ino, timeout).await? {
                Some((dir, name)) => self.choices().place(Link { dir, name, ..link }),
                None => self.choices().forget(share),
            }
        }
        Ok(self.choices().get(share))
    }

    /// Searches the home, starting at `near`, for links to all shares that have no chosen link.
    async fn search(&self, near: u64, reach: SearchRange, timeout: &WaitLimit) -> Result<(), FsError> {
        let is_unplaced = |share: &ShareInfo| self.is_own(share) && self.choices().get(share.namespace).is_none();
        let mut wanted = self.volumes.shares().to_vec();
        wanted.retain(|share| is_unplaced(share) && self.can_open(share));
        let mut search = Search::new(self.volumes.root(), &wanted, near);
        // A small home is cheap to search again, and another client may add a link.
        let reached = if search.scan_nearby(timeout).await? { SearchRange::Nearby } else { reach };
        if reached == SearchRange::Far {
            search.scan_further(timeout).await?;
        }
        for link in search.into_originals() {
            self.choices().offer(link);
        }
        let (shares, mut missed) = (self.volumes.shares(), lock(&self.missed));
        let unplaced = shares.iter().filter(|share| is_unplaced(share)).map(|share| share.namespace);
        *missed = unplaced.map(|share| (share, missed.get(&share).map_or(reached, |old| reached.max(*old)))).collect();
        Ok(())
    }

    /// Whether a search of at least this range has found no link to the share.
    fn was_missed(&self, share: NamespaceId, reach: SearchRange) -> bool {
        lock(&self.missed).get(&share).is_some_and(|reached| *reached >= reach)
    }

    fn own_share(&self, matches: impl Fn(&ShareInfo) -> bool) -> Option<NamespaceId> {
        self.volumes.shares().iter().find(|share| self.is_own(share) && matches(share)).map(|share| share.namespace)
    }

    fn is_own(&self, share: &ShareInfo) -> bool {
        is_own(share, self.volumes.home().root())
    }

    fn can_open(&self, share: &ShareInfo) -> bool {
        self.volumes.home().share_keys(share).is_ok()
    }
}
