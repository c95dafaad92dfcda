//! Reading ahead from file to file. Programs that look through a tree (grep, tar, cp)
//! open one small file of a directory after the other, and each costs a round trip; so
//! those that come next are asked for side by side, content included: in the order of its listing, of the names (rsync, git, a
//! shell's `*`), or in which they were made, which is that of numbers in what programs have written. Which of these
//! it is shows over all directories, or a tree with two files in each would never tell.
//!
//! * Nothing is asked for twice, and what is asked for is what a reader of the whole
//!   directory asks for anyway.
//! * Only in a directory that is known as a whole, or whose next names are (`large.rs`), so that this itself asks for none.
//! * Who has read through a directory goes on in the next ones, as far as they are listed: ahead (`ahead.rs`), or by a program
//!   that has looked through the whole tree before it opens a file (rsync, `find | xargs`, git).
//! * How many may be ahead of what is opened is learnt from how many of them were opened, over all directories: from
//!   [`BATCH_FIRST`] to [`UNREAD_NEAR`], and more far from the server. Who reads here and there is left alone for longer and
//!   longer, but for what `around.rs` guesses.
//! * Of a large file the first chunk comes. Empty ones are asked for like others but count for nothing: tar and git never open them.
//! * Who only writes (cp over a tree, touch) gets what opening takes, and no content.

mod around;

use super::Lookahead;
use super::ahead::{Asked, Asking};
use crate::error::FsError;
use crate::meta::{CachedEntry, content_view};
use around::Around;
use kfs_client::Patience;
use lru::LruCache;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, FileKind};
use proto::{Ino, Name};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Files that are opened and waited for before others are thought to follow, at first and at most.
const BEGIN_AFTER: u32 = 3;
const BEGIN_AFTER_MAX: u32 = 192;
/// So many files of a directory are opened and waited for, and none of those that were thought to come next: these do not.
const MISSED_MAX: u32 = 4;
/// Files asked for at once, at first and at most.
const BATCH_FIRST: usize = 8;
const BATCH_MAX: usize = 128;
/// Files that have been asked for and not opened: near the server, more for each millisecond of a round trip (content takes two, and
/// a program reads some ten files in one), and at most.
const UNREAD_NEAR: usize = 256;
const UNREAD_EACH_MS: usize = 32;
const UNREAD_MAX: usize = 1024;
/// Bytes of the cache for each of them.
const UNREAD_BYTES: usize = 128 << 10;
/// While so many have not been answered no more are asked for: what a program waits for would stand behind them.
const UNDER_WAY_MAX: usize = 256;
/// Where fewer were found than wanted, so many files are opened before the tree is searched again.
const RESTS_FOR: u32 = 16;
/// Directories in which it is known what was opened.
const MAX_DIRS: usize = 64;
/// Of a directory with more entries the order in which they were made is not looked at.
const MAX_SORTED: usize = 4096;
/// So many of the last files that tell the order count, and half as many; fewer than those do not.
const ORDER_OPENS: u32 = 16;
const ORDER_OPENS_MIN: u32 = 4;
/// So many opened as expected, less those that were not: then more is asked for before those of the directory have been opened.
const TRUSTED: usize = 32;
/// Directories behind the one in which a file is opened that are looked at for more, and how far up in the tree.
const MAX_BEHIND: usize = 64;
const MAX_UP: usize = 64;
/// Asked for with one record: the first ones are not to wait for the last ones.
const AT_ONCE: usize = 16;
/// The same where a program has as many to read before it comes to these: a record costs the broker more than a file costs us.
const AT_ONCE_LATER: usize = 64;
/// So much of a file is fetched ahead; and of each [`AT_ONCE`] no more than this, in bytes, unless it comes along.
const FIRST_BYTES: u64 = CHUNK_BYTES as u64;
const AT_ONCE_BYTES: u64 = 1 << 20;

/// Who opens what. Pure.
#[derive(Debug)]
struct Reads {
    dirs: LruCache<Ino, Walk>,
    /// Asked for ahead, and not opened since, each with its directory; the oldest ones first.
    unread: LruCache<Ino, Ino>,
    /// How many of those asked for were opened, less those that were not; up to half of `depth`.
    score: usize,
    /// How many may be unread at most.
    depth: usize,
    /// Files that are still to be opened before more is looked for, unless one is waited for.
    rests: u32,
    /// Files waited for since something was last asked for in vain, and how many it takes to ask again.
    waited: u32,
    begin_after: u32,
    order: Order,
    around: Around,
}

