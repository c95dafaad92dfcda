//! Moves many entries at once, like `mv`: by a rename, or by a copy across a share's boundary.

use crate::arguments::in_order;
use crate::error::{Result, ensure};
use crate::history::restore::{Leftovers, Target, is_unfinished_move, move_across};
use crate::remote::{RemoteError, Tree, child, names, no_directory};
use crate::report::Reporter;
use futures_util::Stream;
use kfs_base::escape::shown;
use proto::Name;
use proto::message::{Attr, FileKind};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::rc::Rc;
use tokio::sync::Semaphore;

/// The most small files that cross a share's boundary at once. Any other entry crosses alone, to bound memory.
const CROSSINGS_IN_FLIGHT: u32 = 32;
const SMALL_FILE_BYTES: u64 = 1 << 20;

/// An entry's path, and its exact new path.
pub type Pair = (OsString, OsString);

/// Gives each source its new path: in `to` if that is a directory, and else `to` itself.
///
/// The directory that an interrupted move of the source has made does not count, so that a second run finishes it.
pub async fn pairs(home: &Tree, sources: &[OsString], to: &OsStr) -> Result<Vec<Pair>, RemoteError> {
    let is_repeated = async {
        let [from] = sources else { return Ok(false) };
        match home.plan_move(from, to).await {
            Ok(planned) => is_unfinished_move(&planned).await,
            Err(error @ RemoteError::Failed { .. }) => Err(error),
            Err(_) => Ok(false),
        }
    };
    let (kind, is_repeated) = tokio::try_join!(home.kind_at(to), Box::pin(is_repeated))?;
    let is_into = kind == Some(FileKind::Dir) && !is_repeated;
    if !is_into && sources.len() > 1 {
        return Err(no_directory(to));
    }
    let pair = |from: &OsString| {
        // The move itself reports an invalid source.
        let name = names(from).unwrap_or_default().pop().filter(|_| is_into);
        (from.clone(), name.map_or_else(|| to.to_owned(), |name| child(to, &name)))
    };
    Ok(sources.iter().map(pair).collect())
}

/// Yields each pair's result, as [`in_order`] does. No entry replaces one that an earlier pair has moved.
pub fn run<'a>(home: &'a Tree, pairs: &'a [Pair], reporter: &'a dyn Reporter) -> impl Stream<Item = Result<()>> {
    let mover = Rc::new(Mover { home, reporter, moved: RefCell::default(), crossings: Crossings::default() });
    let job = move |index: usize| {
        let mover = Rc::clone(&mover);
        async move { mover.move_one(&pairs[index]).await }
    };
    in_order(0..pairs.len(), move |index| [&pairs[*index].0, &pairs[*index].1], job)
}

struct Mover<'a> {
    home: &'a Tree,
    reporter: &'a dyn Reporter,
    /// The paths that the moved entries have now.
    moved: RefCell<BTreeSet<Vec<Name>>>,
    crossings: Crossings,
}

impl Mover<'_> {
    async fn move_one(&self, (from, to): &Pair) -> Result<()> {
        let old_names = names(from)?;
        let new_names = names(to)?;
        let is_free = !self.moved.borrow().contains(&new_names);
        ensure!(is_free, "skipped {}: it would replace an earlier source of that name", shown(from));
        let planned = self.home.plan_move(from, to).await?;
        let attr = planned.source.listed.attr.clone();
        match planned.rename(to).await {
            Err(RemoteError::CrossShare { .. }) => {
                Box::pin(self.crossings.run(self.home, (from, &attr), to, self.reporter)).await?
            }
            renamed => renamed?,
        }
        let mut moved = self.moved.borrow_mut();
        moved.remove(&old_names);
        moved.insert(new_names);
        Ok(())
    }
}

/// Bounds the moves that cross a share's boundary at once.
pub struct Crossings(Semaphore);

impl Default for Crossings {
    fn default() -> Crossings {
        Crossings(Semaphore::new(CROSSINGS_IN_FLIGHT as usize))
    }
}

impl Crossings {
    /// Copies an entry to exactly `to`, and then deletes it.
    pub async fn run(
        &self,
        home: &Tree,
        (from, attr): (&OsStr, &Attr),
        to: &OsStr,
        reporter: &dyn Reporter,
    ) -> Result<()> {
        let is_small = attr.kind != FileKind::Dir && attr.size <= SMALL_FILE_BYTES && attr.nlink == 1;
        let _permits = self.0.acquire_many(if is_small { 1 } else { CROSSINGS_IN_FLIGHT }).await?;
        let target = Target { live: home, leftovers: &Leftovers::default(), reporter };
        let moved = move_across(target, from, to).await;
        target.leftovers.remove(reporter).await;
        moved
    }
}
