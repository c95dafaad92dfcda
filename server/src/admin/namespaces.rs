//! Finds unused namespaces for new users.
//!
//! Partition 0 numbers the namespaces, but their files are in other partitions. After a loss of the log, it may have
//! forgotten users whose files survive. The new epoch ends those users' sessions, so an unused namespace stays unused.

use super::{Admin, AdminError};
use proto::message::{self, AdminOutcome};
use proto::{Epoch, NamespaceId};

/// After finding a used namespace, the search checks at least this many per step.
const LOOKAHEAD: u32 = 1024;

impl Admin {
    /// The first of `count` consecutive unused namespaces. `tried` names the operation in errors.
    pub(super) async fn unused_namespaces(&mut self, tried: &str, count: usize) -> Result<NamespaceId, AdminError> {
        let AdminOutcome::State { next_namespace, .. } = self.query(tried, message::Admin::State).await? else {
            return Err(AdminError::WrongAnswer { tried: tried.into() });
        };
        if self.own.epoch(0) == Epoch(1) {
            return Ok(next_namespace);
        }
        let mut first = next_namespace;
        let mut span = u32::try_from(count).unwrap_or(u32::MAX);
        while let Some(used) = self.last_used(first, span).await? {
            first = NamespaceId(used.0 + 1);
            span = span.max(LOOKAHEAD);
        }
        Ok(first)
    }

    /// The highest of `span` namespaces from `first` that has a root directory.
    async fn last_used(&mut self, first: NamespaceId, span: u32) -> Result<Option<NamespaceId>, AdminError> {
        let layout = self.cluster.layout();
        let namespaces = (first.0..first.0.saturating_add(span).min(NamespaceId::MAX.0)).map(NamespaceId);
        let located = namespaces.map(|namespace| (layout.partition_of(namespace), namespace)).collect();
        let usages = self.usages_of(located).await?;
        Ok(usages.into_iter().rfind(|(_, usage)| usage.inodes > 0).map(|(namespace, _)| namespace))
    }
}
