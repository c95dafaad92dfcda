//! `kfs status [DIR]`: prints the status that running mounts report over their control sockets.

mod mount;

use crate::location::{Origin, is_inside};
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_client::{set_aside, unheld_journals};
use kfs_daemon::mounted::MountStatus;
use kfs_daemon::program::{MOUNT_RETRY_INTERVAL, journal_dir};
use kfs_engines::error::{Context, Kind, Result, bail};
use kfs_sync::status::Report;
use kfs_sync::status::path::PathState;
use kfs_sys::control::waiting::{self, WaitingMount};
use kfs_sys::control::{self, Connection};
use serde::Deserialize;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a mount's process may take to exit after it stops replying.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(super) struct StatusArgs {
    /// Print one line of JSON per mount. Without a path, it lists all your mounts.
    #[arg(long)]
    json: bool,
    /// With --json and no path, also print one line per synced folder.
    #[arg(long, requires = "json", conflicts_with = "dir")]
    folders: bool,
    /// Show all your mounts and synced folders.
    #[arg(short, long, conflicts_with = "dir")]
    all: bool,
    /// Also show journals, caches, rates, shares, ignored paths and the programs that use a mount.
    #[arg(short, long)]
    verbose: bool,
    /// A mount or a synced folder, or a path in one; a file of a synced folder gets one line [default: the current one, or else all].
    dir: Option<PathBuf>,
}

pub(super) fn run(mut args: StatusArgs) -> Result<()> {
    if args.dir.is_none() && !args.all && !args.json && is_inside() {
        args.dir = Some(".".into());
    }
    let mut waiting = waiting::all();
    if let Some(dir) = &args.dir {
        let dir = std::path::absolute(dir)?;
        waiting.retain(|waits| waits.mountpoint == dir);
    }
    let given = args.dir.clone();
    // Keep a path that is in no mount or synced folder: it may have a detached mount, or be a synced folder's copy.
    if let Some(dir) = args.dir.as_mut().filter(|_| waiting.is_empty())
        && let Some(origin) = Origin::containing(dir).ok().flatten().or_else(|| folder_above(dir))
    {
        origin.dir().clone_into(dir);
    }
    let connections = match &args.dir {
        Some(_) if !waiting.is_empty() => Vec::new(),
        Some(dir) => match control::connect_for(dir) {
            Err(error) if !matches!(error, control::ControlError::Mute(_)) => {
                let report = kfs_sync::status::read(dir)?.ok_or(error)?;
                return print_path(dir, given.as_deref().unwrap_or(dir), report, &args);
            }
            connection => vec![connection?],
        },
        None => control::connect_all(),
    };
    // Scripts expect a mount in each line of JSON.
    let lists_folders = args.dir.is_none() && (!args.json || args.folders);
    let folders = if lists_folders { super::sync::folders::reports() } else { Vec::new() };
    for (_, report) in &folders {
        match report {
            Ok(report) => print_folder(report, &args)?,
            Err(error) => kfs_base::errln!("kfs: {error:#}"),
        }
    }
    let unresponsive = if args.dir.is_none() { control::mute(&connections)? } else { Vec::new() };
    if connections.is_empty() && unresponsive.is_empty() && waiting.is_empty() && folders.is_empty() && !args.json {
        outln!("no kfs mount of yours is running")?;
    }
    if args.dir.is_none() && !args.json {
        // An unreadable journal directory must not prevent listing the mounts.
        if let Some(Err(error)) = journal_dir().map(|dir| print_leftovers(&dir)) {
            if matches!(error.kind(), Kind::Output { .. }) {
                return Err(error);
            }
            kfs_base::errln!("kfs: {error:#}");
        }
    }
    for waits in &waiting {
        let WaitingMount { source, mountpoint, pid, why } = waits;
        let mountpoint = mountpoint.display();
        match args.json {
            true => outln!(
                "{}",
                json!({ "mountpoint": mountpoint.to_string(), "source": source, "pid": pid, "mounted": false, "waits": why })
            )?,
            false => outln!(
                "{source} on {mountpoint} (pid {pid})\n  not mounted yet; retrying every {} s: {why}",
                MOUNT_RETRY_INTERVAL.as_secs()
            )?,
        }
    }
    let mut failed = None;
    for dir in unresponsive {
        kfs_base::errln!("kfs: {}", control::unresponsive(dir, &[rustix::process::geteuid().as_raw()]));
    }
    for mut connection in connections {
        match show(&mut connection, &args) {
            Ok(text) => outln!("{text}")?,
            // A mount may exit while all mounts are being listed.
            Err(_) if args.dir.is_none() && connection.wait_for_end(EXIT_TIMEOUT) => {}
            Err(error) => failed = Some(error),
        }
    }
    failed.map_or(Ok(()), Err)
}

