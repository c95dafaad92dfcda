//! `kfs mkdir` and `kfs mv`.

use super::connection;
use super::failure::Usage;
use super::remove::suggest_glob;
use super::terminal::Terminal;
use crate::location::{Intent, Location};
use futures_util::{StreamExt, stream};
use kfs_client::connect::Access;
use kfs_config::Config;
use kfs_engines::arguments::in_order;
use kfs_engines::error::{Kind, Result, bail, ensure};
use kfs_engines::moves::{self, Pair};
use kfs_engines::remote::{Pattern, Tree, umask};
use kfs_engines::report::Failures;
use std::ffi::OsString;
use std::pin::pin;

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
    let location = Location::find(&args.access, &args.paths, Intent::Create)?;
    connection::change(location.tuned(Config::for_metadata_only)?, async |remote, paths| {
        let failures = Failures::new(&terminal);
        let mode = 0o777 & !umask();
        let mut results = pin!(in_order(paths, |path| [*path], |path| remote.mkdir(path, args.parents, mode)));
        while let Some(made) = results.next().await {
            failures.check(made)?;
        }
        failures.finish()
    })
}

pub(super) fn mv(args: &MvArgs) -> Result<()> {
    let (paths, terminal) = ([&args.paths[..], args.target_directory.as_slice()].concat(), Terminal::default());
    let [_, .., to] = &paths[..] else { bail!(Usage("the target is missing; name it last")) };
    ensure!(args.target_directory.is_none() || !to.is_empty(), Usage("the directory of -t is empty; name one"));
    let location = Location::find(&args.access, &paths, Intent::Write)?.removing(0..paths.len() - 1);
    connection::change(location.tuned(Config::for_metadata_only)?, async |remote, paths| {
        let (to, sources) = paths.split_last().expect("there is a target");
        if args.target_directory.is_some() {
            remote.mkdir(to, true, 0o777 & !umask()).await?;
        }
        let sources = if args.glob { remote.expand(sources).await? } else { sources.to_vec() };
        move_all(remote, &moves::pairs(remote, &sources, to).await?, &terminal).await
    })
}

async fn move_all(home: &Tree, pairs: &[Pair], terminal: &Terminal) -> Result<()> {
    let failures = Failures::new(terminal);
    let mut patterns = Vec::new();
    let mut results = pin!(moves::run(home, pairs, terminal).zip(stream::iter(pairs)));
    while let Some((moved, (source, _))) = results.next().await {
        match moved {
            Err(error) if error.kind() == Kind::NotFound && Pattern::base_dir(source).is_some() => {
                patterns.push((source, error));
            }
            moved => _ = failures.check(moved)?,
        }
    }
    for (source, error) in patterns {
        let advice =
            if home.kind_at(source).await?.is_none() { suggest_glob(home, source, "mv").await } else { Ok(()) };
        failures.check(advice.and(Err::<(), _>(error)))?;
    }
    failures.finish()
}
