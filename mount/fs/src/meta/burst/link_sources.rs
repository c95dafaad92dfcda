//! Acquires in batches the delegations that a series of hard links needs for its sources.
//!
//! A link changes its source's attributes, but files that another mount has just used come with a shared lease only.
//! A failure here only costs speed: the link goes to the server.

use super::Bursts;
use crate::error::FsError;
use futures_util::future::join_all;
use kfs_base::mutex::lock;
use kfs_client::{Request, WaitLimit};
use proto::Ino;
use proto::clock::monotonic_ms;
use proto::message::{Attr, Burst, Extension, FileKind, Lease, Op, View, covering_lease};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

/// The links that make a series, and the longest gap between them besides a few round trips.
const MIN_LINKS: usize = 4;
const MAX_GAP_MS: u64 = 1_000;
/// Each delegation ends other mounts' leases, so a batch grows with the series.
const LEASES_PER_LINK: usize = 16;
const MAX_BATCH: usize = 512;
/// The links that go to the server after a batch has failed. The next batch is small again.
const BACKOFF_LINKS: usize = 16;
/// A silent holder of one lease must not hold up the links to other files.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Bounds the cached entries that are searched for one batch.
const MAX_ENTRIES: usize = 65_536;
/// Bounds a path, because parents that were cached at different times can form a cycle.
const MAX_DEPTH: usize = 64;

#[derive(Default)]
pub struct LinkSeries(Mutex<Series>);

#[derive(Default)]
struct Series {
    links: usize,
    linked_ms: u64,
    skips: usize,
}

impl LinkSeries {
    /// Counts a link. Returns how many delegations a batch may acquire now.
    fn count(&self, now_ms: u64, trip_ms: u64) -> usize {
        let series = &mut *lock(&self.0);
        if now_ms > std::mem::replace(&mut series.linked_ms, now_ms) + MAX_GAP_MS + 4 * trip_ms {
            (series.links, series.skips) = (0, 0);
        }
        match series.skips.checked_sub(1) {
            Some(skips) => series.skips = skips,
            None => series.links += 1,
        }
        if series.links < MIN_LINKS { 0 } else { (series.links * LEASES_PER_LINK).min(MAX_BATCH) }
    }

    fn back_off(&self) {
        let series = &mut *lock(&self.0);
        (series.links, series.skips) = (0, BACKOFF_LINKS);
    }
}

impl Bursts {
    /// Counts a link of `ino` into `dir`. In a series, acquires the delegation of the source and of the files around it.
    /// Fails only if the wait is cut short.
    pub async fn before_link(&self, ino: Ino, dir: Ino, timeout: &WaitLimit) -> Result<(), FsError> {
        let (client, leases) = (self.context.client(), self.context.leases());
        if !self.context.config().bursts || !client.requests().may_answer() {
            return Ok(());
        }
        let limit = self.links.count(monotonic_ms(), client.health().trips().least_ms);
        let Some(source) = self.meta.cached_attr(ino).filter(|attr| attr.nlink > 0) else { return Ok(()) };
        let lease = covering_lease(&source);
        if limit == 0 || leases.is_delegated(&lease) || !leases.is_delegated(&Lease::Dir(dir)) {
            return Ok(());
        }
        let requests = self.shared_leases_around(&source, dir, limit).into_iter().flat_map(|lease| {
            let (Lease::Dir(ino) | Lease::Inode(ino) | Lease::Content(ino)) = lease;
            // The mount creates nothing there, so it needs no time slice.
            let end = (lease == Lease::Dir(ino)).then_some((Extension::CARRIER, Burst::Yield { dir: ino }));
            [(Op::View(View::Getattr { ino }), Burst::Acquire)].into_iter().chain(end)
        });
        let replies = client.requests().submit_all(Vec::from_iter(
            requests.map(|(op, step)| Request::new(op).with_modifier(Extension::Burst(step))),
        ));
        client.requests().somebody_waits();
        // The delegations extend leases that the mount holds, so the replies have nothing to cache.
        drop(client.requests().wait(tokio::time::timeout(MAX_WAIT, join_all(replies)), timeout).await?);
        if !leases.is_delegated(&lease) {
            self.links.back_off();
        }
        Ok(())
    }

    /// Up to `limit` undelegated leases that cover `source` and the cached files nearest to it. The search ends below
    /// the directories that also contain `target`.
    fn shared_leases_around(&self, source: &Attr, target: Ino, limit: usize) -> BTreeSet<Lease> {
        let ancestry = |dir| std::iter::successors(dir, |dir| self.meta.cache.parent(*dir)).take(MAX_DEPTH);
        let above_target = BTreeSet::from_iter(ancestry(Some(target)));
        let mut tops = ancestry(self.meta.dir_of(source))
            .enumerate()
            .map_while(|(height, dir)| (height == 0 || !above_target.contains(&dir)).then_some(dir));
        let mut found = BTreeSet::from([covering_lease(source)]);
        let (mut dirs, mut searched, mut left) = (VecDeque::new(), BTreeSet::new(), MAX_ENTRIES);
        while left > 0
            && let Some(dir) = dirs.pop_front().or_else(|| tops.next())
        {
            if !searched.insert(dir) {
                continue;
            }
            let entries = self.meta.cached_listing(dir, 0, left).unwrap_or_default();
            left -= entries.len();
            for entry in entries {
                if found.len() == limit {
                    return found;
                } else if entry.kind == FileKind::Dir {
                    dirs.push_back(entry.ino);
                } else {
                    let lease = entry.attr.as_ref().map(covering_lease);
                    found.extend(lease.filter(|lease| !self.context.leases().is_delegated(lease)));
                }
            }
        }
        found
    }
}
