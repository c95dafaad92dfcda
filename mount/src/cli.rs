//! The command line of `kfs`: flags, prompts, printing and exit codes. The inner crates do the work.

mod account;
mod author;
mod bench;
mod connection;
mod doctor;
mod flush;
mod history;
mod list;
mod own_files;
mod recover;
mod share;
mod shell;
mod status;
mod sync;
mod terminal;
mod transfer;
mod warm;
mod watch;

use crate::location::spelling::Intent;
use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory, Parser, Subcommand};
use connection::{with_paths, with_remote, with_uploads};
use kfs_client::connect::{Access, load_config};
use kfs_engines::remote;
use kfs_engines::report::{Reporter, Work};
use proto::print::PrintError;
use std::ffi::OsString;
use std::process::ExitCode;
use std::slice::from_ref;

const MOUNT_HELP: &str = "To mount, run `kfs-mount [USER@HOST:PORT] DIR`. To unmount, run `umount DIR`.";

/// Work with files that kfs stores, without a mount.
#[derive(Parser)]
#[command(name = "kfs", version, max_term_width = 100, after_help = MOUNT_HELP)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Try kfs: run an embedded broker and a server, and mount DIR.
    Dev(crate::dev::DevArgs),
    #[command(flatten)]
    Account(account::Command),
    /// List a directory.
    Ls(history::WithAt<list::LsArgs>),
    /// Upload files or directories.
    Put(transfer::TransferArgs),
    /// Download files or directories.
    Get(history::WithAt<transfer::TransferArgs>),
    /// Keep a local folder equal to a remote directory, in both directions.
    Sync(sync::SyncArgs),
    /// Print changes to remote files as they happen.
    Watch(watch::WatchArgs),
    /// Remove files or, with -r, directories.
    Rm(RmArgs),
    /// Create directories.
    Mkdir(MkdirArgs),
    /// Move or rename.
    Mv(MvArgs),
    /// Show a file's attributes.
    Stat(history::WithAt<list::StatArgs>),
    /// Show the total size of a directory tree.
    Du(list::DuArgs),
    #[command(flatten)]
    History(history::Command),
    #[command(flatten)]
    Share(share::Command),
    /// Run UPLOAD, DOWNLOAD, DELETE, VIEW and EXIT commands, one per line.
    Shell(shell::ShellArgs),
    /// List or retrieve changes that mounts saved locally as conflicts.
    Recover(recover::RecoverArgs),
    /// Show the state and pending changes of a mount or a synced folder.
    Status(status::StatusArgs),
    /// Wait until all changes of a mount or a synced folder are durable. Exits with 1 if any is not.
    Flush(flush::FlushArgs),
    /// Download a tree into its mount's cache. Exits with 1 unless all of it is cached.
    Warm(warm::WarmArgs),
    /// Check FUSE, disk space, Kafka, the server and the credential. Exits with 1 on a problem.
    Doctor(doctor::DoctorArgs),
    /// Measure the speed of a mount or any other directory.
    Bench(bench::BenchArgs),
}

#[derive(clap::Args)]
struct RmArgs {
    #[command(flatten)]
    access: Access,
    /// Remove directories and their contents.
    #[arg(short, long)]
    recursive: bool,
    /// Remote paths.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

#[derive(clap::Args)]
struct MkdirArgs {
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
struct MvArgs {
    #[command(flatten)]
    access: Access,
    /// The remote path to move.
    from: OsString,
    /// A new name, or a directory to move into.
    to: OsString,
}

/// Runs `kfs` with these arguments, the program's name first. Exit codes: 0
/// done, 1 failed with a reason on stderr, 2 wrong usage.
pub fn main(args: Vec<OsString>) -> ExitCode {
    if let Some(code) =
        server::cli::manuals::generate_if_requested(&args, &[Args::command, crate::program::Args::command])
    {
        return code;
    }
    let args = match Args::try_parse_from(args).and_then(require_target).map_err(with_advice) {
        Ok(args) => args,
        Err(error) => {
            // A closed stdout is not an error.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };
    let done = match args.command {
        Command::Dev(args) => crate::dev::run(args),
        Command::Account(command) => account::run(command),
        Command::Status(args) => status::run(args),
        Command::Flush(args) => flush::run(&args),
        Command::Warm(args) => warm::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Bench(args) => bench::run(args),
        Command::Ls(args) => history::ls(args),
        Command::History(command) => history::run(command),
        Command::Share(command) => share::run(command),
        Command::Stat(args) => history::stat(args),
        Command::Du(args) => {
            with_paths(&args.access, from_ref(&args.path), Intent::Read, async |remote| list::du(remote, &args).await)
        }
        Command::Put(args) => transfer::put(&args),
        Command::Get(args) => history::get(args),
        Command::Sync(args) => sync::run(&args),
        Command::Watch(args) => {
            with_paths(&args.access, from_ref(&args.path), Intent::Read, async |remote| watch::run(remote, &args).await)
        }
        Command::Rm(args) => with_paths(&args.access, &args.paths, Intent::Change, async |remote| {
            for path in &args.paths {
                let progress = terminal::Terminal::new(!args.recursive).progress(Work::Entries("removing"));
                remote.remove_with_progress(path, args.recursive, &progress).await?;
            }
            Ok(())
        }),
        Command::Mkdir(args) => with_paths(&args.access, &args.paths, Intent::Create, async |remote| {
            for path in &args.paths {
                remote.mkdir(path, args.parents, 0o777 & !remote::umask()).await?;
            }
            Ok(())
        }),
        Command::Mv(args) => {
            with_paths(&args.access, &[args.from.clone(), args.to.clone()], Intent::Change, async |remote| {
                Ok(remote.rename(&args.from, &args.to).await?)
            })
        }
        Command::Recover(args) => {
            with_remote(args.access.clone(), async |remote| recover::recover(remote, &args).await)
        }
        Command::Shell(args) => {
            load_config(&args.access.options()).and_then(|config| with_uploads(&config, shell::run))
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if matches!(error.downcast_ref(), Some(PrintError::Closed)) => ExitCode::SUCCESS,
        Err(error) => {
            proto::errln!("kfs: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// clap's `num_args` would count the paths before and after an option separately.
fn require_target(args: Args) -> Result<Args, clap::Error> {
    match &args.command {
        Command::Put(transfer) | Command::Get(history::WithAt { args: transfer, .. }) if transfer.paths.len() < 2 => {
            Err(clap::Error::raw(ErrorKind::TooFewValues, "the target is missing; name it after the source\n"))
        }
        _ => Ok(args),
    }
}

/// Explains how to mount if the unknown command is `mount` or `umount`. clap itself would suggest `logout`.
fn with_advice(error: clap::Error) -> clap::Error {
    match error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).as_deref() {
        Some(name @ ("mount" | "umount" | "unmount")) => {
            Args::command().error(ErrorKind::InvalidSubcommand, format!("kfs has no command '{name}'. {MOUNT_HELP}"))
        }
        _ => error,
    }
}
