//! Protects a restore's source and undo state from expiry, before the restore changes anything.

use super::{Mode, Source, Target};
use crate::history::NEEDS_UPGRADE;
use crate::remote::session::SessionError;
use anyhow::{Context, Result, bail};
use proto::message::{FileKind, HistoryRequest, HistoryResponse, Mark, Op, Refusal, SessionOp};

/// Holds the source and the current tree against expiry. Returns the mark of the current tree.
pub async fn take(target: Target<'_>, source: &Source, mode: Mode) -> Result<Mark> {
    let session = &target.live.session;
    // Undeleting a file is atomic and replaces nothing, so it needs no hold. Many holds would evict those of restores.
    if mode == Mode::Keep && source.attr.kind != FileKind::Dir {
        return Ok(session.mark_now().await?);
    }
    let Some(original) = &source.original else { return hold(target, source.mark, mode).await };
    let undo = hold(target, session.mark_now().await?, mode).await?;
    hold(Target { live: original, ..target }, source.mark, mode).await?;
    Ok(undo)
}

/// Holds `source` and the current tree of one namespace.
async fn hold(target: Target<'_>, source: Mark, mode: Mode) -> Result<Mark> {
    let session = &target.live.session;
    session.barrier().await?;
    let undo = match session.history(HistoryRequest::Hold { source }).await {
        Ok(HistoryResponse::Mark(undo)) => undo,
        Ok(_) => bail!(SessionError::wrong_reply()),
        Err(SessionError::Refused(Refusal::NotUnderstood)) => take_snapshots(target, source, mode).await?,
        Err(SessionError::Refused(Refusal::NotPermitted)) => bail!("permission denied; ask the owner for write access"),
        Err(SessionError::Refused(Refusal::Stale)) => bail!("that version has just expired; see `kfs versions`"),
        Err(SessionError::Refused(Refusal::TooLarge)) => bail!("too many restores are running; try again later"),
        Err(error) => bail!(error),
    };
    // Clients do not replay a hold, so it must be durable before the first change.
    session.request(Op::Session(SessionOp::Sync), None).await?;
    Ok(undo)
}

/// Protects the source and the current tree with snapshots on machine version 2, which has no holds and a small history
/// limit.
async fn take_snapshots(Target { live, reporter, .. }: Target<'_>, source: Mark, mode: Mode) -> Result<Mark> {
    let (session, undo) = (&live.session, live.session.mark_now().await?);
    if mode == Mode::Keep || session.manage(HistoryRequest::Usage).await?.limit_bytes.is_none() {
        return Ok(undo);
    }
    let snapshots = session.snapshots().await?;
    for mark in [source, undo].into_iter().filter(|mark| snapshots.iter().all(|snapshot| snapshot.mark != *mark)) {
        let name = format!("kfs-restore-{}", mark.id.0);
        let created = session.manage(HistoryRequest::CreateSnapshot { name: name.clone(), mark }).await;
        created
            .with_context(|| format!("cannot protect the versions with a snapshot (without one, {NEEDS_UPGRADE})"))?;
        reporter.notice(format!("created snapshot {name}; delete it after you have checked the restore"));
    }
    Ok(undo)
}
