//! `kfs mkdir` and `kfs mv`.

use super::connection::with_paths;
use super::failure::Usage;
use super::remove::suggest_glob;
use super::terminal::Terminal;
use crate::location::spelling::Intent;
use anyhow::{Result, anyhow, bail, ensure};
use kfs_base::escape::shown;
use kfs_client::connect::Access;
use kfs_engines::history::restore::{Leftovers, Target, move_across};
use kfs_engines::remote::{Pattern, RemoteError, Tree, no_directory, umask};
use kfs_engines::report::Failures;
use proto::message::FileKind;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::Path;

#[derive(clap::Args)]
pub(super) struct MkdirArgs {
    #[command(flatten)]
    access: Access,
    /// Create missing parents, and accept existing directories.
    #[arg(short, long)]
    parents: bool,
    /// Remote paths.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

#[derive(clap::Args)]
pub(super) struct MvArgs {
    #[command(flatten)]
    access: Access,
    /// Move all paths into DIR, which is created if it is missing.
    #[arg(short, long, value_name = "DIR")]
    target_directory: Option<OsString>,
    /// Expand * ? [ and { in the sources. Quote them.
    #[arg(long)]
    glob: bool,
    /// Remote paths to move, then a new name or a directory to move them into.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

pub(super) fn mkdir(args: &MkdirArgs) -> Result<()> {
    let terminal = Terminal::default();
    with_paths(&args.access, &args.paths, Intent::Create, async |remote| {
        let failures = Failures::new(&terminal);
        for path in &args.paths {
            failures.check(remote.mkdir(path, args.parents, 0o777 & !umask()).await)?;
        }
        failures.finish()
    })
}

pub(super) fn mv(args: &MvArgs) -> Result<()> {
    let (paths, terminal) = ([&args.paths[..], args.target_directory.as_slice()].concat(), Terminal::default());
    let Some((to, sources @ [_, ..])) = paths.split_last() else { bail!(Usage("the target is missing; name it last")) };
    ensure!(args.target_directory.is_none() || !to.is_empty(), Usage("the directory of -t is empty; name one"));
    with_paths(&args.access, &paths, Intent::Change, async |remote| {
        if args.target_directory.is_some() {
            remote.mkdir(to, true, 0o777 & !umask()).await?;
        }
        let sources = if args.glob { remote.expand(sources).await? } else { sources.to_vec() };
        ensure!(sources.len() == 1 || remote.kind_at(to).await? == Some(FileKind::Dir), no_directory(to));
        move_all(remote, &sources, to, &terminal).await
    })
}

async fn move_all(home: &Tree, sources: &[OsString], to: &OsStr, terminal: &Terminal) -> Result<()> {
    let failures = Failures::new(terminal);
    let mut moved = BTreeSet::new();
    for source in sources {
        let name = Path::new(source).file_name();
        if moved.contains(&name) {
            failures.add(anyhow!("skipped {}: it would replace an earlier source of that name", shown(source)));
            continue;
        }
        let renamed = match home.rename(source, to).await {
            Err(error @ RemoteError::NotFound { .. })
                if Pattern::base_dir(source).is_some() && home.kind_at(source).await?.is_none() =>
            {
                suggest_glob(home, source, "mv").await.and(Err(error.into()))
            }
            Err(RemoteError::CrossShare { .. }) => {
                let target = Target { live: home, leftovers: &Leftovers::default(), reporter: terminal };
                let moved = Box::pin(move_across(target, source, &home.path_after_move(source, to).await?)).await;
                target.leftovers.remove(terminal).await;
                moved
            }
            renamed => renamed.map(drop).map_err(anyhow::Error::from),
        };
        moved.extend(failures.check(renamed)?.map(|()| name));
    }
    failures.finish()
}
