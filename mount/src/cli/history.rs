//! The commands for versions, snapshots and retention.

mod compare;
mod diff;
mod locate;
mod manage;
mod restore;
mod undelete;
mod versions;

pub(super) use locate::Target;

use super::list::{self, LsArgs, StatArgs};
use super::transfer::{self, TransferArgs};
use super::tree::Tree;
use super::with_remote;
use crate::connect::Access;
use crate::history::when::{self, Moment};
use std::ffi::OsString;
use std::slice::from_mut;

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the versions of a file, oldest first.
    Versions {
        #[command(flatten)]
        access: Access,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
        path: OsString,
    },
    /// Bring back an earlier version of a file or directory. Newer files in a directory stay.
    Restore {
        #[command(flatten)]
        access: Access,
        #[arg(long, value_name = "WHEN", help = when::HELP)]
        at: Moment,
        path: OsString,
    },
    /// Bring back a deleted file or directory. Never overwrites.
    Undelete {
        #[command(flatten)]
        access: Access,
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Show changed lines of a file, or changed names in a directory.
    Diff(diff::DiffArgs),
    /// Create, list and delete snapshots.
    #[command(subcommand)]
    Snapshot(manage::SnapshotCommand),
    /// Show how much space history uses, set its retention, or purge it.
    History(manage::HistoryArgs),
}

/// A command's arguments plus `--at`.
#[derive(clap::Args)]
pub(super) struct WithAt<T: clap::Args> {
    #[command(flatten)]
    args: T,
    #[arg(long, value_name = "WHEN", help = when::HELP)]
    at: Option<Moment>,
}

pub(super) fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Versions { access, json, mut path } => {
            Target::locate(&access, from_mut(&mut path))?.run(async |tree| versions::print(tree, &path, json).await)
        }
        Command::Restore { access, at, mut path } => {
            let target = Target::locate(&access, from_mut(&mut path))?.writable()?;
            target.run_with_cleanup(async |tree, leftovers| {
                let mark = at.resolve(&tree.session).await?;
                restore::run(tree, leftovers, &path, mark, restore::Existing::Replace).await
            })
        }
        Command::Undelete { access, mut paths } => {
            Target::locate(&access, &mut paths)?.writable()?.run_with_cleanup(async |tree, leftovers| {
                for path in &paths {
                    let mark = undelete::mark_before_deletion(tree, path).await?;
                    restore::run(tree, leftovers, path, mark, restore::Existing::Keep).await?;
                }
                Ok(())
            })
        }
        Command::Diff(mut args) => {
            Target::locate(&args.access, from_mut(&mut args.path))?.run(async |tree| diff::run(tree, &args).await)
        }
        Command::Snapshot(command) => manage::snapshot(command),
        Command::History(args) => manage::history(args),
    }
}

pub(super) fn ls(WithAt { mut args, at }: WithAt<LsArgs>) -> anyhow::Result<()> {
    if at.is_none() && !args.deleted {
        return with_remote(args.access.clone(), async |remote| list::ls(remote, &args).await);
    }
    let target = Target::locate(&args.access, from_mut(args.path.get_or_insert_with(|| ".".into())))?;
    match &at {
        Some(at) => in_past(target, at, async |tree| list::ls(tree, &args).await),
        None => target.run(async |tree| versions::print_deleted(tree, &args).await),
    }
}

pub(super) fn stat(WithAt { mut args, at }: WithAt<StatArgs>) -> anyhow::Result<()> {
    let Some(at) = at else { return with_remote(args.access.clone(), async |remote| list::stat(remote, &args).await) };
    in_past(Target::locate(&args.access, &mut args.paths)?, &at, async |tree| list::stat(tree, &args).await)
}

pub(super) fn get(WithAt { mut args, at }: WithAt<TransferArgs>) -> anyhow::Result<()> {
    let Some(at) = at else {
        return with_remote(args.access.clone(), async |remote| transfer::get(remote, &args).await);
    };
    let sources = args.paths.len().saturating_sub(1);
    let target = Target::locate(&args.access, &mut args.paths[..sources])?;
    in_past(target, &at, async |tree| transfer::get(tree, &args).await)
}

/// Runs `work` on the tree at WHEN.
fn in_past(target: Target, at: &Moment, work: impl AsyncFnOnce(&Tree) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let paths = target.paths.clone();
    target.at_home().run(async |home| {
        let entered = home.enter_all(&paths).await?;
        let tree = match past(&entered, at).await {
            // The time may be from before the folder was shared.
            Err(error) if entered.root != home.root => match past(home, at).await {
                Ok(tree) if tree.find(&paths[0]).await?.is_some() => tree,
                _ => return Err(error),
            },
            tree => tree?,
        };
        work(&tree).await
    })
}

/// The tree at WHEN. Reports the mark, because a time can round down.
async fn past(tree: &Tree, at: &Moment) -> anyhow::Result<Tree> {
    let mark = at.resolve(&tree.session).await?;
    proto::errln!("kfs: using version {}", when::describe(&mark));
    Ok(tree.at(mark))
}
