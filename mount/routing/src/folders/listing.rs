//! Lets `ls -l` describe all folders with one request, instead of a session in each share.
//!
//! No lease covers those attributes. So only the thread that has just listed the folders gets them.

use crate::volumes::SETID_BITS;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use kfs_fs::{Fs, Stat};
use proto::NamespaceId;
use proto::message::Attr;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const LISTING_TTL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct LastListing(Mutex<Option<Listing>>);

struct Listing {
    tid: u32,
    since: Instant,
    /// Fetched on first use, because a plain `ls` needs none.
    roots: Option<BTreeMap<NamespaceId, Stat>>,
}

impl LastListing {
    /// Notes that a thread has read the directory entries after `offset`, and that they include a folder.
    pub fn note(&self, tid: u32, offset: u64) {
        if offset == 0 || self.read(tid, |_| ()).is_none() {
            *lock(&self.0) = Some(Listing { tid, since: Instant::now(), roots: None });
        }
    }

    /// Makes the next lookup of a folder open its share.
    pub fn end(&self) {
        *lock(&self.0) = None;
    }

    pub(super) async fn stat(&self, home: &Fs, share: NamespaceId, tid: u32, timeout: &WaitLimit) -> Option<Stat> {
        if self.read(tid, |listing| listing.roots.is_none())? {
            // After a failure, the caller opens each share, which reports the cause.
            let roots = timeout.wait(home.client().account().share_roots()).await.ok()?.unwrap_or_default();
            let shown = |root: &Attr| {
                let stat = home.cached().stat_of(root);
                (root.ino.namespace(), Stat { mode: stat.mode & !SETID_BITS, ..stat })
            };
            let roots = Some(roots.iter().map(shown).collect());
            *lock(&self.0) = Some(Listing { tid, since: Instant::now(), roots });
        }
        self.cached(share, tid)
    }

    pub(super) fn cached(&self, share: NamespaceId, tid: u32) -> Option<Stat> {
        self.read(tid, |listing| listing.roots.as_ref()?.get(&share).cloned())?
    }

    fn read<T>(&self, tid: u32, get: impl FnOnce(&Listing) -> T) -> Option<T> {
        // All threads outside the mount's pid namespace have the id 0.
        let is_current = |listing: &&Listing| listing.tid == tid && tid != 0 && listing.since.elapsed() < LISTING_TTL;
        lock(&self.0).as_ref().filter(is_current).map(get)
    }
}
