//! Directories whose listing is asked for before a program asks: each that it asks for itself costs a round trip.
//!
//! * A name that is looked for in a directory that is not known brings the first names of its listing along, the next one
//!   that is not among them more. So one directory costs two round trips, however many of its names are looked at.
//! * Who lists one directory of a tree after the other (find, ls -R, grep -r), or looks for names in one after the other
//!   (git status), finds the next ones listed, and what is below them: one answer brings hundreds of entries.
//! * Both only where the answer may be kept; all is bounded by the constants below and in `ahead/walk.rs`.

mod walk;

use super::{FAR_MS, Lookahead};
use crate::error::FsError;
use crate::meta::{Coverage, page_view};
use bytes::Bytes;
use kfs_client::{Patience, Submitted};
use lru::LruCache;
use proto::message::{Op, Promise, View};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use walk::{MAX_NEXT, Walk};

/// Names that each one but the first brings along.
const MORE_ENTRIES: u32 = 1024;
/// So often one directory's names are asked for: enough for one that was taken for smaller than it is. For large ones see `large.rs`.
const MAX_PAGES: u32 = 12;
/// After this it may be tried again: promises have run out.
const TRIED_FOR: Duration = Duration::from_secs(8);
/// The same where nothing was to be kept, which is so while another mount looks on or has just done so.
const BUSY_FOR: Duration = Duration::from_secs(1);
/// Both times double up to this while the listings of a directory keep being wasted.
const MAX_BACKOFF: Duration = Duration::from_secs(32);
/// Directories of which is known how far they have been asked for.
const MAX_LOOKED: usize = 1024;

/// The listings of a chain of directories end after this many entries. The last one is completed.
const CHAIN_ENTRIES: u32 = 32;

/// Entries that are asked for at once, for each directory that is due.
const ENTRIES_EACH: usize = 16;

/// What is being asked for, so that nobody asks for it once more.
#[derive(Clone, Default)]
pub struct Asked(Arc<Mutex<BTreeMap<Ino, watch::Receiver<()>>>>);

/// One of these. It is over when this is dropped, which is to be after the answer has been learnt.
pub struct Asking {
    ino: Ino,
    all: Asked,
    _over: watch::Sender<()>,
}

impl Drop for Asking {
    fn drop(&mut self) {
        self.all.table().remove(&self.ino);
    }
}

impl Asked {
    fn table(&self) -> MutexGuard<'_, BTreeMap<Ino, watch::Receiver<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins it, unless it is under way.
    pub fn begin(&self, ino: Ino) -> Option<Asking> {
        match self.table().entry(ino) {
            Entry::Occupied(_) => None,
            Entry::Vacant(free) => {
                let (over, asked) = watch::channel(());
                free.insert(asked);
                Some(Asking { ino, all: self.clone(), _over: over })
            }
        }
    }

    /// How many are under way.
    pub fn count(&self) -> usize {
        self.table().len()
    }

    pub fn is_under_way(&self, ino: Ino) -> bool {
        self.table().contains_key(&ino)
    }

    /// Waits for it, if it is under way. Whether it was.
    pub async fn arrives(&self, ino: Ino, timeout: &Patience) -> Result<bool, FsError> {
        let asked = self.table().get(&ino).cloned();
        let Some(mut asked) = asked else { return Ok(false) };
        // Nothing is ever sent: it ends.
        let _ = timeout.wait(asked.changed()).await?;
        Ok(true)
    }
}

/// How far a directory's names have been asked for.
struct Looked {
    pages: u32,
    /// When it begins anew.
    until: Instant,
    /// The last page came without a lease, as during another mount's burst.
    is_unleased: bool,
    /// Consecutive earlier periods that used up their pages.
    failures: u32,
}

impl Looked {
    fn new(now: Instant, failures: u32) -> Looked {
        Looked { pages: 0, until: now + backoff(TRIED_FOR, failures), is_unleased: false, failures }
    }

    fn restart(&mut self, now: Instant) {
        let has_failed = self.pages >= MAX_PAGES && now < self.until + TRIED_FOR;
        // An early attempt, during a pause of a burst, does not lengthen the wait.
        let failures = if has_failed { self.failures.saturating_add(u32::from(now > self.until)) } else { 0 };
        *self = Looked::new(now, failures);
    }
}

fn backoff(first: Duration, failures: u32) -> Duration {
    first.saturating_mul(2u32.saturating_pow(failures)).min(MAX_BACKOFF)
}

pub struct Ahead {
    looked: Mutex<LruCache<Ino, Looked>>,
    walk: Mutex<Walk>,
    listings: Asked,
}

