//! Disables and enables users, and lists the shares that a user is a member of.

use super::{Admin, AdminError, CONFLICT_TRIES};
use anyhow::{Result, bail};
use kfs_machine::{AccountRecord, Memberships, StatusRequest, StatusResponse, StatusResult};
use proto::NamespaceId;
use proto::message::{AccountRefusal, UserInfo, UserName};
use std::collections::BTreeSet;

const USERS_PER_REQUEST: usize = 1000;

impl Admin {
    /// Disables or enables a user. Returns once the change is on disk and a disabled user's sessions have ended.
    pub(crate) async fn set_disabled(&mut self, user: &UserName, is_disabled: bool) -> Result<()> {
        for _ in 0..CONFLICT_TRIES {
            let (_, seen) = self.devices(user).await?;
            match self.user_status(StatusRequest::Set { user: user.clone(), seen, is_disabled }).await? {
                Err(AccountRefusal::Conflict) => {}
                result => return Ok(result.map(drop)?),
            }
        }
        bail!(AccountRefusal::Conflict)
    }

    /// The home namespaces of the disabled ones among `users`.
    pub(crate) async fn disabled(&mut self, users: &[UserInfo]) -> Result<BTreeSet<NamespaceId>> {
        let mut disabled = BTreeSet::new();
        for users in users.chunks(USERS_PER_REQUEST) {
            let among = users.iter().map(|user| user.namespace).collect();
            match self.user_status(StatusRequest::Disabled { among }).await?? {
                StatusResponse::Disabled(homes) => disabled.extend(homes),
                _ => bail!(AdminError::WrongAnswer { tried: "list the disabled users".into() }),
            }
        }
        Ok(disabled)
    }

    pub(crate) async fn memberships(&mut self, user: &UserName) -> Result<Memberships> {
        match self.user_status(StatusRequest::Memberships { user: user.clone() }).await?? {
            StatusResponse::Memberships(memberships) => Ok(memberships),
            _ => bail!(AdminError::WrongAnswer { tried: format!("list the shares of {user}") }),
        }
    }

    async fn user_status(&mut self, request: StatusRequest) -> Result<StatusResult, AdminError> {
        let is_change = matches!(request, StatusRequest::Set { .. });
        let record = AccountRecord::UserStatus { replies_partition: self.replies_partition, request };
        let done = |result: StatusResult| (result != Ok(StatusResponse::Pending)).then_some(result);
        self.repeat(0, &record, is_change, done).await
    }
}
