//! Protects a restore's source and undo state from expiry, before the restore changes anything.

use super::{Mode, Source};
use crate::error::{Error, Kind, Result, bail};
use crate::remote::session::{Session, SessionError};
use proto::message::{FileKind, HistoryRequest, Mark, Op, Refusal, SessionOp};

/// Holds the source, if there is one, and the current tree against expiry. Returns the mark of the current tree.
pub async fn take(session: &Session, source: Option<&Source>, mode: Mode) -> Result<Mark> {
    let Some(source) = source else { return hold(session, session.mark_now().await?).await };
    // Undeleting a file is atomic and replaces nothing, so it needs no hold, and any mark serves as its undo state.
    // Many holds would evict those of restores.
    if mode == Mode::Keep && source.attr.kind != FileKind::Dir {
        return Ok(source.mark);
    }
    let Some(original) = &source.original else { return hold(session, source.mark).await };
    let undo = hold(session, session.mark_now().await?).await?;
    hold(&original.session, source.mark).await?;
    Ok(undo)
}

/// Holds `source` and the current tree of one namespace.
async fn hold(session: &Session, source: Mark) -> Result<Mark> {
    session.barrier().await?;
    let undo = match session.history(HistoryRequest::Hold { source }).await {
        Ok(undo) => undo,
        Err(SessionError::Refused(refusal @ Refusal::NotPermitted)) => {
            bail!(Error::new(Kind::Refused(refusal), "permission denied; ask the owner for write access"))
        }
        Err(SessionError::Refused(Refusal::Stale)) => bail!("that version has just expired; see `kfs versions`"),
        Err(SessionError::Refused(Refusal::TooLarge)) => bail!("too many restores are running; try again later"),
        Err(error) => bail!(error),
    };
    // Clients do not replay a hold, so it must be durable before the first change.
    session.request(Op::Session(SessionOp::Sync), None).await?;
    Ok(undo)
}
