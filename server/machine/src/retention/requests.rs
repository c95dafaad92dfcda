//! Executes history requests, and the cleanup that a purge or a deleted snapshot leaves to later ticks.

use super::{Retention, purge, thinning};
use crate::features::Feature;
use crate::history::{self, State, pinned_prefix};
use crate::rows::{NamespaceRow, Turn, namespace_key};
use crate::sessions::Sessions;
use crate::tree;
use proto::NamespaceId;
use proto::message::{HistoryRequest, HistoryResponse, HistoryStatus, HistoryUsage, Refusal};
use serde::{Deserialize, Serialize};

/// Rows of each kind that one cleanup step handles.
const CLEANUP_STEP: usize = 4096;

/// A namespace that has history to free now.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Cleanup {
    /// The next pinned row to examine, if a snapshot was deleted.
    sweep_from: Option<Vec<u8>>,
}

impl Retention {
    pub fn history_request(
        &mut self,
        turn: &mut Turn,
        sessions: &Sessions,
        request: &HistoryRequest,
    ) -> Result<HistoryResponse, Refusal> {
        match request {
            HistoryRequest::Resolve(when) => {
                return history::resolve(turn, when).map(HistoryResponse::Mark).ok_or(Refusal::NotFound);
            }
            HistoryRequest::Versions { path, from } => return history::versions(turn, path, *from),
            HistoryRequest::Deleted { dir, after } => return history::deleted(turn, *dir, after.as_ref()),
            HistoryRequest::Snapshots => return Ok(HistoryResponse::Snapshots(history::snapshots(turn))),
            HistoryRequest::Former { dir, name, after } => {
                return history::former(turn, *dir, name.as_ref(), after.as_ref());
            }
            HistoryRequest::Relatives { inodes, after } => return history::identity::relatives(turn, inodes, *after),
            HistoryRequest::Successors { inodes } => return history::identity::successors(turn, inodes),
            HistoryRequest::Hold { source } => {
                return self.hold_marks(turn, sessions, *source).map(HistoryResponse::Mark);
            }
            HistoryRequest::PurgeInodes { inodes, is_dry_run } => {
                self.purge_inodes(turn, sessions, inodes, *is_dry_run)?
            }
            HistoryRequest::Usage => {}
            HistoryRequest::CreateSnapshot { name, mark } => history::create_snapshot(turn, name, *mark)?,
            HistoryRequest::DeleteSnapshot { name } => {
                history::delete_snapshot(turn, name);
                self.sweep_pinned_later(turn.ctx.namespace);
                self.clean_up(turn);
            }
            HistoryRequest::SetRetention { retention_ms } => {
                turn.update_timeline(|timeline| timeline.retention_ms = Some(*retention_ms));
                self.clean_up(turn);
            }
            HistoryRequest::Purge { before } => {
                if before.is_some_and(|mark| !history::is_readable(turn, &mark)) {
                    return Err(Refusal::Stale);
                }
                let horizon = before.map_or(turn.ctx.at, |mark| mark.at);
                turn.update_timeline(|timeline| timeline.horizon = timeline.horizon.max(horizon));
                self.release_holds_before(turn, sessions, horizon);
                self.clean_up(turn);
            }
            _ => return Err(Refusal::NotUnderstood),
        }
        self.history_usage(turn).map(HistoryResponse::Usage)
    }

    pub(super) fn history_usage(&self, turn: &mut Turn) -> Result<HistoryUsage, Refusal> {
        let namespace: NamespaceRow = turn.rows.get(&namespace_key(turn.ctx.namespace)).ok_or(Refusal::Stale)?;
        let timeline = turn.timeline();
        let mut usage = HistoryUsage::default();
        usage.bytes = namespace.history_bytes.saturating_sub(timeline.pinned_bytes);
        usage.pinned_bytes = timeline.pinned_bytes;
        usage.limit_bytes = history::history_limit(turn);
        usage.retention_ms = history::retention_ms(turn);
        usage.oldest = history::oldest_time(turn);
        usage.is_freeing = self.state.cleanups.contains_key(&turn.ctx.namespace);
        if turn.ctx.has(Feature::HistoryPolicy) {
            let status = usage.status.insert(HistoryStatus::default());
            status.owner_bytes = history::user_history_bytes(turn);
            status.protect_ms = history::owner_policy(turn).protect_ms;
            status.pressure = history::history_pressure(turn);
            status.early_expiry = turn.rows.get(&State::EarlyExpiry.key(turn.ctx.namespace));
        }
        Ok(usage)
    }

    pub(super) fn sweep_pinned_later(&mut self, namespace: NamespaceId) {
        self.state.cleanups.insert(namespace, Cleanup { sweep_from: Some(pinned_prefix(namespace)) });
    }

    /// Runs a tick's cleanup step.
    pub(super) fn continue_cleanup(&mut self, turn: &mut Turn) {
        let cleanups = &self.state.cleanups;
        if let Some((&namespace, _)) = cleanups.range(self.state.cleanup_turn..).chain(cleanups).next() {
            if turn.ctx.has(Feature::HistoryPolicy) {
                self.state.cleanup_turn = NamespaceId(namespace.0 + 1);
            }
            turn.ctx.namespace = namespace;
            self.clean_up(turn);
        }
    }

    pub(super) fn clean_up(&mut self, turn: &mut Turn) {
        let cleanup = self.state.cleanups.remove(&turn.ctx.namespace).unwrap_or_default();
        let freed =
            history::free_history(turn, CLEANUP_STEP, false).max(history::drop_expired_marks(turn, CLEANUP_STEP));
        let sweep_from = cleanup.sweep_from.and_then(|from| history::sweep_pinned(turn, &from, CLEANUP_STEP));
        let is_purging = purge::sweep_purged(turn, CLEANUP_STEP);
        tree::settle(turn);
        let is_thinning = turn.ctx.has(Feature::HistoryPolicy) && thinning::thin(turn, CLEANUP_STEP);
        if freed == CLEANUP_STEP || is_purging || is_thinning || sweep_from.is_some() {
            self.state.cleanups.insert(turn.ctx.namespace, Cleanup { sweep_from });
        }
    }
}
