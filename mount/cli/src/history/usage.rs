//! `kfs history`: its size, its retention and purges.

use super::manage::{Scope, change, confirm_erasure};
use crate::connection;
use crate::location::Location;
use crate::terminal::Terminal;
use anyhow::{Context, Result, ensure};
use indicatif::BinaryBytes;
use kfs_base::escape::{quoted, shown};
use kfs_base::outln;
use kfs_engines::history::editor_files::EditorFiles;
use kfs_engines::history::purge::Purge;
use kfs_engines::history::when::{Moment, describe, local_time};
use kfs_engines::history::{duration_text, explain_refusal};
use kfs_engines::remote::Tree;
use kfs_engines::remote::session::Session;
use kfs_engines::transfer::rechunk::{copies_with_hidden_bytes, rechunk};
use proto::message::{HistoryPressure, HistoryRequest, HistoryUsage, Op, Role, SessionOp};
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Bounds the wait for freed space, because under steady thinning the server never finishes. Purged history is
/// unreadable at once anyway.
const MAX_POLLS: usize = 2400;
const NOT_RECHUNKED: &str = "the versions are purged, but stored chunks may still hold bytes that were edited out of \
                            current files (purge again when nothing writes; the rewritten chunks must fit in the \
                            history limit and on the server)";
const KEPT_VERSIONS: &str = "the chunks of the remaining versions can hold bytes that were edited out earlier; to \
                             erase those, delete all snapshots and purge without --before";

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
    /// Set how long history is kept. Older history is deleted at once.
    Retention {
        #[command(flatten)]
        scope: Scope,
        /// For example 12h, 7d or 1y.
        #[arg(value_parser = humantime::parse_duration)]
        duration: Duration,
        /// Confirm a shorter retention.
        #[arg(short, long)]
        yes: bool,
    },
    /// Permanently delete the history of one deleted path, or of all your files. Snapshots and current files stay.
    Purge {
        #[command(flatten)]
        scope: Scope,
        /// Keep this version and all later ones.
        #[arg(long, value_name = "WHEN")]
        before: Option<Moment>,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
        /// Purge only this deleted file or directory.
        #[arg(conflicts_with_all = ["before", "share"])]
        path: Option<OsString>,
    },
}

