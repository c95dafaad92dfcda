//! Applies an administrator's history policy, and starts the cleanup that it requires.

use super::Retention;
use crate::notice::Notice;
use crate::rows::{PolicyChange, Turn};
use crate::{history, tree};
use proto::message::{HistoryUsage, UserName};
use proto::{NamespaceId, Position};

impl Retention {
    /// Returns the resulting usage, and the position of the policy's last change.
    pub fn change_policy(
        &mut self,
        turn: &mut Turn,
        user: &UserName,
        home: NamespaceId,
        change: PolicyChange,
    ) -> (HistoryUsage, Position) {
        tree::ensure_root(turn, home, turn.ctx.time);
        if history::store_policy(turn, change) {
            let limit = history::history_limit(turn).map_or("none".to_owned(), |bytes| format!("{bytes} bytes"));
            let protect_s = history::owner_policy(turn).protect_ms / 1000;
            turn.results.notices.push(Notice::Audit(format!(
                "an administrator set the history limit of {user} to {limit} and its protection to {protect_s} s"
            )));
            self.clean_up(turn);
        }
        (self.history_usage(turn).unwrap_or_default(), history::owner_policy(turn).changed)
    }

    /// Applies a policy that was decided and audited elsewhere.
    pub fn enforce_policy(&mut self, turn: &mut Turn, home: NamespaceId, change: PolicyChange) {
        turn.ctx.namespace = home;
        history::store_policy(turn, change);
        self.clean_up(turn);
    }
}
