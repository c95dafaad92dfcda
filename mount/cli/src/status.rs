//! `kfs status [DIR]`: prints the status that running mounts report over their control sockets.

use super::list::format_utc;
use crate::location::Origin;
use anyhow::Context;
use indicatif::BinaryBytes;
use kfs_base::outln;
use kfs_base::print::PrintError;
use kfs_client::conflicts::{Conflicts, ListedConflict};
use kfs_client::{ClientStatus, JournalStatus, set_aside, unheld_journals};
use kfs_daemon::mounted::MountStatus;
use kfs_daemon::program::{MOUNT_RETRY_INTERVAL, journal_dir};
use kfs_fs::MemoryCacheStatus;
use kfs_fs::disk_cache::DiskCacheStatus;
use kfs_sys::control::waiting::{self, WaitingMount};
use kfs_sys::control::{self, Connection};
use proto::Time;
use serde::Deserialize;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a mount's process may take to exit after it stops replying.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(super) struct StatusArgs {
    /// Print one line of JSON per mount.
    #[arg(long)]
    json: bool,
    /// With --json and no path, also print one line per synced folder.
    #[arg(long, requires = "json", conflicts_with = "dir")]
    folders: bool,
    /// A mount or a synced folder, or a path in one [default: all your mounts and synced folders].
    dir: Option<PathBuf>,
}

