//! Executes history requests, and the cleanup that a purge or a deleted snapshot leaves to later ticks.

use super::{Retention, purge, thinning};
use crate::features::Feature;
use crate::history::{self, State, pinned_prefix};
use crate::rows::{NamespaceRow, Transaction, namespace_key};
use crate::sessions::Sessions;
use crate::tree;
use proto::NamespaceId;
use proto::message::{HistoryRequest, HistoryResponse, HistoryStatus, HistoryUsage, Lease, Refusal};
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
        txn: &mut Transaction,
        sessions: &Sessions,
        request: &HistoryRequest,
    ) -> Result<HistoryResponse, Refusal> {
        let lease = Lease::history(txn.ctx.namespace);
        if request.changes_history() && sessions.holders_of(lease).next().is_some() {
            txn.results.changes.push(lease);
        }
        match request {
            HistoryRequest::Resolve(when) => {
                return history::resolve(txn, when).map(HistoryResponse::Mark).ok_or(Refusal::NotFound);
            }
            HistoryRequest::Versions { path, from } => return history::versions(txn, path, *from),
            HistoryRequest::Deleted { dir, after } => return history::deleted(txn, *dir, after.as_ref()),
            HistoryRequest::Snapshots => {
                let start = txn.membership().first_mark;
                let visible = history::snapshots(txn).into_iter().filter(|snapshot| start <= snapshot.mark.at);
                return Ok(HistoryResponse::Snapshots(visible.collect()));
            }
            HistoryRequest::Former { dir, name, after } => {
                return history::former(txn, *dir, name.as_ref(), after.as_ref());
            }
            HistoryRequest::Relatives { inodes, after } => return history::identity::relatives(txn, inodes, *after),
            HistoryRequest::Successors { inodes } => return history::identity::successors(txn, inodes),
            HistoryRequest::Hold { source } => {
                return self.hold_marks(txn, sessions, *source).map(HistoryResponse::Mark);
            }
            HistoryRequest::PurgeInodes { inodes, is_dry_run } => {
                self.purge_inodes(txn, sessions, inodes, *is_dry_run)?
            }
            HistoryRequest::Usage => {}
            HistoryRequest::Watch => txn.results.grants.push(lease),
            HistoryRequest::CreateSnapshot { name, mark } => history::create_snapshot(txn, name, *mark)?,
            HistoryRequest::DeleteSnapshot { name } => {
                history::delete_snapshot(txn, name);
                self.sweep_pinned_later(txn.ctx.namespace);
                self.clean_up(txn);
            }
            HistoryRequest::SetRetention { retention_ms } => self.set_retention(txn, *retention_ms, false),
            HistoryRequest::SetRetentionWithShares { retention_ms } => self.set_retention(txn, *retention_ms, true),
            HistoryRequest::Purge { before } => {
                if before.is_some_and(|mark| !history::is_readable(txn, &mark)) {
                    return Err(Refusal::Stale);
                }
                let horizon = before.map_or(txn.ctx.at, |mark| mark.at);
                txn.update_timeline(|timeline| timeline.horizon = timeline.horizon.max(horizon));
                self.release_holds_before(txn, sessions, horizon);
                self.clean_up(txn);
            }
        }
        self.history_usage(txn).map(HistoryResponse::Usage)
    }

    fn set_retention(&mut self, txn: &mut Transaction, retention_ms: u64, shortens_shares: bool) {
        let namespace = txn.ctx.namespace;
        if !namespace.is_share()
            && let Some(old_ms) = history::inherited::retention_ms(txn)
        {
            let inherited_ms = if shortens_shares { retention_ms } else { retention_ms.max(old_ms) };
            history::inherited::store(txn, namespace, inherited_ms);
            if inherited_ms < old_ms {
                for share in txn.rows.owned_shares(namespace) {
                    self.state.cleanups.entry(share).or_default();
                }
            }
        }
        txn.update_timeline(|timeline| timeline.retention_ms = Some(retention_ms));
        self.clean_up(txn);
    }

    pub(super) fn history_usage(&self, txn: &mut Transaction) -> Result<HistoryUsage, Refusal> {
        let namespace: NamespaceRow = txn.rows.get(&namespace_key(txn.ctx.namespace)).ok_or(Refusal::Stale)?;
        let timeline = txn.timeline();
        let mut usage = HistoryUsage {
            bytes: namespace.history_bytes.saturating_sub(timeline.pinned_bytes),
            pinned_bytes: timeline.pinned_bytes,
            limit_bytes: history::history_limit(txn),
            retention_ms: history::retention_ms(txn),
            oldest: history::oldest_time(txn),
            is_freeing: self.state.cleanups.contains_key(&txn.ctx.namespace),
            ..HistoryUsage::default()
        };
        if txn.ctx.has(Feature::HistoryPolicy) {
            let status = usage.status.insert(HistoryStatus::default());
            status.owner_bytes = history::user_history_bytes(txn);
            status.protect_ms = history::owner_policy(txn).protect_ms;
            status.pressure = history::history_pressure(txn);
            status.early_expiry = txn.rows.get(&State::EarlyExpiry.key(txn.ctx.namespace));
        }
        Ok(usage)
    }

    pub(super) fn sweep_pinned_later(&mut self, namespace: NamespaceId) {
        self.state.cleanups.insert(namespace, Cleanup { sweep_from: Some(pinned_prefix(namespace)) });
    }

    /// Runs a tick's cleanup step.
    pub(super) fn continue_cleanup(&mut self, txn: &mut Transaction) {
        let cleanups = &self.state.cleanups;
        if let Some((&namespace, _)) = cleanups.range(self.state.cleanup_cursor..).chain(cleanups).next() {
            if txn.ctx.has(Feature::HistoryPolicy) {
                self.state.cleanup_cursor = NamespaceId(namespace.0 + 1);
            }
            txn.ctx.namespace = namespace;
            self.clean_up(txn);
        }
    }

    pub(super) fn clean_up(&mut self, txn: &mut Transaction) {
        let cleanup = self.state.cleanups.remove(&txn.ctx.namespace).unwrap_or_default();
        let freed = history::free_history(txn, CLEANUP_STEP, false).max(history::drop_expired_marks(txn, CLEANUP_STEP));
        let sweep_from = cleanup.sweep_from.and_then(|from| history::sweep_pinned(txn, &from, CLEANUP_STEP));
        let is_purging = purge::sweep_purged(txn, CLEANUP_STEP);
        tree::settle_usage(txn);
        let is_thinning = txn.ctx.has(Feature::HistoryPolicy) && thinning::thin(txn, CLEANUP_STEP);
        if freed == CLEANUP_STEP || is_purging || is_thinning || sweep_from.is_some() {
            self.state.cleanups.insert(txn.ctx.namespace, Cleanup { sweep_from });
        }
    }
}