/// In which order files are opened, over all directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Listing,
    /// As they were made.
    Age,
    Name,
}

impl By {
    /// Brings what stands in the order of a listing into this one.
    fn sort<T>(self, entries: &mut [T], of: impl Fn(&T) -> (&Name, Ino)) {
        match self {
            By::Listing => {}
            By::Age => entries.sort_unstable_by_key(|entry| of(entry).1),
            By::Name => entries.sort_unstable_by(|a, b| of(a).0.cmp(of(b).0)),
        }
    }
}

/// What tells that order: the first files, and those that had to be waited for, since others came as expected.
#[derive(Debug, Default)]
struct Order {
    /// Opened last, and its directory.
    last: (Ino, Ino),
    /// How many of them came behind the one before in the listing, by age and by name.
    behind: [u32; 3],
    all: u32,
}

impl Order {
    fn count(&mut self, is_behind: [bool; 3]) {
        for (behind, is_behind) in self.behind.iter_mut().zip(is_behind) {
            *behind += u32::from(is_behind);
        }
        self.all += 1;
        if self.all == ORDER_OPENS {
            self.all /= 2;
            self.behind = self.behind.map(|behind| behind / 2);
        }
    }

    fn is(&self) -> By {
        match self.behind {
            [listing, age, name] if self.all <= ORDER_OPENS_MIN || listing >= age.max(name) => By::Listing,
            [_, age, name] if name > age => By::Name,
            _ => By::Age,
        }
    }
}

/// One directory.
#[derive(Debug, Default)]
struct Walk {
    /// Of the unread ones, and how many were asked for the last time.
    ahead: usize,
    batch: usize,
    /// Files that were opened and waited for since others were asked for ahead, or one of those was opened.
    missed: u32,
    /// How far into the listing has been looked, and whether nothing is left to be asked for.
    after: u64,
    is_done: bool,
    /// The last one that was asked for in another order.
    upto: Ino,
}

impl Default for Reads {
    fn default() -> Reads {
        Reads {
            dirs: LruCache::new(NonZeroUsize::new(MAX_DIRS).expect("the bound is not zero")),
            unread: LruCache::unbounded(),
            score: 0,
            depth: UNREAD_NEAR,
            rests: 0,
            waited: 0,
            begin_after: BEGIN_AFTER,
            order: Order::default(),
            around: Around::default(),
        }
    }
}

impl Reads {
    fn dir(&mut self, dir: Ino) -> &mut Walk {
        self.dirs.get_or_insert_mut(dir, Walk::default)
    }

    /// A file has been opened, and was waited for or not. How many more should be asked for.
    fn opened(&mut self, dir: Ino, ino: Ino, waited: bool) -> usize {
        let was_ahead = self.unread.pop(&ino).is_some();
        self.waited += u32::from(waited);
        if was_ahead {
            (self.score, self.begin_after) = ((self.score + 1).min(self.depth / 2), BEGIN_AFTER);
        }
        let is_trusted = self.is_trusted();
        let walk = self.dir(dir);
        walk.ahead = walk.ahead.saturating_sub(usize::from(was_ahead));
        walk.missed = if was_ahead { 0 } else { walk.missed + u32::from(waited) };
        if walk.ahead > 0 && walk.missed >= MISSED_MAX {
            self.is_not_coming(dir);
            return 0;
        }
        if waited && !was_ahead && walk.is_done {
            // What was known is not any more.
            (walk.after, walk.is_done) = (0, false);
        }
        // While half of the last ones are being read the next ones come. Who goes through a tree gets those of all directories
        // together, not a few for each.
        let is_due_here = walk.ahead <= walk.batch / 2 && !(was_ahead && is_trusted);
        let mut batch = if walk.batch == 0 { BATCH_FIRST } else { (walk.batch * 2).min(BATCH_MAX) };
        let most = (BATCH_FIRST + 2 * self.score).min(self.depth);
        self.rests = if waited { 0 } else { self.rests.saturating_sub(1) };
        let is_due_anywhere = is_trusted && self.rests == 0 && self.unread.len() + (most / 2).min(BATCH_MAX) <= most;
        if !(was_ahead || waited) || !(is_due_here || is_due_anywhere) || self.waited < self.begin_after {
            return 0;
        }
        if is_due_anywhere {
            batch = BATCH_MAX;
        }
        let room = most.saturating_sub(self.unread.len());
        if room == 0 && waited && !was_ahead {
            self.was_in_vain();
        }
        let more = batch.min(room);
        if more > 0 {
            self.dir(dir).batch = batch;
        }
        more
    }

