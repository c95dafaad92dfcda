//! Chooses what `kfs undelete` brings back, and from which marks.

use super::compare::{self, Change};
use super::deleted::{self, Directory, FormerNames};
use super::renames::previous_mark;
use super::restore::{Batch, Entry, Mode, Source, Target};
use super::versions;
use crate::remote::{LISTINGS_IN_FLIGHT, Tree, child};
use crate::text::shown;
use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;
use proto::message::{Attr, FileKind, Mark, Version};
use proto::{Name, Time};
use std::collections::BTreeMap;
use std::ffi::OsStr;

/// Removals at most this many seconds apart belong to one deletion.
const MAX_GAP_SECS: i64 = 5;
/// SQLite would apply an old journal to the current database.
pub(super) const JOURNAL_SUFFIXES: [&[u8]; 3] = [b"-journal", b"-wal", b"-shm"];

/// The last version of a deleted path. `None` for an existing directory that is to be refilled.
pub async fn find_source(tree: &Tree, path: &OsStr, refills: bool) -> Result<Option<Source>> {
    if let Some(current) = tree.at(tree.session.mark_now().await?).find(path).await? {
        let advice = match current.kind {
            FileKind::Dir if refills => return Ok(None),
            FileKind::Dir => "`kfs undelete -r` brings back what was deleted in it",
            _ => "see `kfs versions` and `kfs restore`",
        };
        bail!("{} exists, and undelete never overwrites; {advice}", shown(path));
    }
    let mut candidates = Vec::from_iter(versions::of_path(tree, path).await?.pop());
    // The name may have been deleted before its directory was renamed.
    if let Some((name, parents)) = tree.names(path)?.split_last() {
        let former = Directory::open(tree, path, parents).await?.former_names(tree, Some(name)).await?;
        candidates.extend(former.deleted(&BTreeMap::new()).into_iter().map(|(_, version)| version));
    }
    match candidates.into_iter().max_by_key(|version| version.last.at) {
        Some(version) => Ok(Some(source_of(tree, path, version).await?)),
        None => Err(versions::not_in_history(tree, path).await),
    }
}

/// Tells the user if an undeleted directory still has deleted names.
pub async fn report_remaining(Target { live, reporter, .. }: Target<'_>, path: &OsStr) -> Result<()> {
    let count = deleted::list(live, path).await?.len();
    if count > 0 {
        reporter.notice(format!(
            "{} has names that were deleted earlier ({count}); see `kfs ls --deleted` and `kfs undelete -r`",
            shown(path)
        ));
    }
    Ok(())
}

/// Brings back the deleted names in a directory and below it. Returns their number.
pub async fn refill(target: Target<'_>, path: &OsStr) -> Result<usize> {
    let tree = target.live;
    let refilled = async {
        let mut batch = Batch::new(target, Mode::Keep, tree.session.mark_now().await?);
        let (mut queue, mut count) = (vec![Directory::open(tree, path, &tree.names(path)?).await?], 0);
        while !queue.is_empty() {
            let dirs = queue.split_off(queue.len().saturating_sub(LISTINGS_IN_FLIGHT));
            let listings = try_join_all(dirs.iter().map(|dir| missing_entries(target, dir))).await?;
            let (former, missing): (Vec<_>, Vec<_>) = listings.into_iter().unzip();
            count += missing.iter().map(Vec::len).sum::<usize>();
            batch.restore(missing.into_iter().flatten().collect()).await?;
            let below = dirs.iter().zip(former).map(|(dir, former)| subdirectories(target, dir, former));
            queue.extend(try_join_all(below).await?.into_iter().flatten());
        }
        batch.finish(path).await?;
        anyhow::Ok(count)
    };
    refilled.await.with_context(|| format!("{} is not fully restored (retry with `kfs undelete -r`)", shown(path)))
}