impl Default for Ahead {
    fn default() -> Ahead {
        let looked = LruCache::new(NonZeroUsize::new(MAX_LOOKED).expect("the bound is not zero"));
        Ahead { looked: Mutex::new(looked), walk: Mutex::default(), listings: Asked::default() }
    }
}

impl Ahead {
    fn looked(&self) -> MutexGuard<'_, LruCache<Ino, Looked>> {
        self.looked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn walk(&self) -> MutexGuard<'_, Walk> {
        self.walk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lookahead {
    /// A name of the directory was not known: the next ones shall be.
    ///
    /// If it requests a listing, it also sends and returns the lookup. At a distance they share a record, because a
    /// second reply would miss Kafka's fetch and cost a round trip. Nearby, the lookup does not wait for the listing.
    pub(super) fn look_around(self: &Arc<Self>, dir: Ino, name: &Name) -> Option<Submitted> {
        if self.meta.with_large_dir(dir, |_, _| ()).is_some() {
            return None;
        }
        let after = match self.meta.cached_coverage(dir) {
            Coverage::All => return None,
            Coverage::UpTo(hash) => hash,
            Coverage::Nothing => 0,
        };
        // A burst pauses only briefly for its readers.
        let may_be_paused = self.meta.has_bursts() && self.meta.dir_lease(dir).is_some();
        let (limit, asking) = {
            let mut looked = self.ahead.looked();
            let now = Instant::now();
            let of = looked.get_or_insert_mut(dir, || Looked::new(now, 0));
            let is_over = now > of.until || (of.is_unleased && may_be_paused);
            if of.pages >= MAX_PAGES && !is_over {
                return None;
            }
            let asking = self.ahead.listings.begin(dir)?;
            self.ahead.walk().looks_into(dir, self.meta.parent(dir));
            if is_over {
                of.restart(now);
            }
            of.pages += 1;
            (if of.pages == 1 { self.context.config().dirs.first_entries } else { MORE_ENTRIES }, asking)
        };
        let is_chain = after == 0 && self.is_in_distant_chain(dir);
        let listing = match is_chain {
            true => View::Walk { dirs: vec![dir], limit: CHAIN_ENTRIES },
            false => page_view(dir, after, limit),
        };
        let (client, views) = (self.context.client(), [View::Lookup { dir, name: name.clone() }, listing]);
        let mut sent = match client.trips().least_ms >= FAR_MS {
            true => client.look_ahead(views.into()),
            false => views.map(|view| client.submit(Op::View(view), Bytes::new())).into(),
        };
        let asked = sent.pop()?;
        self.context.on_background_reply(self, asked, move |lookahead, reply| {
            let is_unleased =
                reply.as_ref().is_some_and(|reply| reply.granted.iter().all(|(lease, _)| *lease != Promise::Dir(dir)));
            if let Some(reply) = reply {
                if is_chain {
                    lookahead.meta.cache_listings(&reply);
                } else {
                    let _ = lookahead.meta.cache_page(after, reply);
                }
                lookahead.walk_on(dir);
            }
            let is_kept = !matches!(lookahead.meta.cached_coverage(dir), Coverage::Nothing);
            if !is_kept && let Some(of) = lookahead.ahead.looked().get_mut(&dir) {
                let until = Instant::now() + backoff(BUSY_FOR, of.failures);
                *of = Looked { pages: MAX_PAGES, until, is_unleased, ..*of };
            }
            drop(asking);
        });
        sent.pop()
    }

    /// Whether a directory and its parent have one subdirectory each, as in `java/org/example`. A path probably goes on
    /// there. Near the server, that guess is not worth the leases.
    fn is_in_distant_chain(&self, dir: Ino) -> bool {
        let has_one_subdir = |dir| self.meta.last_attr(dir).is_some_and(|attr| attr.nlink == 3);
        has_one_subdir(dir)
            && self.meta.parent(dir).is_some_and(|parent| parent != dir && has_one_subdir(parent))
            && self.context.client().trips().least_ms >= FAR_MS
    }

    /// A program asks for a directory's listing itself, unless it has been asked for already.
    pub fn asks_for_listing(&self, dir: Ino) -> Option<Asking> {
        self.ahead.listings.begin(dir)
    }

    /// Waits for a listing that has been asked for, if it is under way. Whether it was.
    pub async fn listing_arrives(&self, dir: Ino, timeout: &Patience) -> Result<bool, FsError> {
        self.ahead.listings.arrives(dir, timeout).await
    }

    /// A program looks for a name in a directory that is known: it may have been asked for ahead.
    pub(super) fn looks_into(self: &Arc<Self>, dir: Ino) {
        {
            let mut walk = self.ahead.walk();
            if !walk.is_unread(dir) {
                return;
            }
            walk.looks_into(dir, self.meta.parent(dir));
        }
        self.walk_on(dir);
    }

    /// A program begins to list a directory: who follows it through the tree is to find the next ones listed.
    pub fn walks(self: &Arc<Self>, dir: Ino, was_known: bool) {
        {
            let mut walk = self.ahead.walk();
            let parent = self.meta.parent(dir);
            // What was known all along needs nobody's help.
            if was_known && !walk.is_unread(dir) {
                walk.goes_to(dir, parent);
                return;
            }
            walk.lists(dir, parent);
        }
        self.walk_on(dir);
    }

    /// The directory is known: those in it may be next.
    fn walk_on(self: &Arc<Self>, dir: Ino) {
        self.walk_finds(dir);
        self.walk_ahead();
    }

    fn walk_finds(&self, dir: Ino) {
        let dirs = self.meta.cached_subdirs(dir, MAX_NEXT, |_, ino| ino);
        self.ahead.walk().found(dir, &dirs);
    }

    /// Asks for what is due.
    fn walk_ahead(self: &Arc<Self>) {
        loop {
            let due = self.ahead.walk().due();
            if due.is_empty() {
                return;
            }
            // First it begins: a program that asks itself meanwhile has learnt the answer by the time that it begins.
            let begin = |dir: &Ino| Some((*dir, self.ahead.listings.begin(*dir)?));
            let (known, unknown): (Vec<_>, Vec<_>) =
                due.iter().filter_map(begin).partition(|(dir, _)| self.is_listed(*dir));
            self.ahead.walk().are_over(due.len() - unknown.len());
            // Nobody will miss these; what is below may be.
            known.iter().for_each(|(dir, _)| self.walk_finds(*dir));
            if !unknown.is_empty() {
                return self.list_ahead(unknown);
            }
        }
    }

    /// Asks for the listings of these directories, in the way that has shown to be the quicker one.
    fn list_ahead(self: &Arc<Self>, asked: Vec<(Ino, Asking)>) {
        let is_shared = self.ahead.walk().is_shared;
        if is_shared { self.list_each(asked) } else { self.list_together(asked) }
    }

    /// Asks for the listings of these directories and of what is below them. Those that somebody has to be waited for are then
    /// asked for by themselves.
    fn list_together(self: &Arc<Self>, asked: Vec<(Ino, Asking)>) {
        let dirs = asked.iter().map(|(dir, _)| *dir).collect();
        let limit = (self.ahead.walk().batch * ENTRIES_EACH) as u32;
        let submitted = self.context.client().submit(Op::View(View::Walk { dirs, limit }), Bytes::new());
        self.context.on_background_reply(self, submitted, move |lookahead, reply| {
            let (listed, busy) = reply.map(|reply| lookahead.meta.cache_listings(&reply)).unwrap_or_default();
            let (busy, over): (Vec<_>, Vec<_>) = asked.into_iter().partition(|(dir, _)| busy.contains(dir));
            let over: Vec<Ino> = over.into_iter().map(|(dir, _)| dir).collect();
            // Those above others come first.
            for dir in &listed {
                lookahead.ahead.walk().mark(*dir, true);
                lookahead.walk_finds(*dir);
            }
            {
                let mut walk = lookahead.ahead.walk();
                if !listed.is_empty() {
                    // There was no room for the others.
                    over.iter().filter(|dir| !listed.contains(dir)).for_each(|dir| walk.mark(*dir, false));
                }
                walk.is_shared |= listed.is_empty() && !busy.is_empty();
                walk.are_over(over.len());
            }
            lookahead.list_each(busy);
            lookahead.walk_ahead();
        });
    }

    /// Asks for the listing of each of these, in as few records as they fit in.
    fn list_each(self: &Arc<Self>, asked: Vec<(Ino, Asking)>) {
        let views = asked.iter().map(|(dir, _)| page_view(*dir, 0, MORE_ENTRIES)).collect();
        let submitted = self.context.client().look_ahead(views);
        for ((dir, asking), submitted) in asked.into_iter().zip(submitted) {
            self.context.on_background_reply(self, submitted, move |lookahead, reply| {
                let _ = reply.map(|reply| lookahead.meta.cache_page(0, reply));
                drop(asking);
                lookahead.ahead.walk().are_over(1);
                lookahead.walk_on(dir);
            });
        }
    }

    fn is_listed(&self, dir: Ino) -> bool {
        matches!(self.meta.cached_coverage(dir), Coverage::All)
    }
}
