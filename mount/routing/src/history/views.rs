//! Numbers the inodes below `.kfs-history`, and bounds how many views keep their numbers.
//!
//! The kernel allows a directory one path only, so each view has its own numbers. They are never reused: those of an
//! evicted view give ESTALE, and the kernel looks the path up again.

use foldhash::HashMap;
use lru::LruCache;
use proto::message::{Mark, When};
use proto::{Ino, Name, NamespaceId};
use std::sync::Arc;

/// The most past trees with inode numbers: twice the entries of the longest listing of `.kfs-history`.
const MAX_VIEWS: usize = 4096;
/// Neighbouring inodes share a block of numbers, so a large tree needs few entries.
const BLOCK_BITS: u32 = 8;
const MAX_BLOCKS: usize = 1 << 18;
/// The inode numbers of `.kfs-history`: in namespace 0, above those of `/Shared`.
const NUMBERS: std::ops::Range<u64> = 1 << 32..1 << Ino::COUNTER_BITS;

pub fn is_past(number: u64) -> bool {
    NUMBERS.contains(&number)
}

/// One `.kfs-history`, or the tree below one of its entries. A view is not evicted while a caller holds it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct View {
    pub namespace: NamespaceId,
    pub live_dir: u64,
    /// `None` for `.kfs-history` itself.
    pub state: Option<State>,
    /// Set if this is the tree of a share that appears as a directory within `state`.
    pub share: Option<SharePart>,
}

/// A share that appears in the past of a parent directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharePart {
    /// The directory and name of its link.
    pub link: (Ino, Name),
    pub namespace: NamespaceId,
    pub mark: Mark,
}

impl View {
    /// The namespace and mark at which the view's inodes are read.
    pub fn source(&self) -> Option<(NamespaceId, Mark)> {
        let own = self.state.as_ref().map(|state| (state.root.namespace(), state.mark));
        self.share.as_ref().map(|share| (share.namespace, share.mark)).or(own)
    }

    pub fn top(&self) -> Option<Ino> {
        self.share.as_ref().map(|share| Ino::root(share.namespace)).or(self.state.as_ref().map(|state| state.root))
    }

    /// The version to show in the folders of this past tree, if it can have any.
    pub fn when_in_shares(&self) -> Option<&When> {
        self.state.as_ref()?.in_shares.as_ref().filter(|_| self.share.is_none())
    }
}

impl std::hash::Hash for SharePart {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        (&self.link, self.mark.id.0).hash(hasher);
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    pub name: String,
    pub mark: Mark,
    /// The view's top directory. It is in the home if the state is from before the folder was shared.
    pub root: Ino,
    /// Selects the same state in the shares below, if there can be any.
    pub in_shares: Option<When>,
}

impl std::hash::Hash for State {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        (&self.name, self.mark.id.0).hash(hasher);
    }
}

pub struct Views {
    by_use: LruCache<View, Numbered>,
    /// The view and the block of inodes behind each block of numbers.
    blocks: HashMap<u64, (std::sync::Weak<View>, u64)>,
    next_block: u64,
}

struct Numbered {
    view: Arc<View>,
    /// From blocks of inodes to blocks of numbers.
    blocks: HashMap<u64, u64>,
}

impl Default for Views {
    fn default() -> Views {
        Views { by_use: LruCache::unbounded(), blocks: HashMap::default(), next_block: NUMBERS.start >> BLOCK_BITS }
    }
}

impl Views {
    /// Finds or assigns the kernel's number for an inode of a view. `None` if views that are in use fill the table.
    pub fn number(&mut self, view: &View, ino: Ino) -> Option<u64> {
        let inodes = ino.0 >> BLOCK_BITS;
        if let Some(block) = self.by_use.get(view).and_then(|numbered| numbered.blocks.get(&inodes)) {
            return Some(in_block(*block, ino.0));
        }
        while self.blocks.len() >= MAX_BLOCKS || self.by_use.len() >= MAX_VIEWS && !self.by_use.contains(view) {
            self.evict()?;
        }
        let block = Some(self.next_block).filter(|block| is_past(in_block(*block, 0)))?;
        self.next_block += 1;
        let new = || Numbered { view: Arc::new(view.clone()), blocks: HashMap::default() };
        let numbered = self.by_use.get_or_insert_mut(view.clone(), new);
        numbered.blocks.insert(inodes, block);
        self.blocks.insert(block, (Arc::downgrade(&numbered.view), inodes));
        Some(in_block(block, ino.0))
    }

    pub fn find(&mut self, number: u64) -> Option<(Arc<View>, Ino)> {
        let (view, inodes) = self.blocks.get(&(number >> BLOCK_BITS))?;
        let view = view.upgrade()?;
        self.by_use.promote(&*view);
        Some((view, Ino(in_block(*inodes, number))))
    }

    fn evict(&mut self) -> Option<()> {
        let unused = self.by_use.iter().rev().find(|(_, numbered)| Arc::strong_count(&numbered.view) == 1)?.0.clone();
        for block in self.by_use.pop(&unused)?.blocks.values() {
            self.blocks.remove(block);
        }
        Some(())
    }
}

fn in_block(block: u64, number: u64) -> u64 {
    (block << BLOCK_BITS) | (number % (1 << BLOCK_BITS))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino((7 << 40) + 300);

    fn view(live_dir: usize) -> View {
        View { namespace: NamespaceId(7), live_dir: live_dir as u64, state: None, share: None }
    }

    #[test]
    fn only_unused_views_are_evicted_and_their_numbers_are_not_reused() {
        let mut views = Views::default();
        let numbers = Vec::from_iter((0..MAX_VIEWS).map(|dir| views.number(&view(dir), FILE).unwrap()));
        let mut held = Vec::from_iter(numbers.iter().map(|number| views.find(*number).unwrap()));
        assert!(held.iter().enumerate().all(|(dir, found)| *found == (Arc::new(view(dir)), FILE)));
        assert_eq!(views.number(&view(MAX_VIEWS), FILE), None);

        held.truncate(1);
        assert!(views.number(&view(MAX_VIEWS), FILE).is_some());
        assert_eq!(views.number(&view(0), FILE), Some(numbers[0]));
        assert_eq!(views.find(numbers[1]), None);
        assert!(!numbers.contains(&views.number(&view(1), FILE).unwrap()));
        assert_eq!((views.by_use.len(), views.blocks.len()), (MAX_VIEWS, MAX_VIEWS));
    }
}