async fn missing_entries(
    Target { live, leftovers, reporter }: Target<'_>,
    dir: &Directory,
) -> Result<(FormerNames, Vec<Entry>)> {
    let ino = dir.live.with_context(|| format!("{} was deleted meanwhile", shown(&dir.path)))?;
    let (former, mut names) = tokio::try_join!(dir.former_names(live, None), live.entries(ino))?;
    leftovers.discard(&live.session, ino, names.keys()).await;
    let (deleted, mut entries) = (former.deleted(&names), Vec::new());
    names.extend(deleted.iter().map(|(name, version)| (name.clone(), version.attr.clone())));
    for (name, version) in deleted {
        let path = child(&dir.path, &name);
        if is_stale_journal(live, dir, &name, version.last, &names).await? {
            reporter.notice(format!("skipped {}: an old journal would damage its database", shown(&path)));
            continue;
        }
        let Source { mark, attr, .. } = source_of(live, &path, version).await?;
        entries.push(Entry { path, place: Some((ino, name)), mark, old: attr, current: None });
    }
    Ok((former, entries))
}

/// Whether `name` is the journal of one of `names`, and was not deleted together with it.
async fn is_stale_journal(
    tree: &Tree,
    dir: &Directory,
    name: &Name,
    mark: Mark,
    names: &BTreeMap<Name, Attr>,
) -> Result<bool> {
    let stem = JOURNAL_SUFFIXES.iter().find_map(|suffix| Name::new(name.as_bytes().strip_suffix(*suffix)?).ok());
    let Some(database) = stem.and_then(|stem| names.get(&stem)).filter(|attr| attr.kind == FileKind::File) else {
        return Ok(false);
    };
    // SQLite commits by deleting a rollback journal, even if the database does not change again.
    let is_rollback = name.as_bytes().ends_with(JOURNAL_SUFFIXES[0]);
    Ok(is_rollback || database.version >= mark.at || tree.linked_inode(&dir.path, database.ino).await?.is_some())
}

async fn subdirectories(
    Target { live, reporter, .. }: Target<'_>,
    dir: &Directory,
    mut former: FormerNames,
) -> Result<Vec<Directory>> {
    let (Some(ino), mut below) = (dir.live, Vec::new()) else { return Ok(Vec::new()) };
    for (name, attr) in live.entries(ino).await? {
        let path = child(&dir.path, &name);
        if live.is_share_link(&attr).await? {
            reporter.notice(format!(
                "skipped the deleted names in {}: it is a share; run `kfs undelete -r` on that path",
                shown(path)
            ));
        } else if attr.kind == FileKind::Dir && name.as_bytes() == b".git" {
            reporter.notice(format!(
                "skipped the deleted names in {}: old locks and refs would damage it; use `kfs restore --at WHEN`",
                shown(path)
            ));
        } else if attr.kind == FileKind::Dir && !super::is_internal(&name) {
            below.push(former.directory(path, &name, Some(&attr)));
        }
    }
    Ok(below)
}

pub(super) async fn source_of(tree: &Tree, path: &OsStr, Version { last, attr, .. }: Version) -> Result<Source> {
    if attr.kind != FileKind::Dir {
        return Ok(Source { mark: last, attr, original: None });
    }
    let directory = tree.rooted_at(path, attr.ino)?;
    let mark = before_emptying(&directory, path, last).await?;
    Ok(Source { mark, attr: directory.at(mark).resolve(path).await?, original: None })
}

/// The last mark that shows a directory can fall in the middle of `rm -r`. Steps back while the directory only shrank.
pub(super) async fn before_emptying(tree: &Tree, path: &OsStr, last: Mark) -> Result<Mark> {
    let (mut best, mut mark) = (last, last);
    while mark.until.secs - mark.time.secs <= MAX_GAP_SECS
        && let Some(earlier) = previous_mark(tree, path, mark).await?
        && tree.at(earlier).linked_inode(path, tree.root).await?.is_some()
    {
        let (mut has_shrunk, mut has_other_changes, mut last_change) = (false, false, Time::default());
        compare::walk(&tree.at(earlier), &tree.at(mark), path, |_, change, attr| {
            has_shrunk |= change == Change::Deleted;
            has_other_changes |= matches!(change, Change::Added | Change::Modified);
            last_change = last_change.max(attr.ctime);
            Ok(())
        })
        .await?;
        if has_other_changes || best.until.secs.saturating_sub(last_change.secs) > MAX_GAP_SECS {
            break;
        }
        if has_shrunk {
            best = earlier;
        }
        mark = earlier;
    }
    Ok(best)
}
