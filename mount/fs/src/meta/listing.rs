//! Fetches pages of directory listings and caches them.

use super::Meta;
use super::cache::CachedEntry;
use super::lease_spans::LeaseSpan;
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::{Reply, WaitLimit};
use proto::message::{Cursor, Listed, Listing, Outcome, View};
use proto::{Ino, Name};

/// The entries requested per page. The server returns fewer if they do not fit one record.
pub const PAGE_ENTRIES: u32 = 1024;

pub struct Page {
    /// The directory offset that the page starts after; 0 for the first page.
    after: u64,
    entries: Vec<Listed>,
    end: bool,
    /// The lease on the directory under which the entries were read.
    lease: Option<LeaseSpan>,
}

impl Page {
    /// The entries after `offset`, if the page covers that offset.
    pub fn entries_after(&self, offset: u64) -> Option<&[Listed]> {
        let last = self.entries.last().map_or(self.after, |e| e.cursor().hash);
        if offset < self.after || (offset >= last && !self.end) {
            return None;
        }
        let from = self.entries.partition_point(|e| e.cursor().hash <= offset);
        Some(&self.entries[from..])
    }

    pub fn next(&self) -> Option<u64> {
        (!self.end).then(|| self.entries.last().map_or(self.after, |e| e.cursor().hash))
    }

    pub fn is_last(&self) -> bool {
        self.end
    }
}

impl Meta {
    /// Fetches and caches up to `limit` entries after `offset`.
    pub async fn fetch_page(&self, dir: Ino, offset: u64, limit: u32, timeout: &WaitLimit) -> Result<Page, FsError> {
        let reply = self.context.view(page_view(dir, offset, limit), timeout).await?;
        Ok(self.cache_page(offset, reply))
    }

    /// The current lease on a directory. It lasts through this mount's changes and ends with another mount's.
    pub fn dir_lease(&self, dir: Ino) -> Option<LeaseSpan> {
        self.cache.dir_lease(self.context.leases(), dir)
    }

    /// Whether another mount may have changed the directory since the page was read.
    pub fn is_outdated(&self, dir: Ino, page: &Page) -> bool {
        page.lease.is_none() || page.lease != self.dir_lease(dir)
    }

    /// Makes a page of cached entries. Returns `None` if the attributes of one have been evicted.
    pub fn page_of(&self, after: u64, entries: Vec<CachedEntry>, end: bool, lease: Option<LeaseSpan>) -> Option<Page> {
        let listed = |CachedEntry { name, ino, attr, .. }| {
            Some(Listed { name, attr: attr.or_else(|| self.cache.last_attr(ino))?, target: None })
        };
        Some(Page { after, entries: entries.into_iter().map(listed).collect::<Option<_>>()?, end, lease })
    }

    /// Caches the reply to a request for the entries after `offset`.
    pub fn cache_page(&self, offset: u64, reply: Reply<Listing>) -> Page {
        let after = cursor_after(offset);
        let listing = &reply.outcome;
        let mut lease = None;
        self.cache.update(self.context.leases(), &reply, |update| {
            update.page(after.as_ref(), listing);
            lease = update.dir_lease(listing.dir.ino);
        });
        self.cache_targets(listing);
        let Listing { entries, end, .. } = reply.outcome;
        // An empty page counts as the last. Otherwise it would be requested for ever.
        Page { after: offset, end: end || entries.is_empty(), entries, lease }
    }

    /// Caches a reply with several listings. Returns the listed directories, and those omitted because they need a
    /// recall.
    pub fn cache_listings(&self, reply: &Reply) -> (Vec<Ino>, Vec<Ino>) {
        let Outcome::Listings { listings, busy } = &reply.outcome else { return Default::default() };
        self.cache.update(self.context.leases(), reply, |update| {
            listings.iter().for_each(|listing| update.page(None, listing))
        });
        listings.iter().for_each(|listing| self.cache_targets(listing));
        (listings.iter().map(|listing| listing.dir.ino).collect(), busy.clone())
    }

    pub fn cache_prefetched(&self, dir: Ino, view: &View, reply: &Reply) {
        self.cache.update(self.context.leases(), reply, |update| match (view, &reply.outcome) {
            (View::Lookups { names, .. }, Outcome::Listing(found)) => update.lookups(names, found),
            (View::Readdir { after, .. }, Outcome::Listing(page)) => update.page(after.as_ref(), page),
            (_, Outcome::Fingerprints { fingerprints, end }) => update.fingerprints(dir, fingerprints, *end),
            // Ignore an unexpected reply to a prefetch. The real lookup reports any error.
            _ => {}
        });
        if let Outcome::Listing(listing) = &reply.outcome {
            self.cache_targets(listing);
        }
    }

    /// Caches the targets of a listing's symlinks.
    fn cache_targets(&self, listing: &Listing) {
        for Listed { attr, target, .. } in &listing.entries {
            if let Some(sealed) = target
                && self.cache.target(attr.ino).is_none()
                // readlink reports a target that cannot be decrypted.
                && let Ok(target) = self.context.decrypt_target(sealed)
            {
                self.cache.set_target(attr.ino, Bytes::from(target));
            }
        }
    }
}

/// The request for up to `limit` entries after `offset`.
pub fn page_view(dir: Ino, offset: u64, limit: u32) -> View {
    View::Readdir { dir, after: cursor_after(offset), limit }
}

fn cursor_after(offset: u64) -> Option<Cursor> {
    (offset > 0).then(|| Cursor { hash: offset, name: last_name() })
}

/// The greatest possible name. A cursor with this name follows every entry that has the same hash.
fn last_name() -> Name {
    Name::new(&[0xff; Name::MAX_BYTES]).expect("it is as long as a name may be, and has no slash")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_support::fixture;
    use proto::Time;

    fn listed(name: &str) -> Listed {
        let name = Name::new(name.as_bytes()).expect("a name");
        Listed { name, attr: fixture::file(Time::default()), target: None }
    }

    #[test]
    fn a_page_returns_the_entries_after_an_offset() {
        let mut entries: Vec<Listed> = (0..10).map(|i| listed(&format!("n{i}"))).collect();
        entries.sort_by_key(Listed::cursor);
        let hashes: Vec<u64> = entries.iter().map(|e| e.cursor().hash).collect();
        let mut page = Page { after: 0, entries, end: false, lease: None };
        assert_eq!(page.entries_after(0).map(<[Listed]>::len), Some(10));
        assert_eq!(page.entries_after(hashes[3]).map(<[Listed]>::len), Some(6));
        // An offset between two entries, as after a removal, loses and repeats nothing.
        assert_eq!(page.entries_after(hashes[3] + 1).map(<[Listed]>::len), Some(6));
        assert!(page.entries_after(hashes[9]).is_none(), "that is the next page's");
        assert_eq!(page.next(), Some(hashes[9]));
        page.end = true;
        assert_eq!(page.entries_after(hashes[9]).map(<[Listed]>::len), Some(0));
        assert_eq!(page.next(), None);
    }
}
