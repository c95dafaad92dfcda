//! Sends account requests through the user's home session, and gets the tickets and keys of shares.

mod devices;
mod membership;

pub use membership::suspension;

use super::auth::{ContentKeys, Identity, LoggedIn};
use super::context::ClientContext;
use super::leases::LEASE_MS;
use super::session::Session;
use super::types::{AccountError, CallError, ClientConfig, ConnectError};
use proto::NamespaceId;
use proto::keys::{NamespaceKey, ShareSecret};
use proto::message::{AccountRefusal, AccountRequest, AccountResponse, Extension, Role, ShareInfo, ShareLogin};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

#[derive(Clone)]
pub struct Account {
    context: Arc<ClientContext>,
    session: Arc<Session>,
}

impl Account {
    pub(crate) fn new(context: Arc<ClientContext>, session: Arc<Session>) -> Account {
        Account { context, session }
    }

    /// Sends a request until its response is not `Pending`.
    pub(crate) async fn request(&self, request: AccountRequest) -> Result<AccountResponse, AccountError> {
        let retry = Retry::new(self.context.config.timeout);
        loop {
            let call = Extension::Account(Box::new(request.clone()));
            // A command's listing of shares then travels with its first lookup.
            let submitted = match self.context.is_eager {
                true => self.session.submit_batched(call.into()).await,
                false => self.session.submit(call.into()),
            };
            let reply = self.session.wait_for(submitted, &self.context.wait_limit()).await?;
            match reply.typed::<Result<AccountResponse, AccountRefusal>>()?.outcome? {
                AccountResponse::Pending => retry.wait().await?,
                response => return self.verified(&request, response),
            }
        }
    }

    pub(crate) async fn share(&self, share: NamespaceId) -> Result<ShareInfo, AccountError> {
        self.share_request(AccountRequest::Share { share }).await
    }

    pub(crate) async fn share_request(&self, request: AccountRequest) -> Result<ShareInfo, AccountError> {
        match self.request(request).await? {
            AccountResponse::Share(share) => Ok(*share),
            _ => Err(AccountError::UNEXPECTED),
        }
    }

    pub(crate) async fn share_login(&self, share: NamespaceId) -> Result<LoggedIn, AccountError> {
        if share == self.context.identity.namespace {
            let ticket = self.home_tickets().await?.pop().ok_or(AccountError::UNEXPECTED)?;
            let key = self.context.identity.trust.home_key().clone();
            return Ok(self.login_with(
                ticket,
                ContentKeys::of_home(&self.context.config.user, share, key),
                Role::Owner,
            ));
        }
        let response = self.request(AccountRequest::Ticket { share }).await;
        if matches!(response, Err(AccountError::Refused(AccountRefusal::NoSuchShare)))
            && let Some(reason) = suspension(&self.share(share).await?)
        {
            return Err(AccountError::Suspended(reason));
        }
        let AccountResponse::Ticket { share, login } = response? else { return Err(AccountError::UNEXPECTED) };
        let (login, role) = ShareLogin::decode(&login).zip(share.role).ok_or(AccountError::UNEXPECTED)?;
        if login.done.namespace != share.namespace {
            return Err(AccountError::UNEXPECTED);
        }
        Ok(self.login_with(login, self.share_keys(&share)?, role))
    }

    fn login_with(&self, login: ShareLogin, keys: ContentKeys, role: Role) -> LoggedIn {
        LoggedIn {
            done: login.done,
            key: login.session_key,
            keys,
            pair: self.context.identity.pair.clone(),
            trust: Arc::clone(&self.context.identity.trust),
            role,
            server_ahead_ms: self.context.link().map_or(0, |link| link.server_ahead_ms),
        }
    }

    /// Tickets for more sessions in the user's home.
    pub(crate) async fn home_tickets(&self) -> Result<Vec<ShareLogin>, AccountError> {
        let AccountResponse::HomeTickets(tickets) = self.request(AccountRequest::HomeTickets).await? else {
            return Err(AccountError::UNEXPECTED);
        };
        Ok(tickets.iter().filter_map(|ticket| ShareLogin::decode(ticket)).collect())
    }

    /// Maps a failure to open a share's session to the closest failure of a login.
    pub(crate) fn login_error(&self, error: AccountError) -> ConnectError {
        let ClientConfig { user, brokers, prefix, timeout, .. } = self.context.config.clone();
        match error {
            AccountError::Connect(error) => error,
            AccountError::Keys(reason) => ConnectError::Keys { user, reason },
            AccountError::Suspended(_) => ConnectError::WrongLogin { user },
            _ if error.is_revoked() || error.refusal().is_some() => ConnectError::WrongLogin { user },
            _ => ConnectError::NoServer { brokers, prefix, waited: timeout },
        }
    }

    /// Fires when [`Account::shares`] may have changed. An announcement is lost if Kafka loses its record.
    pub fn share_changes(&self) -> watch::Receiver<()> {
        self.context.share_changes()
    }

    /// A share's keys without a session. A former member gets those from before the revocation.
    pub fn share_keys(&self, share: &ShareInfo) -> Result<ContentKeys, AccountError> {
        let secret = (share.role == Some(Role::Owner)).then(|| self.share_secret(share)).transpose()?;
        let newest = match &secret {
            Some(secret) => secret.key(share.key_epoch).ok_or(AccountError::UNEXPECTED)?,
            None => self.member_key(share)?,
        };
        // Check only a current member's key. A former member writes nothing, and another share may have the path by
        // now.
        if secret.is_none() && share.role.is_some() {
            self.check_key(share, &newest.fingerprint())?;
        }
        Ok(self.context.identity.keys.of_share(share, newest, secret))
    }

