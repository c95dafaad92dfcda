//! `kfs-server user list` and `sessions`: who stores what, who is connected, and who holds locks.

use super::quota::{format_bytes, format_limit};
use super::{Cluster, connected};
use crate::report::{LockedFile, SessionReport};
use anyhow::{Context, Result, ensure};
use chrono::DateTime;
use kfs_machine::StoredUsage;
use proto::print::escape_controls;
use proto::{Ino, SessionId, errln, outln};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};
use std::time::SystemTime;

const UPGRADE: &str = "upgrade all servers and run them without --machine-version";

#[derive(clap::Args)]
pub(super) struct ListArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(clap::Args)]
pub(super) struct SessionArgs {
    /// List only who holds or awaits a lock on which file.
    #[arg(long, conflicts_with = "json")]
    locks: bool,
    #[command(flatten)]
    list: ListArgs,
}

/// A figure that the active server is too old to report is `None`.
#[derive(Serialize)]
struct UserRow {
    name: String,
    uid: u32,
    gid: u32,
    namespace: u32,
    is_disabled: bool,
    devices: Vec<String>,
    quota_bytes: Option<u64>,
    quota_inodes: Option<u64>,
    bytes: u64,
    files: Option<u64>,
    history_bytes: Option<u64>,
    snapshots: Option<u64>,
    snapshot_bytes: Option<u64>,
    total_bytes: Option<u64>,
    last_used: Option<String>,
    is_connected: bool,
}

#[derive(Serialize)]
struct SessionRow {
    session: String,
    #[serde(flatten)]
    report: SessionReport,
    /// `None` if the active server is too old.
    locks: Option<Vec<LockRow>>,
}

#[derive(Serialize)]
struct LockRow {
    path: Option<String>,
    inode: u64,
    pid: u32,
    is_exclusive: bool,
    is_waiting: bool,
}

pub(super) fn list_users(args: &ListArgs) -> Result<()> {
    let (users, disabled, stored, current) = connected(&args.cluster.setting()?, async |mut admin| {
        let users = admin.user_list().await?;
        let (disabled, stored) = (admin.disabled(&users).await?, admin.stored_usage().await?);
        let current = admin.usages(if stored.is_none() { &users } else { &[] }).await?;
        Ok((users, disabled, stored, current))
    })?;
    if stored.is_none() {
        errln!("kfs-server: warning: the active server does not report history and snapshots; {UPGRADE}");
    }
    let mut rows = Vec::from_iter(users.into_iter().map(|user| {
        let usage = stored.as_ref().map(|stored| stored.get(&user.namespace).copied().unwrap_or_default());
        let is_connected = usage.is_some_and(|usage| usage.is_connected);
        let last_ended = usage.and_then(|usage| DateTime::from_timestamp(usage.last_used?.secs, 0));
        let last_used = if is_connected { Some(SystemTime::now().into()) } else { last_ended };
        UserRow {
            name: user.name.to_string(),
            uid: user.uid,
            gid: user.gid,
            namespace: user.namespace.0,
            is_disabled: disabled.contains(&user.namespace),
            devices: user.devices,
            quota_bytes: user.quota.bytes,
            quota_inodes: user.quota.inodes,
            bytes: usage
                .map(|usage| usage.bytes)
                .or(current.get(&user.namespace).map(|usage| usage.bytes))
                .unwrap_or(0),
            files: usage.map(|usage| usage.files),
            history_bytes: usage.map(|usage| usage.history_bytes),
            snapshots: usage.map(|usage| usage.snapshots),
            snapshot_bytes: usage.map(|usage| usage.snapshot_bytes),
            total_bytes: usage.as_ref().map(StoredUsage::total_bytes),
            last_used: last_used.map(|time| time.format("%Y-%m-%dT%H:%M:%SZ").to_string()),
            is_connected,
        }
    }));
    rows.sort_by_key(|row| Reverse(row.total_bytes.unwrap_or(row.bytes)));
    if args.json { Ok(outln!("{}", serde_json::to_string_pretty(&rows)?)?) } else { print_users(&rows) }
}