    /// Whoever opens files goes through a tree.
    fn is_trusted(&self) -> bool {
        self.score >= TRUSTED
    }

    /// What was asked for of a directory is not what is opened in it.
    fn is_not_coming(&mut self, dir: Ino) {
        let of_dir: Vec<Ino> = self.unread.iter().filter(|(_, of)| **of == dir).map(|(ino, _)| *ino).collect();
        self.score = self.score.saturating_sub(of_dir.len());
        for ino in of_dir {
            self.unread.pop(&ino);
        }
        let walk = self.dir(dir);
        (walk.ahead, walk.batch, walk.missed) = (0, 0, 0);
        if self.score == 0 {
            (self.waited, self.begin_after) = (0, (self.begin_after * 3 / 2).min(BEGIN_AFTER_MAX));
        }
    }

    /// As many as may be ahead are not opened.
    fn was_in_vain(&mut self) {
        if let Some((_, dir)) = self.unread.pop_lru()
            && let Some(walk) = self.dirs.peek_mut(&dir)
        {
            walk.ahead = walk.ahead.saturating_sub(1);
        }
        if self.score == 0 {
            (self.waited, self.begin_after) = (0, (self.begin_after * 3 / 2).min(BEGIN_AFTER_MAX));
            self.unread.clear();
            self.dirs.clear();
        }
        self.score = self.score.saturating_sub(1);
    }

    /// These of a directory are asked for. Gives those that were not yet.
    fn asks(&mut self, dir: Ino, mut inos: Vec<Ino>) -> Vec<Ino> {
        inos.retain(|ino| self.unread.put(*ino, dir).is_none());
        let walk = self.dir(dir);
        if walk.ahead == 0 {
            walk.missed = 0;
        }
        walk.ahead += inos.len();
        inos
    }
}

/// The directories that come next in the order of the tree, as far as it is known: a program may list them as it goes, or have
/// listed all of them before it opens a file. Looks at no more than [`MAX_BEHIND`], and goes up no more than [`MAX_UP`]: what is
/// above may be known from different times, and then even stand in itself.
fn behind(dir: Ino, parent: impl Fn(Ino) -> Option<Ino>, dirs_in: impl Fn(Ino) -> Vec<Ino>) -> Vec<Ino> {
    let mut behind = Vec::new();
    let mut left = vec![dirs_in(dir).into_iter()];
    // The root stands in itself.
    let up = |dir: &Ino| parent(*dir).filter(|parent| parent != dir);
    let mut above = std::iter::successors(Some(dir), up).take(MAX_UP).peekable();
    while behind.len() < MAX_BEHIND {
        match left.last_mut().map(Iterator::next) {
            Some(Some(next)) => {
                behind.push(next);
                left.push(dirs_in(next).into_iter());
            }
            Some(None) => drop(left.pop()),
            None => {
                let (Some(done), Some(parent)) = (above.next(), above.peek()) else { break };
                let mut beside = dirs_in(*parent).into_iter();
                beside.by_ref().find(|dir| *dir == done);
                left.push(beside);
            }
        }
    }
    behind
}

#[derive(Default)]
pub struct Neighbours {
    reads: Mutex<Reads>,
    /// No more than have not been opened.
    asked: Asked,
}

impl Lookahead {
    /// Whether something about a file is being asked ahead.
    pub(super) fn is_neighbour_asked(&self, ino: Ino) -> bool {
        self.neighbours.asked.is_under_way(ino)
    }

    /// Waits for what has been asked ahead about a file, if something has.
    pub(super) async fn neighbour_arrives(&self, ino: Ino, timeout: &Patience) -> Result<(), FsError> {
        self.neighbours.asked.arrives(ino, timeout).await.map(|_| ())
    }

