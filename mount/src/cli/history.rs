//! The commands for versions, snapshots and retention.

mod compare;
mod diff;
mod locate;
mod manage;
mod restore;
mod undelete;
mod versions;

use super::list::{self, LsArgs, StatArgs};
use super::transfer::{self, TransferArgs};
use super::tree::Tree;
use super::with_remote;
use crate::connect::Access;
use crate::history::when::{self, Moment};
use locate::Target;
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
    target.run(async |tree| match &at {
        Some(at) => list::ls(&past(tree, at).await?, &args).await,
        None => versions::print_deleted(tree, &args).await,
    })
}

pub(super) fn stat(WithAt { mut args, at }: WithAt<StatArgs>) -> anyhow::Result<()> {
    let Some(at) = at else { return with_remote(args.access.clone(), async |remote| list::stat(remote, &args).await) };
    Target::locate(&args.access, &mut args.paths)?.run(async |tree| list::stat(&past(tree, &at).await?, &args).await)
}

pub(super) fn get(WithAt { mut args, at }: WithAt<TransferArgs>) -> anyhow::Result<()> {
    let Some(at) = at else {
        return with_remote(args.access.clone(), async |remote| transfer::get(remote, &args).await);
    };
    let sources = args.paths.len().saturating_sub(1);
    let target = Target::locate(&args.access, &mut args.paths[..sources])?;
    target.run(async |tree| transfer::get(&past(tree, &at).await?, &args).await)
}

/// The tree at WHEN. Reports the mark, because a time can round down.
async fn past(tree: &Tree, at: &Moment) -> anyhow::Result<Tree> {
    let mark = at.resolve(&tree.session).await?;
    proto::errln!("kfs: using version {}", when::describe(&mark));
    Ok(tree.at(mark))
}
