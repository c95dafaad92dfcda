//! The commands for versions, snapshots and retention.

mod before_sharing;
mod diff;
mod manage;
mod restore;
mod usage;
mod versions;

use super::connection::{self, with_paths};
use super::list::{self, LsArgs, StatArgs};
use super::terminal::Terminal;
use super::transfer::{self, TransferArgs};
use crate::location::Location;
use crate::location::spelling::Intent;
use kfs_client::connect::Access;
use kfs_engines::history::past;
use kfs_engines::history::when::{self, Moment};
use std::ffi::OsString;
use std::slice::from_ref;

const PATH_HELP: &str = "A local path in a mount or synced folder, or a remote path. With a connection flag such as \
                         --user, it is always remote";

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the versions of a file, oldest first.
    Versions {
        #[command(flatten)]
        access: Access,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
        /// Show the user and device that wrote each version.
        #[arg(long)]
        author: bool,
        #[arg(help = PATH_HELP)]
        path: OsString,
    },
    /// Bring back an earlier version of a file or directory. Newer files stay, unless you pass --delete.
    Restore(restore::RestoreArgs),
    /// Bring back a deleted file or directory. Never overwrites.
    Undelete(restore::UndeleteArgs),
    /// Show changed lines of a file, or changed names in a directory.
    Diff(diff::DiffArgs),
    /// Create, list and delete snapshots.
    #[command(subcommand)]
    Snapshot(manage::SnapshotCommand),
    /// Show how much space history uses, set its retention, or purge it.
    History(usage::HistoryArgs),
}

/// A command's arguments plus `--at`.
#[derive(clap::Args)]
pub(super) struct WithAt<T: clap::Args> {
    #[command(flatten)]
    pub args: T,
    #[arg(long, value_name = "WHEN", help = when::HELP)]
    at: Option<Moment>,
}

pub(super) fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Versions { access, json, author, path } => {
            connection::read(Location::find(&access, &[path])?, async |home, paths| {
                versions::print(home, &paths[0], json, author).await
            })
        }
        Command::Restore(args) => restore::restore(args),
        Command::Undelete(args) => restore::undelete(&args),
        Command::Diff(mut args) => {
            let location = Location::find(&args.access, from_ref(&args.path))?;
            let sync = location.folder_sync();
            connection::read(location, async |home, paths| {
                args.path.clone_from(&paths[0]);
                diff::run(home, &args, &sync).await
            })
        }
        Command::Snapshot(command) => manage::snapshot(command),
        Command::History(args) => usage::run(args),
    }
}

pub(super) fn ls(WithAt { mut args, at }: WithAt<LsArgs>) -> anyhow::Result<()> {
    if at.is_none() && !args.deleted {
        return with_paths(&args.access, args.path.as_slice(), Intent::Read, async |remote| {
            list::ls(remote, &args).await
        });
    }
    let location = Location::find_or_default(&args.access, args.path.take())?;
    connection::read(location, async |home, paths| {
        args.path = paths.first().cloned();
        match &at {
            Some(at) => list::ls(&past::enter(home, paths, at, &Terminal::default()).await?, &args).await,
            None => versions::print_deleted(home, &home.enter_all(paths).await?, &args).await,
        }
    })
}

pub(super) fn stat(WithAt { mut args, at }: WithAt<StatArgs>) -> anyhow::Result<()> {
    let Some(at) = at else {
        return with_paths(&args.access, &args.paths, Intent::Read, async |remote| list::stat(remote, &args).await);
    };
    connection::read(Location::find(&args.access, &args.paths)?, async |home, paths| {
        args.paths = paths.to_vec();
        list::stat(&past::enter(home, paths, &at, &Terminal::default()).await?, &args).await
    })
}

pub(super) fn get(WithAt { mut args, at }: WithAt<TransferArgs>) -> anyhow::Result<()> {
    let sources = args.paths.len().saturating_sub(1);
    let Some(at) = at else {
        let config = kfs_client::connect::load_config(&args.access.options())?;
        return connection::with_config(&config, &args.paths[..sources], Intent::Read, async |remote| {
            transfer::get(remote, &args, Some(&config)).await
        });
    };
    let location = Location::find(&args.access, &args.paths[..sources])?;
    // Ignore a configuration error here: a mount's login needs no configuration, and any other login reports the error.
    let config = args.recursive.then(|| location.config().ok().cloned()).flatten();
    connection::read(location, async |home, paths| {
        args.paths[..sources].clone_from_slice(paths);
        let tree = past::enter(home, paths, &at, &Terminal::default()).await?;
        transfer::get(&tree, &args, config.as_ref()).await
    })
}
