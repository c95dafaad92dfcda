//! The option `offline_reads`, and the results that operations give from the cache during an outage.

use super::{DirEntry, Stat};
use crate::error::FsError;
use crate::meta::{CachedEntry, Found};
use crate::{Fs, Seek};
use proto::message::{Attr, Refusal};
use proto::{Ino, Name};

impl Fs {
    /// Keeps cached names, attributes and content readable while the server is unreachable. They may be stale.
    pub fn enable_offline_reads(&self) {
        self.volume().meta().enable_offline_reads();
    }

    pub fn has_offline_reads(&self) -> bool {
        self.volume().context().has_offline_reads()
    }

    /// Whether reads may return stale data right now.
    pub fn serves_stale(&self) -> bool {
        self.volume().context().serves_stale()
    }

    /// Whether closing this filesystem would discard names that are kept for offline reads.
    pub fn has_offline_names(&self) -> bool {
        self.volume().meta().has_last_names()
    }

    pub async fn until_offline(&self) {
        self.volume().context().until_offline().await;
    }

    pub fn last_root_stat(&self) -> Stat {
        self.stored_stat(&self.last_root_attr())
    }

    pub(super) fn last_root_attr(&self) -> Attr {
        self.volume().meta().last_attr(self.inner.root).unwrap_or_else(|| self.inner.root_attr.clone())
    }

    pub(super) fn stale_stat(&self, ino: Ino) -> Option<Stat> {
        Some(self.stat(&self.volume().meta().last_attr(ino)?))
    }

    pub(super) fn stale_lookup(&self, dir: Ino, name: &Name) -> Option<Result<Stat, FsError>> {
        match self.volume().meta().last_name(dir, name)? {
            Found::Entry(attr) => Some(Ok(self.stat(&attr))),
            Found::Absent => Some(Err(FsError::refused(Refusal::NotFound))),
            Found::Inode(_) => None,
        }
    }

    /// Up to `limit` entries after `offset`, and whether they are the last.
    pub(super) fn stale_entries(
        &self,
        dir: Ino,
        offset: u64,
        limit: usize,
        stats: bool,
    ) -> Option<(Vec<DirEntry>, bool)> {
        let entries = self.volume().meta().last_listing(dir, offset, limit)?;
        let is_end = entries.len() < limit;
        let shown = |CachedEntry { name, hash, ino, kind, .. }| {
            let stat = if stats { Some(self.stale_stat(ino)?) } else { None };
            Some(DirEntry {
                name: name.as_bytes().to_vec(),
                ino: self.inner.kernel.kernel_ino(ino),
                kind,
                offset: hash,
                stat,
            })
        };
        Some((entries.into_iter().map(shown).collect::<Option<_>>()?, is_end))
    }

    /// `SEEK_DATA` and `SEEK_HOLE` during an outage. Reports no holes, as lseek(2) allows.
    pub(super) fn stale_seek(&self, ino: Ino, offset: u64, what: Seek) -> Option<Result<Option<u64>, FsError>> {
        let size = self.stale_stat(ino)?.size;
        Some(Ok((offset < size).then_some(if what == Seek::Data { offset } else { size })))
    }
}
