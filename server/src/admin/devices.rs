//! Lists and revokes a user's devices.

use super::{Admin, AdminError, CONFLICT_TRIES, QUERY_RETRY_DELAY};
use anyhow::bail;
use kfs_machine::{AccountRecord, AccountResult, MIN_SERVED_VERSION};
use proto::Position;
use proto::message::{
    self, AccountRefusal, AccountRequest, AccountResponse, AdminOutcome, CredentialChange, Device, DeviceAction,
    UserName,
};
use std::time::Duration;
use tokio::time::Instant;

const POLL: Duration = Duration::from_millis(100);
/// A revoked session has this long to return its delegations.
const LEASE: Duration = Duration::from_secs(10);

impl Admin {
    /// A user's devices, and the position of the user's last change.
    pub(crate) async fn devices(&mut self, user: &UserName) -> anyhow::Result<(Vec<Device>, Position)> {
        match self.account(user, AccountRequest::Devices).await?? {
            AccountResponse::Devices { devices, seen } => Ok((devices, seen)),
            _ => bail!(AdminError::WrongAnswer { tried: "list the devices".into() }),
        }
    }

    /// Revokes a device and waits until its sessions have ended. Returns whether the device existed.
    pub(crate) async fn revoke_device(&mut self, user: &UserName, name: &str) -> anyhow::Result<bool> {
        for _ in 0..CONFLICT_TRIES {
            let (devices, seen) = self.devices(user).await?;
            let change = CredentialChange::Revoke { device: name.to_owned() };
            match self.account(user, AccountRequest::ChangeCredential { seen, change }).await? {
                Ok(_) => return Ok(devices.iter().any(|device| device.name == name)),
                Err(AccountRefusal::Conflict) => {}
                Err(refusal) => bail!(refusal),
            }
        }
        bail!(AccountRefusal::Conflict)
    }

    pub(crate) async fn device_actions(&mut self, user: &UserName, name: &str) -> anyhow::Result<Vec<DeviceAction>> {
        let (mut all, mut wanted) = (Vec::new(), Some(0));
        while let Some(page) = wanted {
            let request = AccountRequest::DeviceActions { device: name.to_owned(), page };
            let AccountResponse::DeviceActions { actions, next } = self.account(user, request).await?? else {
                bail!(AdminError::WrongAnswer { tried: "list the device's actions".into() });
            };
            all.extend(actions);
            wanted = next.filter(|next| *next > page);
        }
        Ok(all)
    }

    async fn account(&mut self, user: &UserName, request: AccountRequest) -> Result<AccountResult, AdminError> {
        let change = matches!(request, AccountRequest::ChangeCredential { .. });
        let record = AccountRecord::Admin { replies_partition: self.replies_partition, user: user.clone(), request };
        let done = |result: AccountResult| (!matches!(result, Ok(AccountResponse::Pending))).then_some(result);
        self.repeat(0, &record, change, done).await
    }

    /// Appends an idempotent record until `done` accepts a reply.
    pub(super) async fn repeat<R: serde::de::DeserializeOwned + Send, T>(
        &mut self,
        partition: u32,
        record: &AccountRecord,
        change: bool,
        done: impl Fn(R) -> Option<T>,
    ) -> Result<T, AdminError> {
        self.check_version().await?;
        let waited = self.timeout + LEASE;
        let (deadline, mut attempts) = (Instant::now() + waited, Vec::new());
        while Instant::now() < deadline {
            let sent = self.own.append_body(partition, record);
            match self.reply_to(sent, &mut attempts, Instant::now() + QUERY_RETRY_DELAY).await?.and_then(&done) {
                None => tokio::time::sleep(POLL).await,
                Some(result) => return Ok(result),
            }
        }
        Err(AdminError::NoServer { waited, change })
    }

    /// An [`AccountRecord`] that the log's version cannot decode would stop every server that replays it.
    async fn check_version(&mut self) -> Result<(), AdminError> {
        if self.has_checked_version {
            return Ok(());
        }
        let tried = "read the cluster's version";
        let AdminOutcome::State { version, .. } = self.query(tried, message::Admin::State).await? else {
            return Err(AdminError::WrongAnswer { tried: tried.into() });
        };
        if version < MIN_SERVED_VERSION {
            return Err(AdminError::OldServers { version });
        }
        self.has_checked_version = true;
        Ok(())
    }
}
