//! Opens the first session, and logs in again to replace each session that ends.

use super::inbox::Inbox;
use crate::account::Account;
use crate::auth::{Identity, Link, login_replies, try_login_with};
use crate::context::ClientContext;
use crate::core::Core;
use crate::session::Session;
use crate::types::{ConnectError, Secret};
use kfs_kafka::connection;
use proto::clock::monotonic_ms;
use proto::log::{Consumer, LogError};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long one login that replaces a session may take.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);

const LINK_POLL: Duration = Duration::from_millis(250);

/// The first and the longest delay between failed logins.
const LOGIN_RETRY: Duration = Duration::from_millis(500);
const MAX_LOGIN_RETRY: Duration = Duration::from_secs(10);
/// The delays after a refused password. Each attempt counts as a guess, and can delay the user's logins for a minute.
const REFUSED_RETRY: Duration = Duration::from_secs(60);
const MAX_REFUSED_RETRY: Duration = Duration::from_secs(15 * 60);

/// A refused share asks for a ticket at least this often, in case the announcement of a new grant was lost.
const MAX_TICKET_RETRY: Duration = Duration::from_secs(30);

/// The parts of the user's home client that the client of a share uses.
pub struct Home {
    pub account: Account,
    pub inbox: Arc<Inbox>,
}

pub struct Reconnector {
    pub context: Arc<ClientContext>,
    pub session: Arc<Session>,
    pub inbox: Arc<Inbox>,
    pub home: Option<Home>,
}

impl Reconnector {
    /// Subscribes to the session's replies, then opens it.
    pub async fn open_session(&self, link: Link, ticket: Vec<u8>) -> Result<(), ConnectError> {
        let link = Arc::new(link);
        self.context.time.learn(link.server_ahead_ms);
        if self.context.is_eager && self.context.link().is_none() {
            self.context.set_link(Some(Arc::clone(&link)));
        }
        let readers = self.inbox.subscribe(&link, self.home.as_ref().map(|home| &home.inbox)).await?;
        let start_readers = || {
            self.inbox.replace_readers(readers);
            self.inbox.set_consumed_partitions(Some(&link));
        };
        let opened = self.session.open(&link, ticket, start_readers).await;
        opened.map_err(|error| ConnectError::Protocol { reason: error.to_string() })
    }

    /// Logs in again whenever the session has ended or gets no replies.
    pub async fn run(self) {
        let mut backoff = Backoff::new(self.context.jitter_seed());
        let mut replies = None;
        loop {
            while !self.needs_login().await {
                replies = None;
                self.session.login_wanted().await;
                backoff = Backoff::new(self.context.jitter_seed());
            }
            let changes = self.home.as_ref().map(|home| home.account.share_changes());
            let wait = match self.log_in_again(&mut replies).await {
                Ok(Some((link, ticket))) => {
                    // If the server has replied meanwhile, the old session continues.
                    if !self.session.inspect(|core| core.status().wants_session()) {
                        continue;
                    }
                    match self.open_session(link, ticket).await {
                        Ok(()) => {
                            tracing::info!("the session ended; opened a new one");
                            self.context.faults.session_replaced();
                            self.context.set_login_refused(false);
                            backoff.next()
                        }
                        Err(error) => self.failed_to_replace(&error, &mut backoff),
                    }
                }
                Ok(None) => {
                    self.report_failure("the server declines the login, as it does for a disabled user", true);
                    backoff.after_decline()
                }
                Err(error) => self.failed_to_replace(&error, &mut backoff),
            };
            match changes {
                Some(mut changes) => drop(tokio::time::timeout(wait.min(MAX_TICKET_RETRY), changes.changed()).await),
                None => tokio::time::sleep(wait).await,
            }
        }
    }

    /// Waits while an outage of Kafka explains the silence of a live session.
    async fn needs_login(&self) -> bool {
        let started = Instant::now();
        while self.session.inspect(|core| core.status().wants_session()) {
            let since_disruption = self.context.config.log.link_status().since_disruption;
            if !self.session.inspect(Core::is_live)
                || connection::may_replace_silent_session(since_disruption, started.elapsed())
            {
                return true;
            }
            tokio::time::sleep(LINK_POLL).await;
        }
        false
    }

