//! Waits until changes are stored, and decides whether they are.
//!
//! Kafka can lose a change after the server has acknowledged it. The client replays such a change, and counts it as lost
//! if that fails and no journal has it. A caller takes a [`LossMark`] before its changes, and confirms them afterwards.

use crate::context::ClientContext;
use crate::retention::Retention;
use crate::session::Session;
use crate::types::{CallError, PendingChange, WaitLimit};
use proto::clock::monotonic_ms;
use proto::message::SessionOp;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a closing client waits for a checkpoint if its journal keeps all changes for the next mount.
const JOURNALED_CLOSE_WAIT: Duration = Duration::from_secs(5);
/// How long such a client waits for a silent server.
const JOURNALED_SILENCE: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(5);

pub struct Durability {
    pub(crate) context: Arc<ClientContext>,
    pub(crate) session: Arc<Session>,
    pub(crate) retention: Arc<Retention>,
}

/// How many changes a client had lost at some moment.
#[derive(Clone, Copy, Debug)]
pub struct LossMark(u64);

impl LossMark {
    pub const LOGIN: LossMark = LossMark(0);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Kafka lost an acknowledged change, and its replay failed; check your recent changes and repeat them")]
pub struct LostChanges {
    pub count: u64,
}

/// Why [`Durability::confirm`] failed.
#[derive(Debug, thiserror::Error)]
pub enum Unconfirmed {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Lost(#[from] LostChanges),
}

impl Durability {
    pub fn mark(&self) -> LossMark {
        LossMark(self.context.counters.lost_changes.load(Ordering::Relaxed))
    }

    /// Waits like [`Durability::sync`], and then checks the changes that were acknowledged since the mark.
    pub async fn confirm(&self, since: LossMark, wait_limit: &WaitLimit) -> Result<(), Unconfirmed> {
        self.sync(wait_limit).await?;
        Ok(self.check(since)?)
    }

    /// Fails if a change was lost since the mark. It does not wait, so it also works after the client has closed.
    pub fn check(&self, since: LossMark) -> Result<(), LostChanges> {
        match self.mark().0 - since.0 {
            0 => Ok(()),
            count => Err(LostChanges { count }),
        }
    }

    /// The first half of an fsync: waits until the log has all locally completed changes. After `false`, the log cannot
    /// guarantee them, and the caller must wait for the server's replies.
    ///
    /// # Errors
    /// `wait_limit` has ended. Its timeout restarts while the log acknowledges requests.
    pub async fn stored(&self, wait_limit: &WaitLimit) -> Result<bool, CallError> {
        if self.context.identity.volatile {
            return Ok(false);
        }
        wait_limit.wait_for_content(self.session.stored(), self.session.progress()).await
    }

    /// The second half of an fsync, after the replies to its changes. Waits for the server's checkpoint if the broker
    /// is volatile, and otherwise returns at once.
    pub async fn sync(&self, wait_limit: &WaitLimit) -> Result<(), CallError> {
        if self.context.identity.volatile {
            self.session.wait_for(self.session.submit(SessionOp::Sync.into()), wait_limit).await?;
        }
        Ok(())
    }

    /// The changes that the server has not acknowledged, oldest first.
    pub fn unanswered(&self) -> Vec<PendingChange> {
        self.session.inspect(|core| {
            let changes = core.status().pending().filter(|entry| entry.op.outlives_session() && !entry.is_withdrawn);
            changes.map(|entry| PendingChange { op: entry.op.clone(), is_kept: entry.journaled.is_some() }).collect()
        })
    }

    /// Returns once the changes that the server has refused so far are saved as conflicts.
    ///
    /// # Errors
    /// The disk refuses some. They stay in the journal, and the client keeps trying.
    pub async fn save_conflicts(&self) -> std::io::Result<()> {
        self.retention.save_conflicts().await
    }

    /// Why conflicts cannot be saved at present.
    pub fn unsaved_conflicts(&self) -> Option<String> {
        self.retention.save_error()
    }

    /// Waits until every request has its reply, at most for `limit`.
    pub async fn drain(&self, limit: Duration) {
        self.session.send_held();
        let deadline = Instant::now() + limit;
        let is_pending = || self.session.inspect(|core| core.status().pending().next().is_some());
        while is_pending() && Instant::now() < deadline && !self.context.is_login_refused() {
            sleep(Duration::from_millis(10).min(limit)).await;
        }
    }

    /// Waits until a server has all acknowledged changes on disk, runs out of space, or stops responding.
    ///
    /// The journal can then drop them. A share's former member can no longer ask, and would save them as conflicts.
    pub async fn wait_until_durable(&self) {
        let is_journaled = self.session.inspect(|core| core.retained.entries().all(|entry| entry.journaled.is_some()));
        let timeout = self.context.config.timeout;
        let (limit, silence) =
            if is_journaled { (JOURNALED_CLOSE_WAIT, JOURNALED_SILENCE) } else { (timeout, timeout) };
        let (mut started_ms, mut progress) = (monotonic_ms(), 0);
        let since = |ms: u64| Duration::from_millis(monotonic_ms().saturating_sub(ms));
        loop {
            let (is_done, last_received_ms) = self.session.inspect(|core| {
                let is_empty = core.retained.entries().len() == 0;
                (is_empty && !core.status().pending().any(|entry| entry.is_replay), core.status().last_received_ms())
            });
            if is_done {
                return;
            }
            let latest = self.session.inspect(|core| core.retained.ingest_progress());
            if std::mem::replace(&mut progress, latest) != latest && !is_journaled {
                started_ms = monotonic_ms();
            }
            let is_silent = since(last_received_ms.max(started_ms)) >= silence;
            let waits_for_space = self.session.inspect(|core| core.retained.waits_for_space());
            if since(started_ms) >= limit || is_silent || waits_for_space || self.context.is_login_refused() {
                break;
            }
            self.session.request_checkpoint();
            sleep(POLL).await;
        }
        let copy = if is_journaled { "the journal keeps them for the next mount" } else { "only Kafka has them" };
        tracing::warn!("no server has confirmed that the last changes are on its disk; {copy}");
    }
}
