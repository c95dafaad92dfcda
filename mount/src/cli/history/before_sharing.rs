//! The part of `kfs undelete` that reaches the time before a folder was shared, and asks before it publishes.

use super::restore::{PUBLISH_QUESTION, list_published};
use crate::cli::terminal::ask;
use anyhow::{Result, ensure};
use kfs_engines::history::before_sharing::OriginalFolder;
use kfs_engines::history::original;
use kfs_engines::history::restore::{Source, Target};
use kfs_engines::history::when::version_id;
use kfs_engines::remote::Tree;
use kfs_sys::text::{quoted, shown};
use proto::message::FileKind;
use std::ffi::OsStr;
use std::io::IsTerminal;

/// Finds a deleted path in the history from before sharing, and asks before publishing a directory. `error` is the
/// failure in the share's own history, and is returned if this search finds nothing either.
pub async fn find_source(home: &Tree, target: Target<'_>, path: &OsStr, error: anyhow::Error) -> Result<Source> {
    let Some(folder) = OriginalFolder::open(home, target.live, path).await? else { return Err(error) };
    let source = folder.find_source(path).await?.ok_or(error)?;
    target
        .reporter
        .notice(format!("{} was deleted before the folder was shared; members can read what you restore", shown(path)));
    if source.attr.kind == FileKind::Dir {
        ensure!(
            std::io::stdin().is_terminal(),
            "undeleting it could publish private files; use a terminal, or check `kfs restore {} --at {}` with --dry-run \
             and then run it",
            quoted(path),
            original::qualify(version_id(&source.mark), true)
        );
        list_published(target.live, path, &source).await?;
        ensure!(ask(PUBLISH_QUESTION).await?, "nothing was restored");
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
        if !std::io::stdin().is_terminal() {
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
        if !ask(PUBLISH_QUESTION).await? {
            target.reporter.notice(skipped);
            return Ok(());
        }
        for (path, source) in sources {
            restore(&path, source).await?;
        }
    }
}