    /// Notes that a file has been opened, and sets on its way what will be opened next.
    pub(super) fn read_neighbours(self: &Arc<Self>, ino: Ino, wants_data: bool, waited: bool) {
        let Some(Attr { parent: Some(dir), size, .. }) = self.meta.last_attr(ino) else { return };
        let trips = self.context.client().trips();
        let mut reads = self.neighbours.reads.lock().unwrap_or_else(PoisonError::into_inner);
        let far = UNREAD_NEAR + UNREAD_EACH_MS * trips.least_ms as usize;
        reads.depth = far.min(UNREAD_MAX).min(self.chunks.capacity_bytes() / UNREAD_BYTES).max(UNREAD_NEAR);
        if reads.around.opened(ino) {
            // A right guess counts as any file that was asked for ahead.
            reads.asks(dir, vec![ino]);
        }
        let waited = waited && size > 0;
        let is_missed = waited && !reads.unread.contains(&ino);
        let last = std::mem::replace(&mut reads.order.last, (dir, ino));
        // The first ones all tell it, or it would be known only when what was thought to come has been given up.
        let tells = reads.order.all <= ORDER_OPENS_MIN || is_missed;
        if tells && let Some(is_behind) = self.is_behind(last, (dir, ino)) {
            reads.order.count(is_behind);
        }
        let wanted = reads.opened(dir, ino, waited);
        let guesses = if is_missed { reads.around.missed(proto::clock::monotonic_ms(), trips) } else { 0 };
        if wanted + guesses == 0 || self.neighbours.asked.count() >= UNDER_WAY_MAX {
            return;
        }
        let at_once = if reads.unread.len() >= AT_ONCE_LATER { AT_ONCE_LATER } else { AT_ONCE };
        let mut next = self.coming(&mut reads, dir, ino, wanted);
        let guessed = self.guessed(dir, ino, &next, guesses);
        reads.around.asks(&guessed);
        drop(reads);
        next.extend(guessed);
        self.ask_ahead(next, at_once, if wants_data { AT_ONCE_BYTES } else { 0 });
    }

    /// So many files that come behind one, in its directory and in the next ones. They count as asked for.
    fn coming(&self, reads: &mut Reads, dir: Ino, ino: Ino, wanted: usize) -> Vec<Ino> {
        let by = reads.order.is();
        let dirs_in = |dir| {
            let named = |name: &Name, ino| (name.clone(), ino);
            let mut dirs = self.meta.cached_subdirs(dir, MAX_SORTED, named);
            by.sort(&mut dirs, |(name, ino)| (name, *ino));
            dirs.into_iter().map(|(_, ino)| ino).collect()
        };
        let others = std::iter::once_with(|| behind(dir, |dir| self.meta.parent(dir), dirs_in));
        let mut dirs = std::iter::once(dir).chain(others.flatten());
        let mut coming = Vec::new();
        while coming.len() < wanted {
            let Some(dir) = dirs.next() else {
                reads.rests = RESTS_FOR;
                break;
            };
            let next = self.next_in(reads.dir(dir), by, dir, ino, wanted - coming.len());
            let is_empty = |ino: &Ino| self.meta.last_attr(*ino).is_some_and(|attr| attr.size == 0);
            let (empty, others): (Vec<Ino>, _) = next.into_iter().partition(is_empty);
            coming.extend(reads.asks(dir, others));
            coming.extend(empty.into_iter().filter(|ino| !self.is_neighbour_asked(*ino)));
        }
        coming
    }

    /// So many small files of a directory, but for one that is being opened and those that are `coming` anyway. In a directory
    /// with many more entries than that hardly any guess would be right.
    fn guessed(&self, dir: Ino, but: Ino, coming: &[Ino], wanted: usize) -> Vec<Ino> {
        let most = 4 * wanted;
        let all = if most == 0 { None } else { self.meta.cached_listing(dir, 0, most) };
        let all = all.filter(|all| all.len() < most).unwrap_or_default();
        let is_new = |ino| !coming.contains(&ino) && !self.is_neighbour_asked(ino);
        let unread = all.iter().filter(|entry| self.is_ahead(entry, but) && is_new(entry.ino));
        let small = unread.filter_map(|entry| entry.attr.as_ref()).filter(|attr| attr.size <= around::FILE_BYTES);
        let mut room = around::BATCH_BYTES;
        let fits = |attr: &Attr| {
            room = room.checked_sub(attr.size)?;
            Some(attr.ino)
        };
        small.map_while(fits).take(wanted).collect()
    }

    /// Whether a file comes behind another one in the listing, by age and by name: itself, or the directories that they are in,
    /// where their ways part. `None` where that is not known.
    fn is_behind(&self, last: (Ino, Ino), file: (Ino, Ino)) -> Option<[bool; 3]> {
        let up = |(dir, _): &(Ino, Ino)| Some((self.meta.parent(*dir).filter(|parent| parent != dir)?, *dir));
        let way = |from| std::iter::successors(Some(from), up).take(MAX_UP);
        let (dir, last, next) = way(file)
            .find_map(|(dir, next)| way(last).find(|(of, _)| *of == dir).map(|(_, last)| (dir, last, next)))?;
        let [(last_hash, last_name), (hash, name)] = self.meta.cached_names_of(dir, [last, next], MAX_SORTED)?;
        (last != next).then_some([hash > last_hash, next > last, name > last_name])
    }

