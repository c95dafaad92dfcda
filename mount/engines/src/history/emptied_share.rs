//! Brings back the files that were deleted together with the link to their share.
//!
//! Deleting a shared folder empties the share and then removes the link. The two have separate histories, so the files
//! belong to the link's deletion if the share was empty at about that time. `kfs rm` removes only the link.

use super::renames::previous_mark;
use super::restore::{Batch, Entry, Leftovers, Mode, Target};
use super::{emptying, is_internal, undelete, versions};
use crate::remote::place::{is_visible, link_target};
use crate::remote::{Tree, child};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, ensure};
use kfs_sys::text::{quoted, shown};
use proto::message::{FileKind, Mark, Op, Outcome, View};
use std::ffi::OsStr;

/// The longest time from emptying a share to removing its link. An interrupted sync removes the link late.
const MAX_GAP_SECS: i64 = 3600;
/// The most versions of the share's root to search. Members may have added many since the deletion.
const MAX_STATES: usize = 256;

/// Undeletes the files of the share at `path`, whose link has just been restored from the home's mark `linked`.
pub(super) async fn refill(home: &Tree, path: &OsStr, linked: Mark, reporter: &dyn Reporter) -> Result<()> {
    let share = &home.enter(path).await?;
    let role = home
        .session
        .shares()
        .await?
        .iter()
        .find(|info| info.namespace == share.root.namespace())
        .and_then(|info| info.role);
    if !role.is_some_and(|role| role.can_write()) {
        reporter.notice(format!("restored only the link {}: its share is gone, or you cannot change it", shown(path)));
        return Ok(());
    }
    let target = Target { live: share, leftovers: &Leftovers::default(), reporter };
    let refilled = async {
        let now = share.session.mark_now().await?;
        if let Some(mark) = last_full_state(share, path, linked, reporter).await? {
            let (mut old, current) = (share.at(mark).entries(share.root).await?, share.entries(share.root).await?);
            old.retain(|name, _| !is_internal(name) && !current.contains_key(name));
            let entry = |(name, old)| Entry {
                path: child(path, &name),
                place: Some((share.root, name)),
                mark,
                old,
                current: None,
            };
            let batch = Batch::new(target, Mode::Keep, now);
            batch.restore(old.into_iter().map(entry).collect()).await?;
            batch.finish(path).await?;
        }
        undelete::report_remaining(target, path).await
    };
    let refilled = refilled.await;
    target.leftovers.remove(&share.session, reporter).await;
    refilled.with_context(|| format!("the share {} lacks files (run `kfs undelete -r {}`)", shown(path), quoted(path)))
}

/// Fails if `path` is below a deleted link to a share. There the home's history has only the files from before sharing,
/// which would return as a private copy.
pub async fn refuse_below_deleted_link(tree: &Tree, path: &OsStr) -> Result<()> {
    if tree.root.namespace().is_share() {
        return Ok(());
    }
    let (mut above, mut names) = (tree.root_path(path)?, tree.names(path)?);
    names.pop();
    for name in names {
        above = child(&above, &name);
        if tree.find(&above).await?.is_none()
            && let Some(last) = versions::of_path(tree, &above).await?.pop()
            && last.attr.kind == FileKind::Symlink
        {
            let target = tree.at(last.last).readlink(last.attr.ino).await?;
            ensure!(
                !tree.session.shares().await?.iter().any(|share| is_visible(share) && link_target(share) == target),
                "{} was in a shared folder that is gone; run `kfs undelete {}` first",
                shown(path),
                quoted(&above)
            );
        }
    }
    Ok(())
}

/// The share before the removals that last emptied it, unless those ended long before `linked`.
async fn last_full_state(share: &Tree, path: &OsStr, linked: Mark, reporter: &dyn Reporter) -> Result<Option<Mark>> {
    let mut emptied = None;
    for state in versions::of_path(share, path).await?.iter().rev().take(MAX_STATES) {
        if is_empty(&share.at(state.first), path).await? {
            emptied = Some(state.first);
        } else if emptied.is_some() || state.first.time < linked.time {
            break;
        }
    }
    let Some(emptied) = emptied.filter(|mark| linked.until.secs - mark.time.secs <= MAX_GAP_SECS) else {
        return Ok(None);
    };
    let Some(last) = previous_mark(share, path, emptied).await? else { return Ok(None) };
    let root = share.at(last).resolve(path).await?;
    Ok(Some(emptying::mark_before(share, path, root, last, &reporter.progress(Work::Entries("searching"))).await?))
}

async fn is_empty(tree: &Tree, path: &OsStr) -> Result<bool> {
    let listing = tree.call(path, Op::View(View::Readdir { dir: tree.root, after: None, limit: 1 })).await?;
    Ok(matches!(listing, Outcome::Listing(page) if page.entries.is_empty()))
}