/// The synced folder of a path that is missing, or that a symlink leads out of it.
fn folder_above(path: &Path) -> Option<Origin> {
    let path = std::path::absolute(path).ok()?;
    let mut parents = path.ancestors().take_while(|path| path.file_name().is_some()).filter_map(Path::parent);
    let origin = parents.find_map(|above| Origin::containing(above).ok()?)?;
    matches!(origin, Origin::Folder { .. }).then_some(origin)
}

/// A directory that sync does not leave out gets the status of its folder.
fn print_path(dir: &Path, given: &Path, mut report: Report, args: &StatusArgs) -> Result<()> {
    let inner = super::sync::path_in(dir, given)?;
    if inner.as_os_str().is_empty() || given == Path::new(".") {
        return print_folder(&report, args);
    }
    report.path = super::sync::stopped::path_status(dir, &inner, &report)?;
    let is_dir = dir.join(&inner).symlink_metadata().is_ok_and(|meta| meta.is_dir());
    match &report.path {
        None => bail!("cannot find {} in the folder {}", shown(&inner), shown(dir)),
        Some(status) if !args.json && (!is_dir || status.state == PathState::Ignored) => Ok(outln!("{status}")?),
        Some(_) => print_folder(&report, args),
    }
}

fn print_folder(report: &Report, args: &StatusArgs) -> Result<()> {
    Ok(outln!("{}", if args.json { serde_json::to_string(report)? } else { report.text(args.verbose) })?)
}

/// Reports the journals and conflicts that earlier mounts have left in `dir`.
fn print_leftovers(dir: &Path) -> Result<()> {
    let context = || format!("cannot look for journals in {}", dir.display());
    for journal in unheld_journals(dir).with_context(context)? {
        outln!(
            "an earlier mount may have left unsent changes in {}; the next mount of the same user sends them",
            journal.display()
        )?;
    }
    match set_aside(dir).with_context(context)?.len() {
        0 => {}
        changes => outln!("{changes} changes were not applied and are saved locally; list them with `kfs recover`")?,
    }
    Ok(())
}

fn show(connection: &mut Connection, args: &StatusArgs) -> Result<String> {
    let place = control::mounted_at(connection)?;
    let status = connection.status()?;
    let hello = connection.hello();
    let mountpoint = place.as_ref().map_or_else(|| hello.mountpoint.clone(), |place| place.display().to_string());
    let replaced = place.iter().flat_map(|_| control::connect_replaced(hello));
    let replaced = Vec::from_iter(replaced.map(|earlier| earlier.hello().pid));
    if args.json {
        let whole = json!({ "mountpoint": mountpoint, "source": hello.source, "pid": hello.pid,
            "mounted": place.is_some(), "status": status, "replaced_pids": replaced });
        return Ok(whole.to_string());
    }
    let status = MountStatus::deserialize(status).context("cannot read the mount's status; pass --json to see it")?;
    let title = format!("{} on {} (pid {})", hello.source, mountpoint, hello.pid);
    let is_served = hello.is_served;
    let mut share_space = Vec::new();
    // A mount of another release cannot tell.
    if hello.is_this_release() && place.is_some() && status.client.offline_ms.is_none() {
        share_space = connection.share_space().ok().and_then(|space| Vec::deserialize(space).ok()).unwrap_or_default();
    }
    Ok(mount::Summary { title, status, share_space, place, is_served, replaced }.text(args.verbose))
}
