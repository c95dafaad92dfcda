//! Chooses the one link per share that appears as its directory. It does no I/O.
//!
//! The primary link wins, or else the oldest. A link that has lost stays a symlink, so it does not change its type
//! during an `rm -r`.

use kfs_engines::remote::place::PRIMARY_LINK_MODE;
use kfs_fs::Stat;
use lru::LruCache;
use proto::{Name, NamespaceId};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;

const MAX_LOSERS: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// A symlink to a share, in the user's home.
#[derive(Clone)]
pub struct Link {
    pub share: NamespaceId,
    pub dir: u64,
    pub name: Name,
    pub stat: Stat,
}

pub struct Choices {
    chosen: BTreeMap<NamespaceId, Link>,
    losers: LruCache<u64, ()>,
    removals: BTreeMap<NamespaceId, u64>,
}

impl Default for Choices {
    fn default() -> Choices {
        Choices { chosen: BTreeMap::new(), losers: LruCache::new(MAX_LOSERS), removals: BTreeMap::new() }
    }
}

impl Choices {
    pub fn get(&self, share: NamespaceId) -> Option<Link> {
        self.chosen.get(&share).cloned()
    }

    pub fn at(&self, dir: u64, name: &[u8]) -> Option<Link> {
        self.chosen.values().find(|link| link.is_at(dir, name)).cloned()
    }

    /// Whether the link appears as its share's directory. `None` if that depends on where the chosen link is now.
    pub fn verdict(&mut self, link: &Link) -> Option<bool> {
        match self.chosen.get(&link.share).filter(|chosen| chosen.stat.ino == link.stat.ino) {
            Some(chosen) => chosen.is_at(link.dir, link.name.as_bytes()).then_some(true),
            None => self.losers.get(&link.stat.ino).map(|()| false),
        }
    }

    /// Considers a link as its share's directory, and returns whether it is chosen. The recorded location of the link
    /// chosen so far must be current.
    pub fn offer(&mut self, link: Link) -> bool {
        if let Some(verdict) = self.verdict(&link) {
            return verdict;
        }
        match self.chosen.get(&link.share) {
            // A listing has the name from before a rename.
            Some(chosen) if chosen.stat.ino == link.stat.ino && link.stat.nlink == 1 => true,
            Some(chosen)
                if chosen.stat.ino == link.stat.ino || link.has_hard_links() || chosen.rank() <= link.rank() =>
            {
                self.losers.put(link.stat.ino, ());
                false
            }
            _ => {
                self.place(link);
                true
            }
        }
    }

    pub fn place(&mut self, link: Link) {
        // Another share's link may have had this name.
        self.chosen.retain(|_, other| !other.is_at(link.dir, link.name.as_bytes()));
        self.chosen.insert(link.share, link);
    }

    pub fn reject(&mut self, link: &Link) {
        self.losers.put(link.stat.ino, ());
    }

    pub fn forget(&mut self, share: NamespaceId) {
        self.chosen.remove(&share);
    }

    /// Forgets a share's link and counts the removal, after a program has removed its directory through this mount.
    pub fn remove(&mut self, share: NamespaceId) {
        self.forget(share);
        *self.removals.entry(share).or_default() += 1;
    }

    pub fn removals(&self, share: NamespaceId) -> u64 {
        self.removals.get(&share).copied().unwrap_or_default()
    }

    /// Whether this symlink was rejected as its share's directory.
    pub fn has_lost(&self, ino: u64) -> bool {
        self.losers.contains(&ino)
    }
}

/// A link's priority as its share's directory; the lowest wins. Only whole seconds count, because `tar` rounds a copy's
/// time down.
pub fn rank(link: &Stat) -> (bool, i64) {
    (link.mode != PRIMARY_LINK_MODE, link.mtime.secs)
}

impl Link {
    pub fn is_primary(&self) -> bool {
        self.stat.mode == PRIMARY_LINK_MODE
    }

    /// Whether the symlink has several names. After `cp -al`, nothing tells the original name from the copy.
    pub fn has_hard_links(&self) -> bool {
        self.stat.nlink > 1
    }

    pub fn rank(&self) -> (bool, i64) {
        rank(&self.stat)
    }

    pub fn is_at(&self, dir: u64, name: &[u8]) -> bool {
        self.dir == dir && self.name.as_bytes() == name
    }
}
