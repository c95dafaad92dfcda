//! Searches the home for links to shares, breadth first. The server has no index of them.

use super::choice::Link;
use futures_util::future::try_join_all;
use kfs_client::WaitLimit;
use kfs_engines::history::is_internal;
use kfs_engines::remote::place::link_target;
use kfs_fs::error::FsError;
use kfs_fs::{Fs, ROOT, Stat};
use proto::message::{FileKind, ShareInfo};
use proto::{Name, NamespaceId, Position};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

const PAGE_ENTRIES: u32 = 256;
const PAGES_PER_ROUND: usize = 32;
/// The limits of the search that a lookup waits for. They are counts, so that the result does not depend on the
/// network.
const NEARBY_ROUNDS: usize = 8;
const NEARBY_ENTRIES: usize = 5000;
const MAX_DURATION: Duration = Duration::from_secs(20);
const MAX_QUEUED: usize = 1 << 18;

pub struct Search<'a> {
    home: &'a Fs,
    by_target: BTreeMap<Vec<u8>, &'a ShareInfo>,
    starts: Vec<u64>,
    /// Directories, each with the offset of its next page.
    queue: VecDeque<(u64, u64)>,
    has_skipped: bool,
    /// The best link per share, with the log position of its creation, which tells a link from its `cp -a` copy.
    best: BTreeMap<NamespaceId, (Link, Position)>,
}

impl<'a> Search<'a> {
    /// Starts at `near` and at the mount's root. A mount of a subdirectory also searches from the home's root, so that
    /// all mounts choose the same link.
    pub fn new(home: &'a Fs, shares: &'a [ShareInfo], near: u64) -> Search<'a> {
        let mut starts = vec![near, ROOT];
        starts.dedup();
        starts.extend((!home.is_whole_namespace()).then(|| home.client().root().0));
        let by_target = shares.iter().map(|share| (link_target(share), share)).collect();
        Search {
            home,
            by_target,
            queue: starts.iter().map(|dir| (*dir, 0)).collect(),
            starts,
            has_skipped: false,
            best: BTreeMap::new(),
        }
    }

    /// Scans the nearest directories. Returns whether the search is finished.
    pub async fn scan_nearby(&mut self, timeout: &WaitLimit) -> Result<bool, FsError> {
        let (mut rounds, mut entries) = (0, 0);
        while !self.is_done() && rounds < NEARBY_ROUNDS && entries < NEARBY_ENTRIES {
            entries += self.round(timeout).await?;
            rounds += 1;
        }
        Ok(self.is_done())
    }

    /// Continues until each share has a primary link, or the time is over.
    pub async fn scan_further(&mut self, timeout: &WaitLimit) -> Result<(), FsError> {
        let deadline = Instant::now() + MAX_DURATION;
        while !self.is_done() && Instant::now() < deadline {
            self.round(timeout).await?;
        }
        Ok(())
    }

    /// The links that cannot be copies: at most one per share.
    pub fn into_originals(self) -> impl Iterator<Item = Link> {
        let is_complete = self.queue.is_empty() && !self.has_skipped;
        let links = self.best.into_values().map(|(link, _)| link);
        links.filter(move |link| (is_complete || link.is_primary()) && !link.has_hard_links())
    }

    fn is_done(&self) -> bool {
        self.queue.is_empty()
            || self.best.values().filter(|(link, _)| link.is_primary()).count() == self.by_target.len()
    }

    /// Scans the next batch of directory pages. Returns how many entries they had.
    async fn round(&mut self, timeout: &WaitLimit) -> Result<usize, FsError> {
        let (home, mut entries) = (self.home, 0);
        let batch = Vec::from_iter(self.queue.drain(..self.queue.len().min(PAGES_PER_ROUND)));
        let pages =
            try_join_all(batch.iter().map(|(dir, offset)| home.scan(*dir, *offset, PAGE_ENTRIES, timeout))).await?;
        timeout.renew();
        for ((dir, _), page) in batch.into_iter().zip(pages) {
            entries += page.entries.len();
            if let Some(offset) = page.next {
                self.queue.push_front((dir, offset));
            }
            for entry in page.entries {
                self.visit(dir, entry, timeout).await?;
            }
        }
        Ok(entries)
    }

    async fn visit(
        &mut self,
        dir: u64,
        (name, stat, created): (Name, Stat, Position),
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        match stat.kind {
            _ if is_internal(&name) || self.starts.contains(&stat.ino) => {}
            FileKind::Dir if self.queue.len() < MAX_QUEUED => self.queue.push_back((stat.ino, 0)),
            FileKind::Dir => self.has_skipped = true,
            FileKind::Symlink if self.by_target.keys().any(|target| target.len() as u64 == stat.size) => {
                let target = self.home.scan_link(stat.ino, timeout).await?;
                let Some(share) = self.by_target.get(&target[..]) else { return Ok(()) };
                let link = Link { share: share.namespace, dir, name, stat };
                if self.best.get(&link.share).is_none_or(|(best, since)| (link.rank(), created) < (best.rank(), *since))
                {
                    self.best.insert(link.share, (link, created));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
