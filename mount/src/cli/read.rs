//! Runs the commands that read the tree as it is now or with `--at`: `ls`, `stat`, `du`, `cat` and `get`.

use super::connection;
use super::history::print_deleted;
use super::list::{self, LsArgs, StatArgs};
use super::space::{self, DuArgs};
use super::terminal::Terminal;
use super::transfer::{self, GetArgs};
use crate::location::Location;
use crate::location::spelling::Intent;
use futures_util::TryStreamExt;
use kfs_client::connect::{Access, load_config};
use kfs_engines::history::when::{self, Moment};
use kfs_engines::history::{glob, past};
use kfs_engines::remote::Tree;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::write_entry;
use kfs_sys::text::shown;
use proto::config::Config;
use proto::message::FileKind;
use std::ffi::OsString;

/// A command's arguments plus `--at`.
#[derive(clap::Args)]
pub(super) struct WithAt<T: clap::Args> {
    #[command(flatten)]
    pub args: T,
    #[arg(long, value_name = "WHEN", help = when::HELP)]
    pub at: Option<Moment>,
}

#[derive(clap::Args)]
pub(super) struct CatArgs {
    #[command(flatten)]
    access: Access,
    /// Remote files or patterns.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

pub(super) fn ls(WithAt { args, at }: WithAt<LsArgs>) -> anyhow::Result<()> {
    if args.deleted {
        anyhow::ensure!(args.paths.len() <= 1, "--deleted takes one directory, or one pattern in quotes");
        return connection::read(locate(&args.access, &args.paths)?, async |home, paths| {
            print_deleted(home, &paths[0], &args).await
        });
    }
    read(&args.access, &args.paths, at, Reads::Metadata, async |tree, paths, _| {
        list::ls(tree, paths, args.format).await
    })
}

pub(super) fn stat(WithAt { args, at }: WithAt<StatArgs>) -> anyhow::Result<()> {
    read(&args.access, &args.paths, at, Reads::Metadata, async |tree, paths, _| list::stat(tree, paths, &args).await)
}

pub(super) fn du(WithAt { args, at }: WithAt<DuArgs>) -> anyhow::Result<()> {
    read(&args.access, &args.paths, at, Reads::Metadata, async |tree, paths, _| space::du(tree, paths, &args).await)
}

pub(super) fn cat(WithAt { args, at }: WithAt<CatArgs>) -> anyhow::Result<()> {
    read(&args.access, &args.paths, at, Reads::Files, async |tree, paths, _| {
        let (mut entries, mut skipped) = (std::pin::pin!(tree.open_all(paths)), Vec::new());
        while let Some(entry) = entries.try_next().await? {
            match entry.attr.kind {
                FileKind::File => write_entry(&entry, Rate::default(), std::io::stdout().lock()).await?,
                kind => skipped.push(format!("{} is a {}", shown(&entry.path), list::kind_name(kind))),
            }
        }
        anyhow::ensure!(skipped.is_empty(), "{}; `kfs cat` prints only files", skipped.join(", "));
        Ok(())
    })
}

pub(super) fn get(WithAt { args, at }: WithAt<GetArgs>) -> anyhow::Result<()> {
    let reads = if args.flags.recursive { Reads::Trees } else { Reads::Files };
    read(&args.access, args.sources(), at, reads, async |tree, paths, config| {
        transfer::get(tree, &args, paths, config).await
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reads {
    Metadata,
    Files,
    /// Needs the configuration, which names the files that a download must skip.
    Trees,
}

/// Runs `work` on the tree as it is now or at WHEN, with the remote paths that the arguments match.
fn read(
    access: &Access,
    paths: &[OsString],
    at: Option<Moment>,
    reads: Reads,
    work: impl AsyncFnOnce(&Tree, &[OsString], Option<&Config>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let Some(at) = at else {
        let config = load_config(&access.options())?;
        let config = if reads == Reads::Metadata { config.for_metadata_only() } else { config };
        return connection::with_config(&config, paths, Intent::Read, async |home| {
            let paths = if paths.is_empty() { vec!["/".into()] } else { home.expand(paths).await? };
            work(home, &paths, Some(&config)).await
        });
    };
    let location = locate(access, paths)?;
    // Ignore a configuration error here: a mount's login needs no configuration, and any other login reports the error.
    let config = (reads == Reads::Trees).then(|| location.config().ok().cloned()).flatten();
    connection::read(location, async |home, paths| {
        let paths = glob::expand(home, paths, &[Some(&at)]).await?;
        work(&past::enter(home, &paths, &at, &Terminal::default()).await?, &paths, config.as_ref()).await
    })
}

fn locate(access: &Access, paths: &[OsString]) -> anyhow::Result<Location> {
    if paths.is_empty() { Location::find_or_default(access, None) } else { Location::find(access, paths) }
}
