//! Lists a directory. The first page tells how large it is, and the rest is fetched in parts at once.

use super::Tree;
use crate::remote::{RemoteError, wrong};
use futures_util::{StreamExt, stream};
use proto::message::{Attr, Batch, Cursor, Listed, Listing, Op, Sieve, View};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::ops::Range;

const PAGE_ENTRIES: u32 = 1000;
/// A walk's first page of each directory is small, because it requests hundreds at once.
const FIRST_PAGE_ENTRIES: u32 = Batch::MAX_PAGE;
/// The expected size of a part. It fits one page even if the estimate is low.
const PART_ENTRIES: usize = 750;
const PARTS_IN_FLIGHT: usize = 32;
/// About the size of a page before its compression.
const PAGE_BYTES: u64 = 256 << 10;
/// The reply fits one record even if all names are long.
const LOOKUPS_PER_REQUEST: usize = 512;

/// The files that a sieve has left out of a directory.
#[derive(Clone, Copy, Default)]
pub struct Sifted {
    pub files: u64,
    pub bytes: u64,
}

#[derive(Clone, Copy)]
struct Query<'a> {
    dir: Ino,
    first_entries: u32,
    /// The caller stops after about this many entries.
    wanted: usize,
    sieve: Option<&'a Sieve>,
}

impl Query<'_> {
    fn all(dir: Ino) -> Self {
        Query { dir, first_entries: FIRST_PAGE_ENTRIES, wanted: usize::MAX, sieve: None }
    }
}

impl Tree {
    /// Every entry of the directory, page by page, until `each` fails.
    pub async fn each_entry<E: From<RemoteError>>(
        &self,
        dir: Ino,
        mut each: impl FnMut(Listed) -> Result<(), E>,
    ) -> Result<(), E> {
        let query = Query { first_entries: PAGE_ENTRIES, ..Query::all(dir) };
        self.each_page(query, |page| page.entries.into_iter().try_for_each(&mut each)).await
    }

    /// [`Tree::each_entry`] for callers that list many directories at once.
    pub async fn scan(&self, dir: Ino, each: impl FnMut(Listed)) -> Result<(), RemoteError> {
        self.sift(dir, None, each).await.map(drop)
    }

    /// [`Tree::scan`] without the files that the sieve rejects.
    pub async fn sift(
        &self,
        dir: Ino,
        sieve: Option<&Sieve>,
        mut each: impl FnMut(Listed),
    ) -> Result<Sifted, RemoteError> {
        let mut sifted = Sifted::default();
        let add = |page: Listing| {
            if let Some(omitted) = page.omitted {
                sifted.files += omitted.files;
                sifted.bytes = sifted.bytes.saturating_add(omitted.bytes);
            }
            page.entries.into_iter().for_each(&mut each);
            Ok::<_, RemoteError>(())
        };
        self.each_page(Query { sieve, ..Query::all(dir) }, add).await?;
        Ok(sifted)
    }

    /// [`Tree::scan`] that stops at `limit` entries.
    pub async fn scan_up_to(&self, dir: Ino, limit: usize) -> Result<Vec<Listed>, RemoteError> {
        let mut entries = Vec::new();
        let add = |page: Listing| {
            entries.extend(page.entries.into_iter().take(limit - entries.len()));
            if entries.len() < limit { Ok(()) } else { Err(None) }
        };
        match self.each_page::<Option<RemoteError>>(Query { wanted: limit, ..Query::all(dir) }, add).await {
            Err(Some(error)) => Err(error),
            _ => Ok(entries),
        }
    }

    pub async fn entries(&self, dir: Ino) -> Result<BTreeMap<Name, Attr>, RemoteError> {
        let mut entries = BTreeMap::new();
        self.scan(dir, |entry| drop(entries.insert(entry.name, entry.attr))).await?;
        Ok(entries)
    }

    /// The entries that exist among these names of the directory at `path`.
    pub async fn find_names(&self, path: &OsStr, dir: Ino, mut names: &[Name]) -> Result<Vec<Listed>, RemoteError> {
        let mut listed = Vec::new();
        while !names.is_empty() {
            let asked = &names[..names.len().min(LOOKUPS_PER_REQUEST)];
            let page: Listing = self.ask(path, Op::View(View::Lookups { dir, names: asked.to_vec() })).await?;
            let last = || asked.iter().position(|name| page.entries.last().is_some_and(|last| last.name == *name));
            let covered = if page.end { asked.len() } else { 1 + last().ok_or_else(|| wrong(path))? };
            names = &names[covered..];
            listed.extend(page.entries);
        }
        Ok(listed)
    }

    /// Passes the pages to `each` in the order of their hashes.
    async fn each_page<E: From<RemoteError>>(
        &self,
        query: Query<'_>,
        mut each: impl FnMut(Listing) -> Result<(), E>,
    ) -> Result<(), E> {
        let first = self.page(query, None, 0..Cursor::END, query.first_entries).await?;
        let mut seen = examined(&first);
        let mut after = if first.end { None } else { first.last() };
        each(first)?;
        let mut from = after.as_ref().map_or(Cursor::END, |last| last.hash);
        while from < Cursor::END {
            // Hashes are evenly spread, so the entries so far give the width of a part.
            let width = (from / seen.max(1) as u64).max(1).saturating_mul(PART_ENTRIES as u64);
            let count = query.wanted.saturating_sub(seen).div_ceil(PART_ENTRIES).clamp(1, PARTS_IN_FLIGHT);
            let mut parts = Vec::new();
            while parts.len() < count && from < Cursor::END {
                let end = from.saturating_add(width).min(Cursor::END);
                parts.push(self.part(query, after.take(), from..end));
                from = end;
            }
            let mut parts = stream::iter(parts).buffered(PARTS_IN_FLIGHT);
            while let Some(pages) = parts.next().await {
                for page in pages? {
                    seen += examined(&page);
                    each(page)?;
                }
            }
        }
        Ok(())
    }

    async fn part(
        &self,
        query: Query<'_>,
        mut after: Option<Cursor>,
        hashes: Range<u64>,
    ) -> Result<Vec<Listing>, RemoteError> {
        let _reservation = self.reserve(PAGE_BYTES).await;
        let mut pages = Vec::new();
        loop {
            let page = self.page(query, after, hashes.clone(), PAGE_ENTRIES).await?;
            after = if page.end { None } else { page.last() };
            pages.push(page);
            if after.is_none() {
                return Ok(pages);
            }
        }
    }

    async fn page(
        &self,
        Query { dir, sieve, .. }: Query<'_>,
        after: Option<Cursor>,
        hashes: Range<u64>,
        limit: u32,
    ) -> Result<Listing, RemoteError> {
        let scan = View::Scan { dir, after, hashes, limit, sieve: sieve.cloned().map(Box::new) };
        self.ask(OsStr::new("(directory)"), Op::View(scan)).await
    }
}

fn examined(page: &Listing) -> usize {
    page.entries.len() + page.omitted.as_ref().map_or(0, |omitted| omitted.files as usize)
}
