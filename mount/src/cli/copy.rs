//! `kfs cp`.

use super::connection::{check_paths, with_uploads};
use super::read::WithAt;
use super::terminal::Terminal;
use super::transfer::looks_like_address;
use crate::location::spelling::{Intent, explain_missing};
use anyhow::{Context, Result, ensure};
use kfs_client::connect::{Access, load_config};
use kfs_engines::history::{glob, past};
use kfs_engines::transfer::copy::{Copier, CopyOptions};
use kfs_sys::text::shown;
use std::ffi::OsString;
use std::path::Path;

#[derive(clap::Args)]
pub(super) struct CpArgs {
    #[command(flatten)]
    access: Access,
    /// Copy directories and their contents.
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    /// Keep modification times.
    #[arg(short, long)]
    preserve: bool,
    /// Skip files that exist at the target.
    #[arg(short, long)]
    no_clobber: bool,
    /// Treat the target as the copy itself, even if it is a directory.
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    /// Hide the progress bar.
    #[arg(short, long)]
    quiet: bool,
    /// A remote path or pattern.
    source: OsString,
    /// Any further sources, then the remote target. A target that ends in / is created.
    #[arg(required = true, value_name = "TARGET")]
    rest: Vec<OsString>,
}

pub(super) fn run(WithAt { args, at }: WithAt<CpArgs>) -> Result<()> {
    let CpArgs { access, recursive, preserve, no_clobber, no_target_directory, quiet, source, rest } = args;
    let options = CopyOptions { recursive, preserve, no_clobber, no_target_directory, is_before_sharing: false };
    let (paths, reporter) = ([vec![source], rest].concat(), &Terminal::new(quiet));
    let (to, sources) = paths.split_last().context("there is nothing to copy")?;
    ensure!(paths.iter().all(|path| !path.is_empty()), "a path is empty; name a file or directory");
    // In scp and rclone, these spellings ask for an upload or a download.
    for path in &paths {
        ensure!(
            !looks_like_address(path) && ![".", "..", "~"].iter().any(|start| Path::new(path).starts_with(start)),
            "cannot copy with the path {}: cp takes only remote paths; start it with /, or use `kfs get` or `kfs put`",
            shown(path)
        );
    }
    with_uploads(&load_config(&access.options())?, async |home, uploaders| {
        // An ambiguous source is refused too, because the target may publish it.
        check_paths(home, &paths, Intent::Change).await?;
        let mut copier = Copier { home, uploaders, options, reporter };
        let Some(at) = &at else { return copier.run(home, &home.expand(sources).await?, to).await };
        let matches = glob::expand(home, sources, &[Some(at)]).await?;
        let past = past::enter(home, &matches, at, reporter).await?;
        copier.options.is_before_sharing = past.root.namespace() != home.enter(&matches[0]).await?.root.namespace();
        copier.run(&past, &matches, to).await
    })
    .map_err(|error| explain_missing(error, &paths))
}
