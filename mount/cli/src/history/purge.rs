//! `kfs history purge`.

use super::manage::confirm_erasure;
use super::scope::{Erasure, name_shares, own_shares};
use crate::terminal::Terminal;
use indicatif::BinaryBytes;
use kfs_base::escape::{quoted, shown};
use kfs_base::outln;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::history::editor_files::EditorFiles;
use kfs_engines::history::purge::Purge;
use kfs_engines::history::when::{Moment, describe};
use kfs_engines::history::{explain_refusal, snapshots};
use kfs_engines::remote::session::Session;
use kfs_engines::remote::{Tree, in_each_share};
use kfs_engines::transfer::rechunk::{copies_with_hidden_bytes, rechunk};
use proto::message::{HistoryRequest, HistoryUsage, Mark, Op, SessionOp, ShareInfo};
use std::ffi::OsStr;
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

/// The result in one home or share.
#[derive(Default)]
struct Purged {
    freed_bytes: u64,
    pinned_bytes: u64,
    has_versions: bool,
}

pub async fn purge_all(tree: &Tree, before: Option<Moment>, erasure: &Erasure) -> Result<()> {
    let mark = match &before {
        Some(before) => Some(before.resolve(&tree.session).await?),
        None => None,
    };
    let mut shares = own_shares(tree).await?;
    let mut files = if tree.root.namespace().is_share() { "this share" } else { "all your files" };
    if !shares.is_empty() && !erasure.covers_shares() {
        files = "your files outside shared folders";
        kfs_base::errln!("kfs: your shared folders keep their history; add --with-shares to purge it too");
        shares.clear();
    }
    confirm_purge(&describe_all(tree, files, &shares, mark).await?, erasure.yes).await?;
    let mut purged = vec![purge_namespace(tree, mark).await?];
    let purge_share = async |_: &ShareInfo, share: &Tree| {
        let Some(mark) = mark else { return purge_namespace(share, None).await };
        match snapshots::mark_in_share(tree, &share.session, before.as_ref(), mark).await? {
            Some(mark) => purge_namespace(share, Some(mark)).await,
            // The share's history starts later.
            None => Ok(Purged::default()),
        }
    };
    purged.extend(
        in_each_share(tree, &shares, purge_share).await.context("your home is purged, but not all shared folders")?,
    );
    if purged.iter().any(|it| it.has_versions) {
        kfs_base::errln!("kfs: warning: {KEPT_VERSIONS}");
    }
    Ok(outln!(
        "purged {}; snapshots keep {}. Servers reclaim the disk space after 10 minutes",
        BinaryBytes(purged.iter().map(|it| it.freed_bytes).sum()),
        BinaryBytes(purged.iter().map(|it| it.pinned_bytes).sum())
    )?)
}

async fn describe_all(tree: &Tree, files: &str, shares: &[ShareInfo], before: Option<Mark>) -> Result<String> {
    let range = before.map(|mark| format!(" before version {}", describe(&mark))).unwrap_or_default();
    let also =
        if shares.is_empty() { String::new() } else { format!(", also for the members of {}", name_shares(shares)) };
    let shared_bytes: u64 = shares.iter().filter_map(|share| Some(share.usage.as_ref()?.history_bytes)).sum();
    let bytes = tree.session.manage(HistoryRequest::Usage).await?.bytes + shared_bytes;
    Ok(format!("{files}{range}{also}, up to {}", BinaryBytes(bytes)))
}

async fn purge_namespace(tree: &Tree, before: Option<Mark>) -> Result<Purged> {
    let session = &tree.session;
    session.barrier().await?;
    let start = session.manage(HistoryRequest::Usage).await?;
    erase(session, HistoryRequest::Purge { before }).await.context("cannot purge")?;
    let usage = wait_until_freed(session).await?;
    let has_versions = before.is_some() || !session.snapshots().await?.is_empty();
    if !has_versions && rechunk(tree, &Terminal::default()).await.context(NOT_RECHUNKED)? {
        // A second purge would delete versions that are newer than the user's confirmation.
        let is_empty = wait_until_freed(session).await?.bytes == 0;
        ensure!(is_empty, "{NOT_RECHUNKED}: files changed meanwhile, and their new versions keep those chunks");
    }
    session.request(Op::Session(SessionOp::Sync), None).await?;
    let freed_bytes = (start.bytes + start.pinned_bytes).saturating_sub(usage.bytes + usage.pinned_bytes);
    Ok(Purged { freed_bytes, pinned_bytes: usage.pinned_bytes, has_versions })
}

pub async fn purge_path(home: &Tree, path: &OsStr, is_confirmed: bool) -> Result<()> {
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
pub async fn erase(session: &Session, request: HistoryRequest) -> Result<HistoryUsage> {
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
