//! The command line of `kfs`: flags, prompts, printing and exit codes. The inner crates do the work.

mod account;
mod autostart;
mod bench;
mod compare;
mod connection;
mod copy;
mod dev;
mod doctor;
mod edit;
mod failure;
mod filter_flags;
mod find;
mod flush;
mod help;
mod hints;
mod history;
mod list;
mod location;
mod other_tools;
mod own_files;
mod read;
mod recover;
mod remove;
mod share;
mod shell;
mod space;
mod status;
mod sync;
mod terminal;
mod transfer;
mod transfer_flags;
mod warm;
mod watch;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, CommandFactory, FromArgMatches, Parser, Subcommand};
use location::{Intent, Location};
use read::WithAt;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

const MOUNT_HELP: &str = "To mount, run `kfs-mount [USER@HOST:PORT] DIR`. To unmount, run `umount DIR`.\n\
    A path into a mount or synced folder can stand for its remote path. kfs:///PATH is always remote.";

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
    #[command(disable_help_flag = true, arg = long_help_flag())]
    Ls(WithAt<list::LsArgs>),
    /// Search a tree by name, type, size or time.
    Find(WithAt<find::FindArgs>),
    /// Print the content of files.
    Cat(WithAt<read::CatArgs>),
    /// Upload files or directories.
    Put(transfer::PutArgs),
    /// Download files or directories.
    Get(WithAt<transfer::GetArgs>),
    /// List the paths that differ between a local and a remote tree. Exits with 1 if any does, and 2 on a failure.
    Compare(compare::CompareArgs),
    /// Keep a local folder equal to a remote directory, in both directions.
    Sync(sync::SyncArgs),
    /// Print changes to remote files as they happen.
    Watch(watch::WatchArgs),
    /// Remove files or, with -r, directories.
    Rm(remove::RmArgs),
    /// Create directories.
    Mkdir(edit::MkdirArgs),
    /// Copy remote files or, with -r, directories.
    Cp(WithAt<copy::CpArgs>),
    /// Move or rename.
    Mv(edit::MvArgs),
    /// Show a file's attributes.
    Stat(WithAt<list::StatArgs>),
    /// Show the total size of a directory tree.
    #[command(disable_help_flag = true, arg = long_help_flag())]
    Du(WithAt<space::DuArgs>),
    /// Show your quota, and the space that your files, shares and history take.
    #[command(disable_help_flag = true, arg = long_help_flag())]
    Df(space::DfArgs),
    #[command(flatten)]
    History(history::Command),
    #[command(flatten)]
    Share(share::Command),
    /// Browse and transfer files at a prompt, or run such commands from a script.
    Shell(shell::ShellArgs),
    /// List or retrieve changes that mounts saved locally as conflicts.
    Recover(recover::RecoverArgs),
    /// Mount a directory at boot, or sync a folder at login. It uses the saved login.
    #[command(subcommand)]
    Autostart(autostart::Command),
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

/// Runs `kfs`, `kfs-mount`, or the helper for mount(8) or umount(8), depending on the program's name. Both binaries
/// call this function, so a link with another name provides any of these programs.
pub fn main() -> ExitCode {
    // SAFETY: every command loads its configuration before it starts a thread that calls a C library.
    unsafe { kfs_config::ticket_cache::enable() };
    kfs_config::enable_reloading();
    kfs_sys::signals::survive_file_size_limit();
    let args: Vec<OsString> = std::env::args_os().collect();
    let name = args.first().map(Path::new).and_then(Path::file_name);
    let is_kfs = name.is_some_and(|name| name == "kfs") && kfs_sys::helper::called_as(&args).is_none();
    if is_kfs { run(args) } else { kfs_daemon::program::main(args) }
}

/// Runs `kfs` with these arguments, the program's name first. Exit codes: 0
/// done, 1 failed with a reason on stderr, 2 wrong usage. `failure.rs` has the detailed ones.
fn run(args: Vec<OsString>) -> ExitCode {
    if let Some(code) =
        server::cli::manuals::generate_if_requested(&args, &[command, kfs_daemon::program::Args::command])
    {
        return code;
    }
    // These commands bypass the main parser, which would offer them in completions.
    if args.get(1).is_some_and(|name| name == kfs_client::lending::helper::COMMAND) {
        return failure::conclude(kfs_client::lending::helper::run(&args[2..]).map_err(Into::into), false);
    }
    if args.get(1).is_some_and(|name| name == "serve-python") {
        return failure::conclude(kfs_library::python::serve(&args[1..]), false);
    }
    let args = match parse(args) {
        Ok(args) => args,
        Err(error) => {
            // A closed stdout is not an error.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };
    let is_comparison = matches!(args.command, Command::Compare(_));
    let done = match args.command {
        Command::Dev(args) => crate::dev::run(args),
        Command::Account(command) => account::run(command),
        Command::Autostart(command) => autostart::run(&command),
        Command::Status(args) => status::run(args),
        Command::Flush(args) => flush::run(&args),
        Command::Warm(args) => warm::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Bench(args) => bench::run(args),
        Command::Ls(args) => read::ls(args),
        Command::Find(args) => read::find(args),
        Command::Cat(args) => read::cat(args),
        Command::Compare(args) => compare::run(&args),
        Command::Cp(args) => copy::run(args),
        Command::History(command) => history::run(command),
        Command::Share(command) => share::run(command),
        Command::Stat(args) => read::stat(args),
        Command::Du(args) => read::du(args),
        Command::Df(args) => space::df(&args),
        Command::Put(args) => transfer::put(&args),
        Command::Get(args) => read::get(args),
        Command::Sync(args) => sync::run(&args),
        Command::Watch(args) => watch::run(args),
        Command::Rm(args) => remove::run(&args),
        Command::Mkdir(args) => edit::mkdir(&args),
        Command::Mv(args) => edit::mv(&args),
        Command::Recover(args) => Location::resolve(&args.access, &[], Intent::Read).and_then(|location| {
            connection::with_cleanup(location, async |remote, _| recover::recover(remote, &args).await, async || {})
        }),
        Command::Shell(args) => shell::run(&args),
    };
    failure::conclude(done, is_comparison)
}

/// The command line with its help.
fn command() -> clap::Command {
    help::decorate(Args::command())
}

/// `--help` for the commands in which `-h` means human-readable sizes.
fn long_help_flag() -> Arg {
    Arg::new("help").long("help").action(ArgAction::Help).help("Print help")
}

fn parse(words: Vec<OsString>) -> Result<Args, clap::Error> {
    let words = find::with_long_flags(words);
    let matches = command().try_get_matches_from(&words).map_err(|error| other_tools::explain(error, &words))?;
    transfer_flags::check_clusters(&words[1..]).map_err(|text| command().error(ErrorKind::ArgumentConflict, text))?;
    failure::choose_format(&matches);
    let args = Args::from_arg_matches(&matches)?;
    let name = match &args.command {
        Command::Ls(ls) if ls.args.asks_for_help() => "ls",
        Command::Du(du) if du.args.asks_for_help() => "du",
        _ => return Ok(args),
    };
    parse(["kfs", name, "--help"].map(OsString::from).into())
}