pub(super) fn run(mut args: StatusArgs) -> anyhow::Result<()> {
    let mut waiting = waiting::all();
    if let Some(dir) = &args.dir {
        let dir = std::path::absolute(dir)?;
        waiting.retain(|waits| waits.mountpoint == dir);
    }
    // Keep a path that is in no mount or synced folder: it may have a detached mount, or be a synced folder's copy.
    if let Some(dir) = args.dir.as_mut().filter(|_| waiting.is_empty())
        && let Ok(Some(origin)) = Origin::containing(dir)
    {
        origin.dir().clone_into(dir);
    }
    let connections = match &args.dir {
        Some(_) if !waiting.is_empty() => Vec::new(),
        Some(dir) => match control::connect_for(dir) {
            Err(error) if !matches!(error, control::ControlError::Mute(_)) => {
                outln!("{}", kfs_sync::status::describe(dir, args.json)?.ok_or(error)?)?;
                return Ok(());
            }
            connection => vec![connection?],
        },
        None => control::connect_all(),
    };
    // Scripts expect a mount in each line of JSON.
    if args.dir.is_none() && (!args.json || args.folders) {
        for (_, report) in super::sync::folders::reports() {
            match report {
                Ok(report) if args.json => outln!("{}", serde_json::to_string(&report)?)?,
                Ok(report) => outln!("{}", report.headline())?,
                Err(error) => kfs_base::errln!("kfs: {error:#}"),
            }
        }
    }
    let unresponsive = if args.dir.is_none() { control::mute(&connections)? } else { Vec::new() };
    if connections.is_empty() && unresponsive.is_empty() && waiting.is_empty() && !args.json {
        outln!("no kfs mount of yours is running")?;
    }
    if args.dir.is_none() && !args.json {
        // An unreadable journal directory must not prevent listing the mounts.
        if let Some(Err(error)) = journal_dir().map(|dir| print_leftovers(&dir)) {
            if error.is::<PrintError>() {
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
        kfs_base::errln!("kfs: {}", control::ControlError::Mute(dir));
    }
    for mut connection in connections {
        match show(&mut connection, args.json) {
            Ok(text) => outln!("{text}")?,
            // A mount may exit while all mounts are being listed.
            Err(_) if args.dir.is_none() && connection.wait_for_end(EXIT_TIMEOUT) => {}
            Err(error) => failed = Some(error),
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Reports the journals and conflicts that earlier mounts have left in `dir`.
fn print_leftovers(dir: &Path) -> anyhow::Result<()> {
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

/// Also returns whether to check the shares: only for the text form, if the mount is attached and online.
fn show(connection: &mut Connection, as_json: bool) -> anyhow::Result<String> {
    let place = control::mounted_at(connection)?;
    let status = connection.status()?;
    let hello = connection.hello();
    let mountpoint = place.as_ref().map_or_else(|| hello.mountpoint.clone(), |place| place.display().to_string());
    let replaced = place.iter().flat_map(|_| control::connect_replaced(hello));
    let replaced = Vec::from_iter(replaced.map(|earlier| earlier.hello().pid));
    if as_json {
        let whole = json!({ "mountpoint": mountpoint, "source": hello.source, "pid": hello.pid,
            "mounted": place.is_some(), "status": status, "replaced_pids": replaced });
        return Ok(whole.to_string());
    }
    let status = MountStatus::deserialize(status).context("cannot read the mount's status; pass --json to see it")?;
    let mut lines = vec![format!("{} on {} (pid {})", hello.source, mountpoint, hello.pid)];
    for pid in replaced {
        lines.push(format!("  the earlier mount (pid {pid}) still serves what programs had open in it"));
    }
    if place.is_none() && hello.is_served {
        lines.push("  unmounted or replaced; ends when no program uses it any more".to_owned());
    } else if place.is_none() {
        lines.push("  unmounted, sending pending changes in the background".to_owned());
    }
    lines.extend([connection_line(&status), pending_line(&status)]);
    lines.extend(status.unsent.iter().map(|unsent| format!("    {}", unsent.what)));
    lines.extend(status.failed_calls.iter().map(|call| format!("  a failed call {call}")));
    lines.extend(status.losses.iter().map(|loss| format!("  LOSS: {loss}")));
    lines.extend(status.conflicts.iter().flat_map(conflict_lines));
    lines.extend(storage_lines(&status));
    if let Some(last_error) = &status.client.last_trouble {
        let ago = indicatif::HumanDuration(Duration::from_millis(last_error.ago_ms));
        lines.push(format!("  last error, {ago} ago: {}", last_error.what));
    }
    for share in &status.shares {
        let [path, access] = [&share.path, &share.access].map(kfs_base::escape::shown);
        let state = if is_share_online(&status, &share.client) { "online" } else { "OFFLINE" };
        lines.push(format!("  share {path} ({access}): {state}, {} pending requests", share.client.unanswered));
    }
    lines.extend(status.suspensions.iter().map(|message| format!("  {message}")));
    lines.extend(kfs_client::kafka::status_lines(&status.kafka));
    lines.extend(status.used_by.iter().map(|user| format!("  used by {user}")));
    lines.extend(speed_lines(&status).iter().map(|line| format!("  {line}")));
    Ok(lines.join("\n"))
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

fn pending_line(status: &MountStatus) -> String {
    let clients = || status.shares.iter().map(|share| &share.client).chain([&status.client]);
    let requests: usize = clients().map(|client| client.unanswered).sum();
    // In mounts without `pending_bytes`, written content counts as dirty during its upload too.
    let upload_bytes = clients().map(|client| client.upload_bytes).sum();
    let bytes = BinaryBytes(status.pending_bytes.unwrap_or(status.dirty_bytes.max(upload_bytes)));
    let oldest = status.client.oldest_unanswered_ms.map(|age| format!(" (the oldest for {:.1} s)", seconds(age)));
    format!("  pending: {requests} requests{}, {bytes} of written content", oldest.unwrap_or_default())
}

fn storage_lines(status: &MountStatus) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(JournalStatus { path, bytes, max_bytes, entries, broken }) = &status.client.journal {
        let [bytes, max_bytes] = [*bytes, *max_bytes].map(BinaryBytes);
        lines.push(format!("  journal: {entries} requests, {bytes} of {max_bytes}, in {}", path.display()));
        lines.extend(broken.iter().map(|why| format!("  the journal does not work: {why}")));
    } else {
        lines.push("  no journal: close() waits for the server".to_owned());
    }
    if let Some(DiskCacheStatus { dir, bytes, max_bytes, hits, misses, broken }) = &status.disk_cache {
        let [bytes, max_bytes] = [*bytes, *max_bytes].map(BinaryBytes);
        let reads = hits + misses;
        lines.push(format!("  disk cache: {bytes} of {max_bytes}, in {}; had {hits} of {reads} pieces", dir.display()));
        lines.extend(broken.iter().map(|why| format!("  cannot write to the disk cache: {why}")));
    }
    lines
}

fn speed_lines(status: &MountStatus) -> Vec<String> {
    let Some(speed) = &status.speed else { return Vec::new() };
    let mut lines = Vec::from(speed.lines(status.bwlimit));
    let MemoryCacheStatus { hits, misses, max_bytes } = status.memory_cache;
    let reads = hits + misses;
    let size = BinaryBytes(max_bytes as u64);
    let percent = (100 * hits).checked_div(reads).map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    lines.push(format!("memory cache: hit in {hits} of {reads} reads{percent}; holds up to {size}"));
    lines
}

fn connection_line(status: &MountStatus) -> String {
    let offline = status.client.offline_ms.map(seconds);
    let heard = seconds(status.client.last_heard_ms);
    let effect = if status.login_refused {
        "the server refuses this mount's login, so operations fail"
    } else if status.serving_stale {
        "cached data is readable but may be stale, and other operations wait"
    } else if offline.is_some() {
        "operations wait for the server, even on cached files"
    } else {
        return format!("  online; last heard from the server {heard:.1} s ago");
    };
    format!("  OFFLINE for {:.0} s: {effect}", offline.unwrap_or(heard))
}

/// An idle share notices an outage later than the mount, so it must have heard from the server since that began.
fn is_share_online(status: &MountStatus, share: &ClientStatus) -> bool {
    share.offline_ms.is_none()
        && !status.login_refused
        && status.client.offline_ms.is_none_or(|offline_ms| share.last_heard_ms < offline_ms)
}

fn conflict_lines(Conflicts { listed, unlisted }: &Conflicts) -> Vec<String> {
    let count = listed.len() + unlisted;
    if count == 0 {
        return Vec::new();
    }
    let mut lines =
        vec![format!("  conflicts: {count}; these changes were not applied, and `kfs recover` retrieves them")];
    lines.extend((*unlisted > 0).then(|| format!("    {unlisted} are not shown here")));
    lines.extend(
        listed
            .iter()
            .map(|ListedConflict { time, what }| format!("    {}  {what}", format_utc(Time { secs: *time, nanos: 0 }))),
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_that_was_silent_during_the_mounts_outage_is_offline() {
        let is_online = |mount_offline_ms: Option<u64>, share_heard_ms: u64| {
            let share = ClientStatus { last_heard_ms: share_heard_ms, ..Default::default() };
            let status = MountStatus::deserialize(json!({ "client": { "offline_ms": mount_offline_ms } })).unwrap();
            is_share_online(&status, &share)
        };
        assert!(is_online(None, 9000));
        assert!(!is_online(Some(5000), 9000));
        // Only the home's partition has failed.
        assert!(is_online(Some(5000), 100));
    }
}
