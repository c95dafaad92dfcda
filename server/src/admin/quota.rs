//! Shows and changes quotas.
//!
//! Partition 0 decides a quota. It takes effect once it is delivered to the namespace's partition, which alone knows
//! the usage.

use super::{Admin, AdminError, CONFLICT_TRIES};
use proto::message::{self, AdminOutcome, Quota, Refusal, ServerRecord, Usage, UserInfo, UserName};
use proto::{NamespaceId, ServerId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between checks whether a new quota has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Admin {
    /// A user's account details and storage usage.
    pub async fn usage(&mut self, name: &UserName) -> Result<(UserInfo, Usage), AdminError> {
        let tried = format!("show the quota of {name}");
        let AdminOutcome::User { info, .. } = self.query(&tried, message::Admin::User { user: name.clone() }).await?
        else {
            return Err(AdminError::WrongAnswer { tried });
        };
        let usage = self.usages(std::slice::from_ref(&info)).await?.remove(&info.namespace).unwrap_or_default();
        Ok((info, usage))
    }

    /// Changes a user's quota and waits until it takes effect. Returns the new quota and the usage.
    pub async fn user_quota(
        &mut self,
        name: &UserName,
        change: impl Fn(Quota) -> Quota,
    ) -> Result<(Quota, Usage), AdminError> {
        let tried = format!("change the quota of {name}");
        let refused = |reason| AdminError::Refused { tried: tried.clone(), reason };
        for _ in 0..CONFLICT_TRIES {
            let outcome = self.query(&tried, message::Admin::User { user: name.clone() }).await?;
            let AdminOutcome::User { info, seen, .. } = outcome else {
                return Err(AdminError::WrongAnswer { tried });
            };
            let quota = change(info.quota);
            let set = message::Admin::UserQuota { user: name.clone(), seen, quota };
            match self.change(set).await? {
                Ok(_) => return Ok((quota, self.wait_for_quota(&info, quota).await?)),
                Err(Refusal::Conflict) => {}
                Err(reason) => return Err(refused(reason)),
            }
        }
        Err(refused(Refusal::Conflict))
    }

    async fn wait_for_quota(&mut self, user: &UserInfo, quota: Quota) -> Result<Usage, AdminError> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let usage = self.usages(std::slice::from_ref(user)).await?.remove(&user.namespace).unwrap_or_default();
            if usage.quota == quota {
                return Ok(usage);
            }
            if Instant::now() >= deadline {
                return Err(AdminError::NoServer { waited: self.timeout, change: true });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The storage usage of these users' home namespaces.
    pub async fn usages(&mut self, users: &[UserInfo]) -> Result<BTreeMap<NamespaceId, Usage>, AdminError> {
        self.usages_of(users.iter().map(|user| (user.partition, user.namespace)).collect()).await
    }

    /// The usage of namespaces, each given with its partition.
    pub(super) async fn usages_of(
        &mut self,
        located: Vec<(u32, NamespaceId)>,
    ) -> Result<BTreeMap<NamespaceId, Usage>, AdminError> {
        let tried = "query namespace usage";
        let mut by_partition: BTreeMap<u32, Vec<NamespaceId>> = BTreeMap::new();
        for (partition, namespace) in located {
            by_partition.entry(partition).or_default().push(namespace);
        }
        let mut usages = BTreeMap::new();
        for (partition, namespaces) in by_partition {
            self.open_in(partition).await?;
            for namespaces in namespaces.chunks(message::Admin::MAX_USAGES) {
                let request = message::Admin::Usage { namespaces: namespaces.to_vec() };
                match self.query_in(partition, tried, request).await? {
                    AdminOutcome::Usages(found) => usages.extend(namespaces.iter().copied().zip(found)),
                    _ => return Err(AdminError::WrongAnswer { tried: tried.into() }),
                }
            }
        }
        Ok(usages)
    }

    /// Opens this client's server run in a partition, unless it is open already.
    async fn open_in(&mut self, partition: u32) -> Result<(), AdminError> {
        let epoch = self.own.epoch(0);
        if self.own.epoch(partition) != epoch {
            let record = ServerRecord::Incarnation { server: ServerId::random(), supports: 0 };
            self.own.open(partition, epoch, record).appended.await?;
        }
        Ok(())
    }
}