    /// Refuses a new user of the same name, who could not decrypt what this client writes.
    /// Returns `None` if the server declines. While no server replies, `replies` keeps the consumer for the next attempt.
    async fn log_in_again(&self, replies: &mut Option<Consumer>) -> Result<Option<(Link, Vec<u8>)>, ConnectError> {
        let namespace = self.context.identity.namespace;
        let login = match &self.home {
            Some(home) => home.account.share_login(namespace).await.map_err(|error| home.account.login_error(error))?,
            None if let Secret::Lent(borrow) = &self.context.config.secret => {
                let borrow = Arc::clone(borrow);
                let loan = proto::task::offload(move || borrow()).await;
                loan.map_err(|error| ConnectError::Protocol { reason: error.to_string() })??.into()
            }
            None => {
                let mut consumer = match replies.take() {
                    Some(consumer) => consumer,
                    None => login_replies(&self.context.config).await?,
                };
                let result = try_login_with(&self.context.config, &mut consumer, LOGIN_TIMEOUT).await;
                if let Err(ConnectError::NoServer { .. } | ConnectError::Log(LogError::Unreachable { .. })) = result {
                    *replies = Some(consumer);
                }
                let Some(login) = result? else { return Ok(None) };
                login
            }
        };
        let (identity, link, ticket): (Identity, _, _) = login.into();
        self.context.identity.keys.update(&identity.keys);
        let user_of = |identity: &Identity| (identity.namespace, *identity.keys.journal_key().as_bytes());
        match user_of(&identity) == user_of(&self.context.identity) {
            true => Ok(Some((link, ticket))),
            false => Err(ConnectError::AnotherUser { user: self.context.config.user.clone() }),
        }
    }

    fn failed_to_replace(&self, error: &ConnectError, backoff: &mut Backoff) -> Duration {
        let reason = match error {
            // The topics existed, so the message must not suggest creating them.
            ConnectError::Log(LogError::NoTopic { topic, .. }) => {
                format!("Kafka does not know the topic {topic}; this is normal just after a broker starts")
            }
            _ if self.home.is_some() && is_refusal(error) => {
                "access to the share was revoked or suspended; see `kfs shares`".to_owned()
            }
            _ => error.to_string(),
        };
        self.report_failure(&reason, is_refusal(error));
        backoff.after(error)
    }

    fn report_failure(&self, reason: &str, is_refused: bool) {
        let fault = format!("the session has ended and could not be replaced yet: {reason}");
        self.context.faults.record(monotonic_ms(), fault);
        // Only a new session ends a refusal. If an outage did, it would unlock the cache of a revoked mount.
        if is_refused {
            self.context.set_login_refused(true);
        }
    }
}

/// Whether the client's credential is no longer valid.
fn is_refusal(error: &ConnectError) -> bool {
    matches!(error, ConnectError::WrongLogin { .. } | ConnectError::AnotherUser { .. })
}

/// How long to wait between logins that fail.
struct Backoff {
    retries: connection::Backoff,
    refused: Duration,
    declined: Duration,
}

impl Backoff {
    fn new(seed: u64) -> Backoff {
        let retries = connection::Backoff::new(LOGIN_RETRY, MAX_LOGIN_RETRY, seed);
        Backoff { retries, refused: REFUSED_RETRY, declined: LOGIN_RETRY }
    }

    fn next(&mut self) -> Duration {
        self.retries.next_delay()
    }

    /// A correct secret does not count as a guess, so a mount can resume soon after its user is enabled.
    fn after_decline(&mut self) -> Duration {
        self.declined = (self.declined * 2).min(REFUSED_RETRY);
        self.declined
    }

    fn after(&mut self, error: &ConnectError) -> Duration {
        let next = self.next();
        match error {
            _ if is_refusal(error) => {
                let refused = self.refused;
                self.refused = (refused * 2).min(MAX_REFUSED_RETRY);
                refused
            }
            // This reply is not authenticated, and a server asks for at most a minute.
            ConnectError::SlowDown { retry, .. } => (*retry).clamp(next, REFUSED_RETRY),
            _ => next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::UserName;

    #[test]
    fn retries_of_a_refused_password_back_off() {
        let user = UserName::new("ann").expect("a name");
        let mut backoff = Backoff::new(0);
        let tried: Vec<u64> =
            (0..6).map(|_| backoff.after(&ConnectError::WrongLogin { user: user.clone() }).as_secs()).collect();
        assert_eq!(tried, [60, 120, 240, 480, 900, 900]);
    }

    #[test]
    fn the_retry_delay_from_a_server_is_bounded() {
        let user = UserName::new("ann").expect("a name");
        let mut backoff = Backoff::new(0);
        let mut delay_after = |retry| backoff.after(&ConnectError::SlowDown { user: user.clone(), retry });
        assert_eq!(delay_after(Duration::from_millis(u64::MAX)), Duration::from_secs(60));
        assert_eq!(delay_after(Duration::from_secs(8)), Duration::from_secs(8));
        let mut other = Backoff::new(0);
        let [_, _, third] = [(); 3].map(|()| other.next());
        assert!((Duration::from_secs(1)..=Duration::from_secs(2)).contains(&third));
        assert_eq!(delay_after(Duration::ZERO), third, "as after any other failure");
    }
}
