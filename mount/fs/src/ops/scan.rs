//! Reads directories for the mount itself: without a handle, read-ahead or new access times.

use super::Stat;
use crate::Fs;
use crate::error::FsError;
use crate::meta::PAGE_ENTRIES;
use bytes::Bytes;
use kfs_client::WaitLimit;
use proto::message::Refusal;
use proto::{Name, Position};

#[derive(Default)]
pub struct Scanned {
    /// The entries, each with the log position of the last change to its content.
    pub entries: Vec<(Name, Stat, Position)>,
    /// The offset of the next page.
    pub next: Option<u64>,
}

impl Fs {
    /// Up to `limit` entries after `offset`. A removed directory has none.
    pub async fn scan(&self, dir: u64, offset: u64, limit: u32, timeout: &WaitLimit) -> Result<Scanned, FsError> {
        let (dir, meta) = (self.ino(dir), self.volume().meta());
        let cached = meta.cached_listing(dir, offset, limit as usize).and_then(|entries| {
            let is_last = entries.len() < limit as usize;
            meta.page_of(offset, entries, is_last, None)
        });
        let page = match cached {
            Some(page) => Some(page),
            None => unless_removed(meta.fetch_page(dir, offset, limit, timeout).await)?,
        };
        let Some(page) = page else { return Ok(Scanned::default()) };
        let listed = page.entries_after(offset).unwrap_or_default().iter();
        let entries =
            listed.map(|entry| (entry.name.clone(), self.stored_stat(&entry.attr), entry.attr.version)).collect();
        Ok(Scanned { entries, next: page.next() })
    }

    /// A symlink's target. It is empty for a removed or damaged link, which must not fail a whole listing.
    pub async fn scan_link(&self, ino: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        match self.link_target(ino, timeout).await {
            Err(FsError::Sealed { .. }) => Ok(Bytes::new()),
            target => Ok(unless_removed(target)?.unwrap_or_default()),
        }
    }

    pub async fn has_entry(&self, dir: u64, name: &Name, ino: u64, timeout: &WaitLimit) -> Result<bool, FsError> {
        Ok(unless_removed(self.lookup(dir, name.as_bytes(), timeout).await)?.is_some_and(|stat| stat.ino == ino))
    }

    /// An inode's current directory and name. `None` if it was removed, or has no single parent.
    pub async fn find_entry(&self, ino: u64, timeout: &WaitLimit) -> Result<Option<(u64, Name)>, FsError> {
        let (stored, kernel) = (self.ino(ino), &self.inner.kernel);
        if stored == self.client().root() {
            return Ok(None);
        }
        if let Some((dir, name)) = self.client().names().get(stored)
            && self.has_entry(dir.0, &name, ino, timeout).await?
        {
            return Ok(Some((kernel.kernel_ino(dir), name)));
        }
        let attr = unless_removed(self.volume().meta().attr(stored, timeout).await)?;
        let Some(dir) = attr.and_then(|attr| attr.parent) else { return Ok(None) };
        let mut next = Some(0);
        while let Some(offset) = next {
            let page = self.scan(dir.0, offset, PAGE_ENTRIES, timeout).await?;
            if let Some((name, stat, _)) = page.entries.into_iter().find(|(_, stat, _)| stat.ino == ino) {
                self.client().names().note(dir, name.as_bytes(), stored, stat.kind);
                return Ok(Some((kernel.kernel_ino(dir), name)));
            }
            timeout.renew();
            next = page.next;
        }
        Ok(None)
    }
}

pub fn unless_removed<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if error.is(Refusal::NotFound) || error.is(Refusal::Stale) => Ok(None),
        result => result.map(Some),
    }
}
