//! Refuses requests that would erase protected history, and audits all that erase history.

use super::Retention;
use crate::device_actions;
use crate::history;
use crate::notice::Notice;
use crate::rows::Transaction;
use crate::sessions::Sessions;
use proto::message::{ActionKind, HistoryRequest, HistoryResponse, Refusal};

impl Retention {
    /// Executes a client's history request.
    pub fn guarded_history_request(
        &mut self,
        txn: &mut Transaction,
        sessions: &Sessions,
        request: &HistoryRequest,
    ) -> Result<HistoryResponse, Refusal> {
        let is_protected = match request {
            HistoryRequest::SetRetention { retention_ms } | HistoryRequest::SetRetentionWithShares { retention_ms } => {
                *retention_ms < history::owner_policy(txn).protect_ms
            }
            // An unfinished share holds only copies, and `kfs share` purges those of its earlier passes.
            HistoryRequest::Purge { .. } if txn.is_in_unfinished_share() => false,
            HistoryRequest::Purge { before } => {
                history::protected_from(txn).is_some_and(|from| before.is_none_or(|mark| mark.at > from))
            }
            _ => false,
        };
        let destruction = destruction(txn, request);
        let result =
            if is_protected { Err(Refusal::NotPermitted) } else { self.history_request(txn, sessions, request) };
        if let Some(kind) = destruction.filter(|_| result.is_ok()) {
            let share = txn.rows.share(txn.ctx.namespace);
            device_actions::record(txn, &sessions.caller(txn.ctx.by), share.as_ref(), kind);
        }
        let action = match request {
            HistoryRequest::SetRetention { retention_ms } => format!("a retention of {} s", retention_ms / 1000),
            HistoryRequest::SetRetentionWithShares { retention_ms } => {
                format!("a retention of {} s, also for the shares,", retention_ms / 1000)
            }
            HistoryRequest::DeleteSnapshot { name } => format!("the deletion of the snapshot {:?}", shortened(name)),
            HistoryRequest::Purge { before: Some(mark) } => format!("a purge before version @{}", mark.id.0),
            HistoryRequest::Purge { before: None } => "a purge of all history".to_owned(),
            HistoryRequest::PurgeInodes { inodes, is_dry_run } if !is_dry_run || result.is_err() => {
                format!("a purge of {} deleted files", inodes.len())
            }
            _ => return result,
        };
        let outcome = match result {
            Ok(_) => "done",
            Err(Refusal::NotPermitted) => "refused, because the history is protected",
            Err(_) => return result,
        };
        let (caller, namespace) = (sessions.caller(txn.ctx.by), txn.ctx.namespace.0);
        txn.results
            .notices
            .push(Notice::Audit(format!("{caller} requested {action} in namespace {namespace}: {outcome}")));
        result
    }
}

/// The destructive action to record for this request, if any.
fn destruction(txn: &mut Transaction, request: &HistoryRequest) -> Option<ActionKind> {
    match request {
        HistoryRequest::SetRetention { retention_ms } => {
            let (from_ms, to_ms) = (history::retention_ms(txn), *retention_ms);
            (to_ms < from_ms).then_some(ActionKind::ShortenedRetention { from_ms, to_ms })
        }
        HistoryRequest::SetRetentionWithShares { retention_ms } => {
            let namespace = txn.ctx.namespace;
            let mut from_ms = history::retention_ms(txn);
            if !txn.rows.owned_shares(namespace).is_empty() || txn.rows.owner_copy(namespace).is_some() {
                from_ms = from_ms.max(history::inherited::retention_ms(txn).unwrap_or(0));
            }
            (*retention_ms < from_ms).then_some(ActionKind::ShortenedRetention { from_ms, to_ms: *retention_ms })
        }
        HistoryRequest::DeleteSnapshot { name } => {
            let snapshot = history::snapshots(txn).into_iter().find(|snapshot| snapshot.name == *name)?;
            Some(ActionKind::DeletedSnapshot { name: snapshot.name, mark: snapshot.mark.id })
        }
        HistoryRequest::Purge { .. } | HistoryRequest::PurgeInodes { is_dry_run: false, .. } => {
            (!txn.is_in_unfinished_share()).then_some(ActionKind::PurgedHistory)
        }
        _ => None,
    }
}

fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(proto::message::Snapshot::MAX_NAME_BYTES)]
}
