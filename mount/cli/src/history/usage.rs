//! `kfs history`: its flags, and the report of its size.

use super::purge::{purge_all, purge_path};
use super::retention;
use super::scope::{Erasure, Scope};
use crate::connection;
use crate::location::Location;
use indicatif::BinaryBytes;
use kfs_base::outln;
use kfs_engines::error::Result;
use kfs_engines::history::duration_text;
use kfs_engines::history::when::{Moment, local_time};
use kfs_engines::remote::session::Session;
use proto::message::{HistoryPressure, HistoryRequest};
use serde_json::json;
use std::ffi::OsString;
use std::time::Duration;

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct HistoryArgs {
    #[command(flatten)]
    scope: Scope,
    /// Print a JSON object.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    command: Option<HistoryCommand>,
}

#[derive(clap::Subcommand)]
enum HistoryCommand {
    /// Set how long history is kept, also in your shared folders that have no retention of their own. Older history is deleted at once.
    Retention {
        #[command(flatten)]
        scope: Scope,
        /// For example 12h, 7d or 1y.
        #[arg(value_parser = humantime::parse_duration)]
        duration: Duration,
        #[command(flatten)]
        erasure: Erasure,
    },
    /// Permanently delete the history of one deleted path, or of all your files. Snapshots and current files stay.
    Purge {
        #[command(flatten)]
        scope: Scope,
        /// Keep this version and all later ones.
        #[arg(long, value_name = "WHEN")]
        before: Option<Moment>,
        #[command(flatten)]
        erasure: Erasure,
        /// Purge only this deleted file or directory.
        #[arg(conflicts_with_all = ["before", "share", "with_shares"])]
        path: Option<OsString>,
    },
}

pub fn run(args: HistoryArgs) -> Result<()> {
    match args.command {
        None => args.scope.run(false, async |tree| print_usage(&tree.session, args.json).await),
        Some(HistoryCommand::Retention { scope, duration, erasure }) => {
            scope.run(true, async |tree| retention::set(tree, duration, &erasure).await)
        }
        Some(HistoryCommand::Purge { scope, path: Some(path), erasure, .. }) => {
            let location = Location::for_history(&scope.access, &[path])?;
            connection::change(location, async |home, paths| purge_path(home, &paths[0], erasure.yes).await)
        }
        Some(HistoryCommand::Purge { scope, before, erasure, .. }) => {
            scope.run(true, async |tree| purge_all(tree, before, &erasure).await)
        }
    }
}

async fn print_usage(session: &Session, json: bool) -> Result<()> {
    session.barrier().await?;
    let usage = session.manage(HistoryRequest::Usage).await?;
    let (oldest, snapshots) = (local_time(usage.oldest), session.snapshots().await?.len());
    let status = usage.status.unwrap_or_default();
    if json {
        let early_expiry = status
            .early_expiry
            .map(|expiry| json!({ "marks": expiry.marks, "time": local_time(expiry.time), "reason": expiry.reason }));
        let object = json!({
            "bytes": usage.bytes, "limit_bytes": usage.limit_bytes, "oldest": oldest,
            "retention_ms": usage.retention_ms, "snapshots": snapshots, "snapshot_bytes": usage.pinned_bytes,
            "owner_bytes": status.owner_bytes.max(usage.bytes), "protect_ms": status.protect_ms,
            "pressure": status.pressure, "early_expiry": early_expiry,
        });
        return Ok(outln!("{object}")?);
    }
    let limit = usage.limit_bytes.map(|limit| format!(" of at most {}", BinaryBytes(limit))).unwrap_or_default();
    outln!("history:   {}{limit}", BinaryBytes(usage.bytes))?;
    outln!("available: from {oldest} until now")?;
    outln!("retention: {}", duration_text(usage.retention_ms))?;
    outln!("snapshots: {snapshots}, keeping another {}", BinaryBytes(usage.pinned_bytes))?;
    if status.owner_bytes > usage.bytes {
        outln!("total:     {} in the owner's home and shares", BinaryBytes(status.owner_bytes))?;
    }
    if status.protect_ms > 0 {
        outln!("protected: the last {}", duration_text(status.protect_ms))?;
    }
    if let Some(expiry) = status.early_expiry {
        let (marks, time) = (expiry.marks, local_time(expiry.time));
        outln!("thinned:   {marks} versions expired early, the last at {time}, because {}", expiry.reason)?;
    }
    if status.pressure != HistoryPressure::Normal {
        outln!("warning:   {}; ask an administrator to raise the limit", status.pressure)?;
    }
    Ok(())
}
