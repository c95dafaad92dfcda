//! `kfs rm`.

use super::connection::with_paths;
use super::terminal::Terminal;
use crate::location::spelling::{Intent, explain_missing};
use anyhow::{Result, bail};
use futures_util::{StreamExt, stream};
use kfs_client::connect::Access;
use kfs_engines::remote::{Pattern, RemoteError, Tree};
use kfs_engines::report::{Failures, Reporter, Work};
use kfs_sys::text::shown;
use std::ffi::OsString;
use std::slice::from_ref;

const FILES_IN_FLIGHT: usize = 64;

#[derive(clap::Args)]
pub(super) struct RmArgs {
    #[command(flatten)]
    access: Access,
    /// Remove directories and their contents.
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    /// Ignore paths that do not exist.
    #[arg(short, long)]
    force: bool,
    /// Remote paths. Patterns are not expanded.
    #[arg(required_unless_present = "force")]
    paths: Vec<OsString>,
}

pub(super) fn run(args: &RmArgs) -> Result<()> {
    with_paths(&args.access, &args.paths, Intent::Change, async |home| {
        let terminal = Terminal::default();
        let failures = Failures::new(&terminal);
        // Trees go one by one, because they may overlap.
        let in_flight = if args.recursive { 1 } else { FILES_IN_FLIGHT };
        let mut removals = stream::iter(&args.paths).map(|path| remove(home, path, args)).buffered(in_flight);
        while let Some(removed) = removals.next().await {
            failures.check(removed)?;
        }
        failures.finish()
    })
}

async fn remove(home: &Tree, path: &OsString, args: &RmArgs) -> Result<()> {
    let terminal = Terminal::new(!args.recursive);
    let on_share_link = |share: String| {
        terminal.notice(format!(
            "removed only the link to {share}, not its files or members; `kfs unshare --delete` deletes a share"
        ));
    };
    let progress = terminal.progress(Work::Entries("removing"));
    let missing = match home.remove_with_progress(path, args.recursive, &progress, &on_share_link).await {
        // An entry that vanishes inside the tree gives the same error, and leaves the tree in place.
        Err(error @ RemoteError::NotFound { .. }) if home.kind_at(path).await?.is_none() => error,
        removed => return Ok(removed?),
    };
    // Even with -f, do not report success if the user means files that still exist.
    let (is_pattern, error) = (Pattern::base_dir(path).is_some(), explain_missing(missing.into(), from_ref(path)));
    let is_local = !error.is::<RemoteError>();
    if is_pattern && (is_local || !home.matches(path).await?.is_empty()) {
        bail!("{}: no such file or directory; `kfs rm` expands no patterns, so name each path", shown(path));
    }
    let exists_locally = is_local && std::fs::symlink_metadata(path).is_ok();
    if args.force && !exists_locally { Ok(()) } else { Err(error) }
}
