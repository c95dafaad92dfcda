//! Shows and changes the limit and the protection of a user's history.

use super::Admin;
use kfs_machine::{AccountRecord, PolicyChange};
use proto::message::{HistoryUsage, UserName};

impl Admin {
    /// Protects a user's recent history in a simulated cluster.
    #[cfg(feature = "simulation")]
    pub async fn protect_history(&mut self, user: &UserName, protect_ms: u64) -> anyhow::Result<()> {
        self.user_history(user, PolicyChange { limit: None, protect_ms: Some(protect_ms) }).await.map(drop)
    }

    /// Changes a user's history policy, and returns the usage once the change is on the active server's disk.
    pub(crate) async fn user_history(&mut self, user: &UserName, change: PolicyChange) -> anyhow::Result<HistoryUsage> {
        // This also opens the client's server run in the user's partition.
        let (info, _) = self.usage(user).await?;
        let (replies_partition, home) = (self.replies_partition, info.namespace);
        let record = AccountRecord::HistoryPolicy { replies_partition, user: user.clone(), home, change };
        let is_change = change != PolicyChange::default();
        Ok(self.repeat(info.partition, &record, is_change, |usage: Option<HistoryUsage>| usage).await?)
    }
}