fn print_users(rows: &[UserRow]) -> Result<()> {
    let titles = ["NAME", "UID", "GID", "NAMESPACE", "BYTES", "QUOTA", "DEVICES"].into_iter();
    let titles = titles.chain(["FILES", "HISTORY", "SNAPSHOTS", "IN_SNAPSHOTS", "TOTAL"]);
    let mut lines = vec![Vec::from_iter(titles.map(str::to_owned))];
    for row in rows {
        let count = |count: Option<u64>| count.map_or_else(|| "-".to_owned(), |count| count.to_string());
        let devices = if row.devices.is_empty() { "-".to_owned() } else { escape_controls(&row.devices.join(", ")) };
        lines.push(vec![
            row.name.clone(),
            row.uid.to_string(),
            row.gid.to_string(),
            row.namespace.to_string(),
            format_bytes(row.bytes, ""),
            format_limit(row.quota_bytes),
            devices + if row.is_disabled { " (user disabled)" } else { "" },
            count(row.files),
            format_limit(row.history_bytes),
            count(row.snapshots),
            format_limit(row.snapshot_bytes),
            format_limit(row.total_bytes),
        ]);
    }
    if stdout().is_terminal() {
        let dates = rows.iter().map(|row| match &row.last_used {
            Some(_) if row.is_connected => "now",
            Some(time) => time.split('T').next().unwrap_or(time),
            None => "-",
        });
        lines.iter_mut().zip(["LAST_USED"].into_iter().chain(dates)).for_each(|(cells, date)| cells.push(date.into()));
    }
    // Scripts rely on the places of the columns up to DEVICES.
    let width = lines.iter().map(|cells| cells[6].chars().count()).max().unwrap_or(0);
    for cells in lines {
        let [name, uid, gid, namespace, bytes, quota, devices, added @ ..] = &cells[..] else { continue };
        let added = String::from_iter(added.iter().map(|cell| format!(" {cell:>13}")));
        outln!("{name:<32} {uid:>7} {gid:>7} {namespace:>9} {bytes:>15} {quota:>15}  {devices:<width$}{added}")?;
    }
    Ok(())
}

pub(super) fn list_sessions(SessionArgs { locks: only_locks, list: args }: &SessionArgs) -> Result<()> {
    let shows_locks = *only_locks || args.json || stdout().is_terminal();
    let (sessions, locked) = connected(&args.cluster.setting()?, async |mut admin| {
        Ok((admin.sessions().await?, if shows_locks { admin.locks().await? } else { None }))
    })?;
    let sessions = sessions.with_context(|| format!("the active server is too old to list sessions; {UPGRADE}"))?;
    let mut locks = locked.map(by_session);
    let mut rows = Vec::from_iter(sessions.into_iter().map(|(id, report)| SessionRow {
        session: id.to_string(),
        report,
        locks: locks.as_mut().map(|locks| locks.remove(&id).unwrap_or_default()),
    }));
    rows.sort_by_key(|row| Reverse(row.report.uploaded_bytes + row.report.downloaded_bytes));
    if args.json {
        return Ok(outln!("{}", serde_json::to_string_pretty(&rows)?)?);
    }
    if *only_locks {
        ensure!(locks.is_some(), "the active server is too old to list locks; upgrade it");
        return print_locks(&rows);
    }
    print_sessions(&rows)?;
    if rows.iter().flat_map(|row| &row.locks).any(|locks| !locks.is_empty()) {
        outln!("")?;
        print_locks(&rows)?;
    }
    Ok(())
}

fn by_session(files: BTreeMap<Ino, LockedFile>) -> BTreeMap<SessionId, Vec<LockRow>> {
    let mut rows: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (ino, LockedFile { path, lockers }) in files {
        for it in lockers {
            let row = LockRow {
                path: path.clone(),
                inode: ino.0,
                pid: it.pid,
                is_exclusive: it.is_exclusive,
                is_waiting: it.is_waiting,
            };
            rows.entry(it.session).or_default().push(row);
        }
    }
    rows
}

fn print_locks(rows: &[SessionRow]) -> Result<()> {
    let print = |[session, user, device, pid, mode, state, path]: [&str; 7]| {
        outln!("{session:<8.8}  {user:<20} {device:<24} {pid:>7}  {mode:<9} {state:<7} {path}")
    };
    print(["SESSION", "USER", "DEVICE", "PID", "LOCK", "STATE", "PATH"])?;
    let mut locks = Vec::from_iter(rows.iter().flat_map(|row| row.locks.iter().flatten().map(move |lock| (row, lock))));
    locks.sort_by_key(|(_, lock)| (&lock.path, lock.inode, lock.is_waiting));
    for (SessionRow { session, report, .. }, lock) in locks {
        print([
            session,
            report.user.as_str(),
            &device_of(report),
            &lock.pid.to_string(),
            if lock.is_exclusive { "exclusive" } else { "shared" },
            if lock.is_waiting { "waiting" } else { "held" },
            &lock.path.as_deref().map_or_else(|| format!("inode {}", lock.inode), escape_controls),
        ])?;
    }
    Ok(())
}

fn print_sessions(rows: &[SessionRow]) -> Result<()> {
    let print = |[session, user, device, version, tree, up, down]: [&str; 7]| {
        outln!("{session:<8.8}  {user:<20} {device:<24} {version:<8} {tree:<5} {up:>12} {down:>12}")
    };
    print(["SESSION", "USER", "DEVICE", "VERSION", "IN", "UPLOADED", "DOWNLOADED"])?;
    for SessionRow { session, report, .. } in rows {
        print([
            session,
            report.user.as_str(),
            &device_of(report),
            report.version.as_deref().unwrap_or("-"),
            if report.in_share { "share" } else { "home" },
            &format_bytes(report.uploaded_bytes, ""),
            &format_bytes(report.downloaded_bytes, ""),
        ])?;
    }
    Ok(())
}

fn device_of(session: &SessionReport) -> String {
    escape_controls(session.device.as_deref().unwrap_or("(password)"))
}
