//! Executes history requests, and the cleanup that a purge or a deleted snapshot leaves to later ticks.

use super::SHARE;
use super::snapshots::pinned_prefix;
use crate::limits::limits;
use crate::machine::Machine;
use crate::machine::rows::{NamespaceRow, Turn, namespace_key};
use proto::message::{HistoryRequest, HistoryResponse, HistoryUsage, Refusal};
use serde::{Deserialize, Serialize};

/// Rows of each kind that one cleanup step handles.
const CLEANUP_STEP: usize = 4096;

/// A namespace that has history to free now.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Cleanup {
    /// The next pinned row to examine, if a snapshot was deleted.
    sweep_from: Option<Vec<u8>>,
}

impl Machine {
    pub(in crate::machine) fn history_request(
        &mut self,
        turn: &mut Turn,
        request: &HistoryRequest,
    ) -> Result<HistoryResponse, Refusal> {
        match request {
            HistoryRequest::Resolve(when) => {
                return turn.resolve(when).map(HistoryResponse::Mark).ok_or(Refusal::NotFound);
            }
            HistoryRequest::Versions { path, from } => return turn.versions(path, *from),
            HistoryRequest::Deleted { dir, after } => return turn.deleted(*dir, after.as_ref()),
            HistoryRequest::Snapshots => return Ok(HistoryResponse::Snapshots(turn.snapshots())),
            HistoryRequest::Usage => {}
            HistoryRequest::CreateSnapshot { name, mark } => turn.create_snapshot(name, *mark)?,
            HistoryRequest::DeleteSnapshot { name } => {
                turn.delete_snapshot(name);
                self.live
                    .v2
                    .cleanups
                    .insert(turn.namespace, Cleanup { sweep_from: Some(pinned_prefix(turn.namespace)) });
                self.clean_up(turn);
            }
            HistoryRequest::SetRetention { retention_ms } => {
                turn.update_timeline(|timeline| timeline.retention_ms = Some(*retention_ms));
                self.clean_up(turn);
            }
            HistoryRequest::Purge { before } => {
                if before.is_some_and(|mark| !turn.is_readable(&mark)) {
                    return Err(Refusal::Stale);
                }
                let horizon = before.map_or(turn.at, |mark| mark.at);
                turn.update_timeline(|timeline| timeline.horizon = timeline.horizon.max(horizon));
                self.clean_up(turn);
            }
            _ => return Err(Refusal::NotUnderstood),
        }
        self.history_usage(turn).map(HistoryResponse::Usage)
    }

    fn history_usage(&self, turn: &mut Turn) -> Result<HistoryUsage, Refusal> {
        let namespace: NamespaceRow = turn.get(&namespace_key(turn.namespace)).ok_or(Refusal::Stale)?;
        let timeline = turn.timeline();
        let mut usage = HistoryUsage::default();
        usage.bytes = namespace.history_bytes.saturating_sub(timeline.pinned_bytes);
        usage.pinned_bytes = timeline.pinned_bytes;
        usage.limit_bytes = namespace.quota.bytes.map(|quota| quota / SHARE);
        usage.retention_ms = timeline.retention_ms.unwrap_or(limits().history_ms);
        usage.oldest = turn.oldest_time();
        usage.is_freeing = self.live.v2.cleanups.contains_key(&turn.namespace);
        Ok(usage)
    }

    /// Runs a tick's cleanup step.
    pub(super) fn continue_cleanup(&mut self, turn: &mut Turn) {
        if let Some(namespace) = self.live.v2.cleanups.keys().next() {
            turn.namespace = *namespace;
            self.clean_up(turn);
        }
    }

    fn clean_up(&mut self, turn: &mut Turn) {
        let cleanup = self.live.v2.cleanups.remove(&turn.namespace).unwrap_or_default();
        let freed = turn.free_history(CLEANUP_STEP, false).max(turn.drop_expired_marks(CLEANUP_STEP));
        let sweep_from = cleanup.sweep_from.and_then(|from| turn.sweep_pinned(&from, CLEANUP_STEP));
        turn.settle();
        if freed == CLEANUP_STEP || sweep_from.is_some() {
            self.live.v2.cleanups.insert(turn.namespace, Cleanup { sweep_from });
        }
    }
}
