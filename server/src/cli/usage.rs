//! `kfs-server user list` and `sessions`: who stores what, and who is connected.

use super::quota::{format_bytes, format_limit};
use super::{Cluster, connected};
use crate::report::SessionReport;
use anyhow::{Context, Result};
use kfs_machine::StoredUsage;
use proto::print::escape_controls;
use proto::{errln, outln};
use serde::Serialize;
use std::cmp::Reverse;

const UPGRADE: &str = "upgrade all servers and run them without --machine-version";

#[derive(clap::Args)]
pub(super) struct ListArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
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
}

#[derive(Serialize)]
struct SessionRow {
    session: String,
    #[serde(flatten)]
    report: SessionReport,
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
    // Scripts rely on the places of the columns up to DEVICES.
    let width = lines.iter().map(|cells| cells[6].chars().count()).max().unwrap_or(0);
    for cells in lines {
        let [name, uid, gid, namespace, bytes, quota, devices, added @ ..] = &cells[..] else { continue };
        let added = String::from_iter(added.iter().map(|cell| format!(" {cell:>13}")));
        outln!("{name:<32} {uid:>7} {gid:>7} {namespace:>9} {bytes:>15} {quota:>15}  {devices:<width$}{added}")?;
    }
    Ok(())
}

pub(super) fn list_sessions(args: &ListArgs) -> Result<()> {
    let sessions = connected(&args.cluster.setting()?, async |mut admin| Ok(admin.sessions().await?))?;
    let sessions = sessions.with_context(|| format!("the active server is too old to list sessions; {UPGRADE}"))?;
    let mut rows =
        Vec::from_iter(sessions.into_iter().map(|(id, report)| SessionRow { session: id.to_string(), report }));
    rows.sort_by_key(|row| Reverse(row.report.uploaded_bytes + row.report.downloaded_bytes));
    if args.json {
        return Ok(outln!("{}", serde_json::to_string_pretty(&rows)?)?);
    }
    let print = |[session, user, device, version, tree, up, down]: [&str; 7]| {
        outln!("{session:<8.8}  {user:<20} {device:<24} {version:<8} {tree:<5} {up:>12} {down:>12}")
    };
    print(["SESSION", "USER", "DEVICE", "VERSION", "IN", "UPLOADED", "DOWNLOADED"])?;
    for SessionRow { session, report } in &rows {
        print([
            session,
            report.user.as_str(),
            &escape_controls(report.device.as_deref().unwrap_or("(password)")),
            report.version.as_deref().unwrap_or("-"),
            if report.in_share { "share" } else { "home" },
            &format_bytes(report.uploaded_bytes, ""),
            &format_bytes(report.downloaded_bytes, ""),
        ])?;
    }
    Ok(())
}
