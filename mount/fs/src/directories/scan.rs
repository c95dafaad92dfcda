//! Reads directories for the mount itself: without a handle, read-ahead or new access times.

use super::Directories;
use crate::error::FsError;
use crate::meta::{PAGE_ENTRIES, Page};
use bytes::Bytes;
use kfs_client::WaitLimit;
use proto::message::{Attr, Refusal};
use proto::{Ino, Name};

impl Directories {
    pub async fn is_empty(&self, dir: u64, timeout: &WaitLimit) -> Result<bool, FsError> {
        Ok(self.scan(self.kernel.ino(dir), 0, 1, timeout).await?.entries_after(0).unwrap_or_default().is_empty())
    }

    /// The attributes that a lookup or listing has just found. `None` if the inode was removed.
    pub async fn last_attr(&self, ino: u64, timeout: &WaitLimit) -> Result<Option<Attr>, FsError> {
        unless_removed(self.meta.last_or_fetch_attr(self.kernel.ino(ino), timeout).await)
    }

    /// A symlink's target. It is empty for a removed or damaged link, which must not fail a whole listing.
    pub async fn scan_link(&self, ino: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        match self.names.link_target(ino, timeout).await {
            Err(FsError::Sealed { .. }) => Ok(Bytes::new()),
            target => Ok(unless_removed(target)?.unwrap_or_default()),
        }
    }

    /// An inode's current directory and name. `None` if it was removed, or has no single parent.
    pub async fn find_entry(&self, ino: u64, timeout: &WaitLimit) -> Result<Option<(u64, Name)>, FsError> {
        let stored = self.kernel.ino(ino);
        if stored == self.context.client().root() {
            return Ok(None);
        }
        if let Some((dir, name)) = self.context.client().names().get(stored)
            && let Some(found) = unless_removed(self.names.lookup(dir.0, name.as_bytes(), timeout).await)?
            && found.ino == ino
        {
            return Ok(Some((self.kernel.kernel_ino(dir), name)));
        }
        let attr = unless_removed(self.meta.attr(stored, timeout).await)?;
        let Some(dir) = attr.and_then(|attr| attr.parent) else { return Ok(None) };
        let mut next = Some(0);
        while let Some(offset) = next {
            let Some(page) = unless_removed(self.scan(dir, offset, PAGE_ENTRIES, timeout).await)? else { break };
            if let Some(entry) = page.entries_after(offset).unwrap_or_default().iter().find(|e| e.attr.ino == stored) {
                self.context.client().names().note(dir, entry.name.as_bytes(), stored, entry.attr.kind);
                return Ok(Some((self.kernel.kernel_ino(dir), entry.name.clone())));
            }
            timeout.renew();
            next = page.next();
        }
        Ok(None)
    }

    /// How far a directory is below the root. `NotFound` beyond `limit`.
    pub async fn depth(&self, dir: u64, limit: u64, timeout: &WaitLimit) -> Result<u64, FsError> {
        let mut dir = self.kernel.ino(dir);
        for depth in 0..=limit {
            if dir == self.context.root() {
                return Ok(depth);
            }
            // The path walk that led here has just loaded these attributes.
            dir = self.meta.last_or_fetch_attr(dir, timeout).await?.parent.unwrap_or(dir);
        }
        Err(FsError::refused(Refusal::NotFound))
    }

    /// Up to `limit` entries after `offset`.
    async fn scan(&self, dir: Ino, offset: u64, limit: u32, timeout: &WaitLimit) -> Result<Page, FsError> {
        let cached = self.meta.cached_listing(dir, offset, limit as usize).and_then(|entries| {
            let is_last = entries.len() < limit as usize;
            self.meta.page_of(offset, entries, is_last, None)
        });
        match cached {
            Some(page) => Ok(page),
            None => self.meta.fetch_page(dir, offset, limit, timeout).await,
        }
    }
}

pub fn unless_removed<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if error.is(Refusal::NotFound) || error.is(Refusal::Stale) => Ok(None),
        result => result.map(Some),
    }
}
