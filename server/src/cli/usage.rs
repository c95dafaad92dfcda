//! `kfs-server user list` and `sessions`: who stores what, who is connected, and who holds locks.

use super::quota::{format_bytes, format_limit};
use super::{Cluster, connected};
use crate::state::report::{LockedFile, SessionReport};
use anyhow::Result;
use jiff::Timestamp;
use kfs_base::outln;
use kfs_base::print::escape_controls;
use proto::{Ino, SessionId};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};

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
    files: u64,
    history_bytes: u64,
    snapshots: u64,
    snapshot_bytes: u64,
    total_bytes: u64,
    last_used: Option<String>,
    is_connected: bool,
}

#[derive(Serialize)]
struct SessionRow {
    session: String,
    #[serde(flatten)]
    report: SessionReport,
    locks: Vec<LockRow>,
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
    let (users, disabled, stored) = connected(&args.cluster.setting()?, async |mut admin| {
        let users = admin.user_list().await?;
        let (disabled, stored) = (admin.disabled(&users).await?, admin.stored_usage().await?);
        Ok((users, disabled, stored))
    })?;
    let mut rows = Vec::from_iter(users.into_iter().map(|user| {
        let usage = stored.get(&user.namespace).copied().unwrap_or_default();
        let last_ended = usage.last_used.and_then(|time| Timestamp::from_second(time.secs).ok());
        let last_used = if usage.is_connected { Some(Timestamp::now()) } else { last_ended };
        UserRow {
            name: user.name.to_string(),
            uid: user.uid,
            gid: user.gid,
            namespace: user.namespace.0,
            is_disabled: disabled.contains(&user.namespace),
            devices: user.devices,
            quota_bytes: user.quota.bytes,
            quota_inodes: user.quota.inodes,
            bytes: usage.bytes,
            files: usage.files,
            history_bytes: usage.history_bytes,
            snapshots: usage.snapshots,
            snapshot_bytes: usage.snapshot_bytes,
            total_bytes: usage.total_bytes(),
            last_used: last_used.map(|time| format!("{time:.0}")),
            is_connected: usage.is_connected,
        }
    }));
    rows.sort_by_key(|row| Reverse(row.total_bytes));
    if args.json { Ok(outln!("{}", serde_json::to_string_pretty(&rows)?)?) } else { print_users(&rows) }
}

fn print_users(rows: &[UserRow]) -> Result<()> {
    let titles = ["NAME", "UID", "GID", "NAMESPACE", "BYTES", "QUOTA", "DEVICES"].into_iter();
    let titles = titles.chain(["FILES", "HISTORY", "SNAPSHOTS", "IN_SNAPSHOTS", "TOTAL"]);
    let mut lines = vec![Vec::from_iter(titles.map(str::to_owned))];
    for row in rows {
        let devices = if row.devices.is_empty() { "-".to_owned() } else { escape_controls(&row.devices.join(", ")) };
        lines.push(vec![
            row.name.clone(),
            row.uid.to_string(),
            row.gid.to_string(),
            row.namespace.to_string(),
            format_bytes(row.bytes, ""),
            format_limit(row.quota_bytes),
            devices + if row.is_disabled { " (user disabled)" } else { "" },
            row.files.to_string(),
            format_bytes(row.history_bytes, ""),
            row.snapshots.to_string(),
            format_bytes(row.snapshot_bytes, ""),
            format_bytes(row.total_bytes, ""),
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
        Ok((admin.sessions().await?, if shows_locks { admin.locks().await? } else { BTreeMap::new() }))
    })?;
    let mut locks = by_session(locked);
    let mut rows = Vec::from_iter(sessions.into_iter().map(|(id, report)| SessionRow {
        session: id.to_string(),
        report,
        locks: locks.remove(&id).unwrap_or_default(),
    }));
    rows.sort_by_key(|row| Reverse(row.report.uploaded_bytes + row.report.downloaded_bytes));
    if args.json {
        return Ok(outln!("{}", serde_json::to_string_pretty(&rows)?)?);
    }
    if *only_locks {
        return print_locks(&rows);
    }
    print_sessions(&rows)?;
    if rows.iter().any(|row| !row.locks.is_empty()) {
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
    let mut locks = Vec::from_iter(rows.iter().flat_map(|row| row.locks.iter().map(move |lock| (row, lock))));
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
