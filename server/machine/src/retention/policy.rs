//! Applies an administrator's history policy, and starts the cleanup that it requires.

use super::Retention;
use crate::notice::Notice;
use crate::rows::{PolicyChange, Transaction};
use crate::{history, tree};
use proto::message::{HistoryUsage, UserName};
use proto::{NamespaceId, Position};

impl Retention {
    /// Changes a user's history policy. Returns the resulting usage, and the position of the policy's last change.
    pub fn change_policy(
        &mut self,
        txn: &mut Transaction,
        user: &UserName,
        home: NamespaceId,
        change: PolicyChange,
    ) -> (HistoryUsage, Position) {
        tree::ensure_root(txn, home, txn.ctx.time);
        if history::store_policy(txn, change) {
            let limit = history::history_limit(txn).map_or("none".to_owned(), |bytes| format!("{bytes} bytes"));
            let protect_s = history::owner_policy(txn).protect_ms / 1000;
            txn.results.notices.push(Notice::Audit(format!(
                "an administrator set the history limit of {user} to {limit} and its protection to {protect_s} s"
            )));
            self.clean_up(txn);
        }
        (self.history_usage(txn).unwrap_or_default(), history::owner_policy(txn).changed)
    }

    /// Applies a policy that was decided and audited elsewhere.
    pub fn enforce_policy(&mut self, txn: &mut Transaction, home: NamespaceId, change: PolicyChange) {
        txn.ctx.namespace = home;
        history::store_policy(txn, change);
        self.clean_up(txn);
    }
}
