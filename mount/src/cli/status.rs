//! `kfs status [DIR]`: prints the status that running mounts report over their control sockets.

use super::displaced;
use super::list::format_utc;
use crate::location::Origin;
use crate::program::{MOUNT_RETRY_INTERVAL, journal_dir};
use anyhow::Context;
use kfs_client::conflicts::{Conflicts, ListedConflict};
use kfs_client::speed::Speed;
use kfs_client::{set_aside, unheld_journals};
use kfs_sync::status::{Phase, Report};
use kfs_sys::control::waiting::{self, WaitingMount};
use kfs_sys::control::{self, Connection};
use kfs_sys::rate::Rate;
use proto::Time;
use proto::outln;
use proto::print::PrintError;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a mount's process may take to exit after it stops replying.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Limits the check of the shares, because the status must also appear during an outage.
const SHARE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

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
                check_folder_shares(dir, args.json);
                return Ok(());
            }
            connection => vec![connection?],
        },
        None => control::connect_all(),
    };
    // Scripts expect a mount in each line of JSON.
    if args.dir.is_none() && (!args.json || args.folders) {
        for (dir, report) in super::sync::folders::reports() {
            match report {
                Ok(report) if args.json => outln!("{}", serde_json::to_string(&report)?)?,
                Ok(report) => outln!("{}", report.headline())?,
                Err(error) => proto::errln!("kfs: {error:#}"),
            }
            check_folder_shares(&dir, args.json);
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
            proto::errln!("kfs: {error:#}");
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
        proto::errln!("kfs: {}", control::ControlError::Mute(dir));
    }
    for mut connection in connections {
        match show(&mut connection, args.json) {
            Ok((text, is_online)) => {
                outln!("{text}")?;
                if is_online && !args.json {
                    displaced::warn(&displaced::in_mount(connection, SHARE_CHECK_TIMEOUT).unwrap_or_default());
                }
            }
            // A mount may exit while all mounts are being listed.
            Err(_) if args.dir.is_none() && connection.wait_for_end(EXIT_TIMEOUT) => {}
            Err(error) => failed = Some(error),
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Monitors poll the JSON form, so that sends no requests.
fn check_folder_shares(dir: &Path, is_json: bool) {
    let is_online = |report: Report| !matches!(report.state, Phase::Stopped | Phase::Offline);
    if !is_json && kfs_sync::status::read(dir).ok().flatten().is_some_and(is_online) {
        displaced::warn(&displaced::in_folder(dir, SHARE_CHECK_TIMEOUT).unwrap_or_default());
    }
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

/// Also returns whether the mount is attached and online.
fn show(connection: &mut Connection, as_json: bool) -> anyhow::Result<(String, bool)> {
    let place = control::mounted_at(connection)?;
    let status = connection.status()?;
    let hello = connection.hello();
    let mountpoint = place.as_ref().map_or_else(|| hello.mountpoint.clone(), |place| place.display().to_string());
    let replaced = place.iter().flat_map(|_| control::connect_replaced(hello));
    let replaced = Vec::from_iter(replaced.map(|earlier| earlier.hello().pid));
    let is_online = place.is_some() && status["client"]["offline_ms"].is_null() && status["login_refused"] != true;
    if as_json {
        let whole = json!({ "mountpoint": mountpoint, "source": hello.source, "pid": hello.pid,
            "mounted": place.is_some(), "status": status, "replaced_pids": replaced });
        return Ok((whole.to_string(), is_online));
    }
    let client = &status["client"];
    let number = |value: &Value| value.as_u64().unwrap_or(0);
    let shares = || status["shares"].as_array().into_iter().flatten();
    let total = |key: &str| number(&client[key]) + shares().map(|share| number(&share["client"][key])).sum::<u64>();
    // Mounts of 0.1.3 and earlier lack the key. Their written content counts as dirty during its upload too.
    let pending_bytes = status["pending_bytes"].as_u64();
    let pending_bytes = pending_bytes.unwrap_or_else(|| number(&status["dirty_bytes"]).max(total("upload_bytes")));
    let seconds = |value: &Value| number(value) as f64 / 1000.0;
    let mut lines = vec![format!("{} on {} (pid {})", hello.source, mountpoint, hello.pid)];
    for pid in replaced {
        lines.push(format!("  the earlier mount (pid {pid}) still serves what programs had open in it"));
    }
    if place.is_none() && hello.is_served {
        lines.push("  unmounted or replaced; ends when no program uses it any more".to_owned());
    } else if place.is_none() {
        lines.push("  unmounted, sending pending changes in the background".to_owned());
    }
    lines.push(connection_line(&status));
    lines.push(format!(
        "  pending: {} requests{}, {} of written content",
        total("unanswered"),
        match &client["oldest_unanswered_ms"] {
            Value::Null => String::new(),
            age => format!(" (the oldest for {:.1} s)", seconds(age)),
        },
        indicatif::BinaryBytes(pending_bytes),
    ));
    for unsent in status["unsent"].as_array().into_iter().flatten() {
        lines.push(format!("    {}", unsent["what"].as_str().unwrap_or("?")));
    }
    for call in status["failed_calls"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        lines.push(format!("  a failed call {call}"));
    }
    for loss in status["losses"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        lines.push(format!("  LOSS: {loss}"));
    }
    lines.extend(conflict_lines(&status["conflicts"]));
    match &client["journal"] {
        Value::Null => lines.push("  no journal: close() waits for the server".to_owned()),
        journal => {
            lines.push(format!(
                "  journal: {} requests, {} of {}, in {}",
                number(&journal["entries"]),
                indicatif::BinaryBytes(number(&journal["bytes"])),
                indicatif::BinaryBytes(number(&journal["max_bytes"])),
                journal["path"].as_str().unwrap_or("?")
            ));
            if let Some(why) = journal["broken"].as_str() {
                lines.push(format!("  the journal does not work: {why}"));
            }
        }
    }
    if let disk_cache @ Value::Object(_) = &status["tier"] {
        let (hits, misses) = (number(&disk_cache["hits"]), number(&disk_cache["misses"]));
        lines.push(format!(
            "  disk cache: {} of {}, in {}; had {hits} of {} pieces",
            indicatif::BinaryBytes(number(&disk_cache["bytes"])),
            indicatif::BinaryBytes(number(&disk_cache["max_bytes"])),
            disk_cache["dir"].as_str().unwrap_or("?"),
            hits + misses
        ));
        if let Some(why) = disk_cache["broken"].as_str() {
            lines.push(format!("  cannot write to the disk cache: {why}"));
        }
    }
    if let last_error @ Value::Object(_) = &client["last_trouble"] {
        let ago = indicatif::HumanDuration(Duration::from_millis(number(&last_error["ago_ms"])));
        lines.push(format!("  last error, {ago} ago: {}", last_error["what"].as_str().unwrap_or("?")));
    }
    for share in shares() {
        let [path, access] = ["path", "access"].map(|key| kfs_sys::text::shown(share[key].as_str().unwrap_or("?")));
        let state = if is_share_online(&status, share) { "online" } else { "OFFLINE" };
        lines.push(format!(
            "  share {path} ({access}): {state}, {} pending requests",
            number(&share["client"]["unanswered"])
        ));
    }
    lines.extend(kfs_client::kafka::status_lines(&status["kafka"]));
    for user in status["used_by"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        lines.push(format!("  used by {user}"));
    }
    lines.extend(speed_lines(&status).iter().map(|line| format!("  {line}")));
    Ok((lines.join("\n"), is_online))
}

/// Mounts of 0.1.2 and earlier do not report their speed.
fn speed_lines(status: &Value) -> Vec<String> {
    let Ok(speed) = Speed::deserialize(&status["speed"]) else { return Vec::new() };
    let mut lines = Vec::from(speed.lines(Rate::deserialize(&status["bwlimit"]).unwrap_or_default()));
    let [hits, misses, max_bytes] =
        ["hits", "misses", "max_bytes"].map(|key| status["memory_cache"][key].as_u64().unwrap_or(0));
    let (reads, size) = (hits + misses, indicatif::BinaryBytes(max_bytes));
    let percent = (100 * hits).checked_div(reads).map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    lines.push(format!("memory cache: hit in {hits} of {reads} reads{percent}; holds up to {size}"));
    lines
}

fn connection_line(status: &Value) -> String {
    let seconds = |key: &str| status["client"][key].as_f64().map(|ms| ms / 1000.0);
    let (offline, heard) = (seconds("offline_ms"), seconds("last_heard_ms").unwrap_or(0.0));
    let effect = if status["login_refused"] == true {
        "the server refuses this mount's login, so operations fail"
    } else if status["serving_stale"] == true {
        "cached data is readable but may be stale, and other operations wait"
    } else if offline.is_some() {
        "operations wait for the server, even on cached files"
    } else {
        return format!("  online; last heard from the server {heard:.1} s ago");
    };
    format!("  OFFLINE for {:.0} s: {effect}", offline.unwrap_or(heard))
}

/// An idle share notices an outage later than the mount, so it must have heard from the server since that began.
fn is_share_online(status: &Value, share: &Value) -> bool {
    let heard_ms = share["client"]["last_heard_ms"].as_u64().unwrap_or(0);
    share["client"]["offline_ms"].is_null()
        && status["login_refused"] != true
        && status["client"]["offline_ms"].as_u64().is_none_or(|offline_ms| heard_ms < offline_ms)
}

fn conflict_lines(conflicts: &Value) -> Vec<String> {
    let Conflicts { listed, unlisted } = Conflicts::deserialize(conflicts).unwrap_or_default();
    let count = listed.len() + unlisted;
    if count == 0 {
        return Vec::new();
    }
    let mut lines =
        vec![format!("  conflicts: {count}; these changes were not applied, and `kfs recover` retrieves them")];
    lines.extend((unlisted > 0).then(|| format!("    {unlisted} are not shown here")));
    lines.extend(
        listed
            .into_iter()
            .map(|ListedConflict { time, what }| format!("    {}  {what}", format_utc(Time { secs: time, nanos: 0 }))),
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_that_was_silent_during_the_mounts_outage_is_offline() {
        let is_online = |mount_offline_ms: Option<u64>, share_heard_ms: u64| {
            let share = json!({ "client": { "offline_ms": null, "last_heard_ms": share_heard_ms } });
            is_share_online(&json!({ "client": { "offline_ms": mount_offline_ms } }), &share)
        };
        assert!(is_online(None, 9000));
        assert!(!is_online(Some(5000), 9000));
        // Only the home's partition has failed.
        assert!(is_online(Some(5000), 100));
    }
}