    /// So many that come next in a directory; `ino` is being opened, here or elsewhere.
    fn next_in(&self, walk: &mut Walk, by: By, dir: Ino, ino: Ino, wanted: usize) -> Vec<Ino> {
        if walk.is_done {
            return Vec::new();
        }
        if let Some(mut next) = self.meta.with_large_dir(dir, |large, _| large.take_expected_after(ino, wanted)) {
            next.retain(|next| self.meta.cached_attr(*next).is_some_and(|attr| self.is_unread(&attr)));
            return next;
        }
        let all = if by == By::Listing { None } else { self.meta.cached_listing(dir, 0, MAX_SORTED) };
        match all {
            Some(mut all) if all.len() < MAX_SORTED => {
                by.sort(&mut all, |entry| (&entry.name, entry.ino));
                let behind = |last| all.iter().position(|entry| entry.ino == last).map_or(0, |place| place + 1);
                let later = behind(walk.upto).max(behind(ino));
                // From the first one on again: some may have been left out.
                let round = all[later..].iter().chain(&all[..later]).filter(|entry| self.is_ahead(entry, ino));
                let next: Vec<Ino> = round.take(wanted).map(|entry| entry.ino).collect();
                walk.upto = next.last().copied().unwrap_or(ino);
                walk.is_done = next.is_empty();
                next
            }
            _ => self.next_listed(walk, dir, ino, wanted),
        }
    }

    /// So many that come next in the listing.
    fn next_listed(&self, walk: &mut Walk, dir: Ino, but: Ino, wanted: usize) -> Vec<Ino> {
        let mut next = Vec::new();
        while next.len() < wanted
            && !walk.is_done
            && let Some(entries) = self.meta.cached_listing(dir, walk.after, BATCH_MAX)
        {
            let Some(last) = entries.last() else {
                walk.is_done = true;
                break;
            };
            walk.after = last.hash;
            for entry in entries.iter().filter(|entry| self.is_ahead(entry, but)) {
                if next.len() == wanted {
                    walk.after = entry.hash - 1;
                    break;
                }
                next.push(entry.ino);
            }
        }
        next
    }

    /// Whether it is to be asked for; `but` is being opened, and asked for by itself.
    fn is_ahead(&self, entry: &CachedEntry, but: Ino) -> bool {
        entry.ino != but && entry.attr.as_ref().is_some_and(|attr| self.is_unread(attr))
    }

    /// A file whose content is not known.
    fn is_unread(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::File && self.meta.known_version(attr.ino).is_none()
    }

    /// Of each [`AT_ONCE`] files up to `bytes` of content are fetched.
    pub(super) fn ask_ahead(self: &Arc<Self>, inos: Vec<Ino>, at_once: usize, bytes: u64) {
        let begin = |ino: Ino| Some((ino, self.neighbours.asked.begin(ino)?));
        let mut begun: Vec<_> = inos.into_iter().filter_map(begin).collect();
        while !begun.is_empty() {
            let later = begun.split_off(begun.len().min(at_once));
            self.ask_together(begun, bytes);
            begun = later;
        }
    }

    fn ask_together(self: &Arc<Self>, begun: Vec<(Ino, Asking)>, bytes: u64) {
        let submitted = self.context.client().look_ahead(begun.iter().map(|(ino, _)| content_view(*ino)).collect());
        let room = Arc::new(AtomicU64::new(bytes * begun.len().div_ceil(AT_ONCE) as u64));
        for ((ino, asking), submitted) in begun.into_iter().zip(submitted) {
            let room = Arc::clone(&room);
            // Each by itself: one that others have may come late, and whoever opens another one does not wait for it.
            self.context.on_background_reply(self, submitted, move |lookahead, reply| {
                if let Some(reply) = reply {
                    lookahead.meta.cache_extents(0, reply);
                    let content = lookahead.meta.cached_content(ino, 0, FIRST_BYTES);
                    let take =
                        |size| room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |room| room.checked_sub(size));
                    if let Some(content) = content.filter(|content| take(content.size.min(FIRST_BYTES)).is_ok()) {
                        // What did not come along.
                        lookahead.chunks.load_all(&content.parts.unwrap_or_default(), None);
                    }
                }
                drop(asking);
            });
        }
    }
}

#[cfg(test)]
mod tests;