    pub(crate) fn share_secret(&self, share: &ShareInfo) -> Result<ShareSecret, AccountError> {
        let secret = self.offered_secret(share)?;
        self.check_key(share, &secret.fingerprint())?;
        Ok(secret)
    }

    fn check_key(&self, share: &ShareInfo, fingerprint: &str) -> Result<(), AccountError> {
        self.context
            .identity
            .trust
            .check_key(share, fingerprint)
            .map_err(|error| AccountError::Keys(format!("{error:#}")))
    }

    fn offered_secret(&self, share: &ShareInfo) -> Result<ShareSecret, AccountError> {
        if share.role != Some(Role::Owner) {
            return Err(AccountRefusal::NotOwner.into());
        }
        let Some(keys) = &share.owner_keys else { return Ok(self.context.identity.keys.share_secret(share)) };
        ShareSecret::decrypt(&self.context.identity.pair, share.namespace, &keys.secret).map_err(|_| {
            AccountError::Keys(format!(
                "cannot decrypt the key of the share {:?}; ask the administrator to transfer it to you again",
                share.name
            ))
        })
    }

    /// Pins the key that the server offers for a share, unless it differs from the `confirmed` fingerprint.
    pub async fn accept_key(&self, share: NamespaceId, confirmed: Option<&str>) -> Result<(), AccountError> {
        let share = self.share(share).await?;
        let offered = match share.role {
            Some(Role::Owner) => self.offered_secret(&share)?.fingerprint(),
            _ => self.member_key(&share)?.fingerprint(),
        };
        if confirmed.is_some_and(|confirmed| !confirmed.trim().eq_ignore_ascii_case(&offered)) {
            return Err(AccountError::keys(
                "the server's key for the share does not match --fingerprint; check it with the share's owner, then \
                 tell your administrator",
            ));
        }
        let accepted = self.context.identity.trust.accept(&share, &offered);
        accepted.map_err(|error| AccountError::Keys(format!("{error:#}")))?;
        self.context.notify_share_change();
        Ok(())
    }

    /// Verifies the identity and owner of each share in a reply.
    fn verified(
        &self,
        request: &AccountRequest,
        mut response: AccountResponse,
    ) -> Result<AccountResponse, AccountError> {
        let trust = &self.context.identity.trust;
        if let AccountResponse::Shares { shares, .. } = &mut response {
            shares.retain(|share| trust.check_label(share).inspect_err(|error| tracing::warn!("{error}")).is_ok());
        }
        for info in response.shares_mut() {
            let is_requested = match request {
                AccountRequest::Share { share } | AccountRequest::Ticket { share } => info.namespace == *share,
                AccountRequest::CreateShare { name, origin } => {
                    (&info.owner, &info.name, info.origin) == (&self.context.config.user, name, *origin)
                }
                _ => true,
            };
            if !is_requested {
                return Err(AccountError::UNEXPECTED);
            }
            trust.check_label(info).map_err(AccountError::keys)?;
            self.verify_owner(info);
        }
        Ok(response)
    }

    /// Demotes the user to a writer if a transferred share's secret cannot be verified. A client that predates
    /// transfers has that role too.
    fn verify_owner(&self, share: &mut ShareInfo) {
        let Identity { trust, pair, .. } = &self.context.identity;
        let Some(entry) = share.owner_keys.as_ref().map(|keys| keys.entry.clone()) else { return };
        share.decode_owner();
        // Each use of a secret that cannot be decrypted fails with the same error.
        let Ok(secret) = self.offered_secret(share) else { return };
        if !trust.admit_secret(share, &secret, pair).inspect_err(|error| tracing::warn!("{error:#}")).unwrap_or(false) {
            (share.role, share.owner_keys, share.members) = (Some(Role::Writer), None, vec![entry]);
        }
    }

    fn member_key(&self, share: &ShareInfo) -> Result<NamespaceKey, AccountError> {
        let member = share.members.first().ok_or(AccountError::UNEXPECTED)?;
        // The user created this share, and an administrator has deleted it.
        if share.role.is_none() && member.key.is_empty() {
            return self
                .context
                .identity
                .keys
                .share_secret(share)
                .key(member.key_epoch)
                .ok_or(AccountError::UNEXPECTED);
        }
        self.context.identity.pair.open_namespace_key(share.namespace, member.key_epoch, &member.key).map_err(|_| {
            AccountError::Keys(format!(
                "cannot decrypt the key of the share {:?}, as happens after a password reset; ask {} to share it again \
                 with the command that `kfs shares` shows",
                share.name,
                share.current_owner()
            ))
        })
    }
}

/// Paces repeated requests, for the client's timeout plus the lease that a revoked session may use up.
pub struct Retry {
    started: Instant,
    limit: Duration,
}

impl Retry {
    pub fn new(timeout: Duration) -> Retry {
        Retry { started: Instant::now(), limit: timeout.saturating_add(Duration::from_millis(2 * LEASE_MS)) }
    }

    pub async fn wait(&self) -> Result<(), CallError> {
        let waited = self.started.elapsed();
        if waited >= self.limit {
            return Err(CallError::TimedOut { waited });
        }
        sleep((waited / 4).clamp(Duration::from_millis(20), Duration::from_millis(250))).await;
        Ok(())
    }
}
