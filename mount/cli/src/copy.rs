//! `kfs cp`.

use super::connection;
use super::read::WithAt;
use super::terminal::Terminal;
use super::transfer::looks_like_address;
use super::transfer_flags::{CopyFlags, Transfer};
use crate::location::{Intent, Location};
use kfs_base::escape::shown;
use kfs_client::connect::Access;
use kfs_engines::error::{Result, ensure};
use kfs_engines::report::Failures;
use kfs_engines::transfer::{self, Direction, Options};
use std::ffi::OsString;
use std::path::Path;

#[derive(clap::Args)]
pub(super) struct CpArgs {
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    flags: CopyFlags,
    /// Remote sources or patterns, then the remote target, which is created if it ends in `/`.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

pub(super) fn run(WithAt { args, view }: WithAt<CpArgs>) -> Result<()> {
    let (sources, to) = args.flags.split(&args.paths, None)?;
    let paths = [sources, &[to.into()]].concat();
    ensure!(paths.iter().all(|path| !path.is_empty()), "a path is empty; name a file or directory");
    // An ambiguous source is refused too, because the target may publish it.
    let mut location = Location::find(&args.access, &paths, Intent::Write)?.previewing(args.flags.dry_run);
    if args.flags.mirrors_onto_target() {
        location = location.removing(sources.len()..paths.len());
    }
    // In scp and rclone, these spellings ask for an upload or a download.
    for path in paths.iter().map(Path::new) {
        let is_dotted =
            [".", ".."].iter().any(|start| path.starts_with(start)) && location.rooted().any(|it| it == path);
        ensure!(
            !looks_like_address(path.as_os_str()) && !path.starts_with("~") && !is_dotted,
            "cannot copy with the path {}: cp takes only remote paths; start it with /, or use `kfs get` or `kfs put`",
            shown(path)
        );
    }
    connection::upload(location, async |home, uploaders, paths| {
        let (to, sources) = paths.split_last().expect("there is a target");
        let (from, matches) = view.open(home, sources).await?;
        let mut is_before_sharing = false;
        for path in matches.iter().filter(|_| from.is_past() && !from.root.namespace().is_share()) {
            is_before_sharing |= home.enter(path).await?.root != home.root && from.enter(path).await?.root == from.root;
        }
        let copy = async |options: Options<'_>, terminal: &Terminal| {
            let failures = Failures::new(terminal);
            let mut copy = transfer::Transfer::new(Direction::Copy, home, uploaders, options, terminal, &failures);
            copy.from = &from;
            copy.is_before_sharing = is_before_sharing;
            copy.run(&matches, to.as_ref()).await?;
            failures.finish()
        };
        args.flags.run(Transfer::Copy, copy).await
    })
}
