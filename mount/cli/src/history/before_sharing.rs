//! The part of `kfs undelete` that reaches the time before a folder was shared, and asks before it publishes.

use super::restore::{PUBLISHES, list_published};
use anyhow::{Context, Result};
use kfs_base::consent::can_ask;
use kfs_base::escape::{quoted, shown};
use kfs_engines::history::before_sharing::OriginalFolder;
use kfs_engines::history::original;
use kfs_engines::history::restore::{Source, Target};
use kfs_engines::history::when::version_id;
use kfs_engines::remote::Tree;
use proto::message::FileKind;
use std::ffi::OsStr;

/// Finds a deleted path in the history from before sharing, and asks before publishing a directory. `error` is the
/// failure in the share's own history, and is returned if this search finds nothing either.
pub async fn find_source(home: &Tree, target: Target<'_>, path: &OsStr, error: anyhow::Error) -> Result<Source> {
    let Some(folder) = OriginalFolder::open(home, target.live, path).await? else { return Err(error) };
    let source = folder.find_source(path).await?.ok_or(error)?;
    target
        .reporter
        .notice(format!("{} was deleted before the folder was shared; members can read what you restore", shown(path)));
    if source.attr.kind == FileKind::Dir {
        list_published(target.live, path, &source).await?;
        let version = original::qualify(version_id(&source.mark), true);
        let remedy = format!("to confirm that, run `kfs restore {} --at {version}`", quoted(path));
        target.reporter.confirm(PUBLISHES.to_owned(), &remedy).await.context("nothing was restored")?;
    }
    Ok(source)
}

/// The last step of `undelete -r`: offers to restore the names deleted before sharing. Without a terminal it skips
/// them, so that a script publishes only the names that it gives.
pub async fn refill(
    home: &Tree,
    target: Target<'_>,
    path: &OsStr,
    restore: impl AsyncFn(&OsStr, Source) -> Result<()>,
) -> Result<()> {
    let Some(folder) = OriginalFolder::open(home, target.live, path).await? else { return Ok(()) };
    // A directory that comes back can have deleted names of its own.
    loop {
        let deleted = folder.deleted_below(path, target.reporter).await?;
        if deleted.is_empty() {
            return Ok(());
        }
        let skipped = format!("skipped the names that were deleted before the folder was shared ({})", deleted.len());
        if !can_ask() {
            target.reporter.notice(format!("{skipped}; to publish them, name each one or use a terminal"));
            return Ok(());
        }
        target.reporter.notice("these were deleted before the folder was shared:".to_owned());
        let mut sources = Vec::new();
        for (path, version) in deleted {
            let source = folder.source(&path, version).await?;
            list_published(target.live, &path, &source).await?;
            sources.push((path, source));
        }
        if target.reporter.confirm(PUBLISHES.to_owned(), "name each one").await.is_err() {
            target.reporter.notice(skipped);
            return Ok(());
        }
        for (path, source) in sources {
            restore(&path, source).await?;
        }
    }
}