pub fn run(args: HistoryArgs) -> Result<()> {
    match args.command {
        None => args.scope.run(false, async |tree| print_usage(&tree.session, args.json).await),
        Some(HistoryCommand::Retention { scope, duration, yes }) => {
            change(&scope, async |tree| set_retention(&tree.session, duration, yes).await)
        }
        Some(HistoryCommand::Purge { scope, path: Some(path), yes, .. }) => {
            let location = Location::find(&scope.access, &[path])?;
            connection::change(location, async |home, paths| purge_path(home, &paths[0], yes).await)
        }
        Some(HistoryCommand::Purge { scope, before, yes, .. }) => {
            change(&scope, async |tree| purge(tree, before, yes).await)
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

async fn set_retention(session: &Session, duration: Duration, is_confirmed: bool) -> Result<String> {
    let retention_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let current = session.manage(HistoryRequest::Usage).await?;
    if retention_ms < current.retention_ms {
        let (old, new) = (duration_text(current.retention_ms), duration_text(retention_ms));
        let size = BinaryBytes(current.bytes);
        confirm_erasure(
            &format!("all history older than {new} (it is kept for {old}), up to {size}"),
            is_confirmed,
            "the retention is unchanged",
        )
        .await?;
    }
    let usage =
        erase(session, HistoryRequest::SetRetention { retention_ms }).await.context("cannot set the retention")?;
    Ok(format!("history is kept for {}", duration_text(usage.retention_ms)))
}

async fn purge(tree: &Tree, before: Option<Moment>, is_confirmed: bool) -> Result<String> {
    let session = &tree.session;
    let before = match before {
        Some(before) => Some(before.resolve(session).await?),
        None => None,
    };
    let range = before.map(|mark| format!(" before version {}", describe(&mark))).unwrap_or_default();
    let is_share = tree.root.namespace().is_share();
    if !is_share && session.shares().await?.iter().any(|share| share.role == Some(Role::Owner)) {
        kfs_base::errln!("kfs: your shared folders keep their history; purge each of them with --share");
    }
    let files = if is_share { "this share" } else { "all your files" };
    let size = BinaryBytes(session.manage(HistoryRequest::Usage).await?.bytes);
    confirm_purge(&format!("{files}{range}, up to {size}"), is_confirmed).await?;
    session.barrier().await?;
    let start = session.manage(HistoryRequest::Usage).await?;
    erase(session, HistoryRequest::Purge { before }).await.context("cannot purge")?;
    let usage = wait_until_freed(session).await?;
    if before.is_some() || !session.snapshots().await?.is_empty() {
        kfs_base::errln!("kfs: warning: {KEPT_VERSIONS}");
    } else if rechunk(tree, &Terminal::default()).await.context(NOT_RECHUNKED)? {
        // A second purge would delete versions that are newer than the user's confirmation.
        let is_empty = wait_until_freed(session).await?.bytes == 0;
        ensure!(is_empty, "{NOT_RECHUNKED}: files changed meanwhile, and their new versions keep those chunks");
    }
    let freed = (start.bytes + start.pinned_bytes).saturating_sub(usage.bytes + usage.pinned_bytes);
    Ok(format!(
        "purged {}; snapshots keep {}. Servers reclaim the disk space after 10 minutes",
        BinaryBytes(freed),
        BinaryBytes(usage.pinned_bytes)
    ))
}

async fn purge_path(home: &Tree, path: &OsStr, is_confirmed: bool) -> Result<()> {
    let (terminal, failure) = (Terminal::default(), || format!("cannot purge {}", shown(path)));
    let (editor_files, purges) = tokio::join!(EditorFiles::of(home, path), Purge::prepare(home, path, &terminal));
    let editor_files = editor_files.with_context(failure)?;
    let purged = async { purge_versions(purges.with_context(failure)?, path, is_confirmed).await }.await;
    // List editors' copies even if the purge failed: a file that was never saved has only its swap file.
    let listed = editor_files.list().await;
    for copy in listed.iter().flatten() {
        kfs_base::errln!(
            "kfs: warning: the editor's copy {} may have the same content; delete it if it exists, and run `kfs history purge {}`",
            shown(copy),
            quoted(copy)
        );
    }
    purged.and(listed.map(drop).context("cannot look for editors' swap and backup files; see `kfs ls -a --deleted`"))
}

async fn purge_versions(purges: Vec<Purge>, path: &OsStr, is_confirmed: bool) -> Result<()> {
    let name = shown(path);
    let versions: usize = purges.iter().map(|purge| purge.versions.len()).sum();
    confirm_purge(&format!("{name}, with its {versions} versions"), is_confirmed).await?;
    let mut copies = Vec::new();
    for purge in &purges {
        // The search needs the versions, but its failure must not prevent the purge.
        copies.push(copies_with_hidden_bytes(&purge.tree, path, &purge.versions, &Terminal::default()).await);
        purge
            .execute(&Terminal::default())
            .await
            .with_context(|| format!("{name} is not fully purged; run the command again"))?;
        wait_until_freed(&purge.tree.session).await?;
        purge.tree.call(path, Op::Session(SessionOp::Sync)).await?;
    }
    let survivors = Vec::from_iter(purges.into_iter().flat_map(|purge| purge.survivors));
    ensure!(
        survivors.is_empty(),
        "{name} is not fully purged, because some of it has another name: {}. Delete and purge that too",
        survivors.join(", ")
    );
    let advice = "`kfs history purge` without a path erases those bytes, along with all history";
    let copies = Result::<Vec<_>>::from_iter(copies).with_context(|| {
        format!("{name} is purged, but the search for its bytes in edited copies failed ({advice})")
    })?;
    let copies = Vec::from_iter(copies.into_iter().flatten().map(shown)).join(", ");
    ensure!(
        copies.is_empty(),
        "{name} is not fully purged: the chunks of {copies} hold parts that were edited out; {advice}"
    );
    Ok(outln!("purged the history of {name}; backups and the .kfs/trash of synced folders may keep a copy")?)
}

/// Sends a request that deletes history, and explains a refusal.
async fn erase(session: &Session, request: HistoryRequest) -> Result<HistoryUsage> {
    match session.manage(request).await {
        Ok(usage) => Ok(usage),
        Err(error) => Err(explain_refusal(session, error).await),
    }
}

async fn wait_until_freed(session: &Session) -> Result<HistoryUsage> {
    let mut polls = 0..MAX_POLLS;
    loop {
        let usage = session.manage(HistoryRequest::Usage).await?;
        if !usage.is_freeing || polls.next().is_none() {
            return Ok(usage);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn confirm_purge(subject: &str, is_confirmed: bool) -> Result<()> {
    confirm_erasure(&format!("the history of {subject}"), is_confirmed, "nothing was purged").await
}
