//! The commands for versions, snapshots and retention.

mod diff;
mod manage;
mod purge;
mod restore;
mod retention;
mod scope;
mod usage;
mod versions;

pub(super) use versions::print_deleted;

use super::connection;
use crate::location::Location;
use kfs_base::escape::shown;
use kfs_client::connect::Access;
use kfs_engines::error::Result;
use kfs_engines::history::glob;
use std::ffi::OsString;
use std::slice::from_ref;

const PATH_HELP: &str = "A local path in a mount or synced folder, or a remote path";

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

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Versions { access, json, author, path } => {
            connection::read(Location::for_history(&access, &[path])?, async |home, paths| {
                for path in glob::expand(home, paths, &[None]).await? {
                    if !json && path != paths[0] {
                        kfs_base::outln!("{}:", shown(&path))?;
                    }
                    versions::print(home, &path, json, author).await?;
                }
                Ok(())
            })
        }
        Command::Restore(args) => restore::restore(args),
        Command::Undelete(args) => restore::undelete(&args),
        Command::Diff(mut args) => {
            let location = Location::for_history(&args.access, from_ref(&args.path))?;
            let mut sync = location.nearest_folder_sync();
            if args.to.is_none() {
                sync = crate::sync::stopped::catch_up(sync, &location)?;
            }
            connection::read(location, async |home, paths| {
                args.path.clone_from(&paths[0]);
                diff::run(home, &args, &sync).await
            })
        }
        Command::Snapshot(command) => manage::snapshot(command),
        Command::History(args) => usage::run(args),
    }
}
