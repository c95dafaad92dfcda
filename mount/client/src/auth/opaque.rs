//! Logs in with the four messages of OPAQUE on the `auth` topic.
//!
//! The password never leaves this process, and a server without the user's record is detected.

use super::{ContentKeys, Trust};
use crate::types::{ClientConfig, ConnectError, Loan, Secret};
use bytes::Bytes;
use proto::frame::{Frame, Kind, record_hash};
use proto::keys::{KeyPair, NamespaceKey};
use proto::log::{Consumer, LogError, Start, Topic};
use proto::login::{ClientLogin, CredentialId, LoginError, public_key};
use proto::message::{LoginDone, LoginReply, LoginRequest, Role, UserKey, UserName};
use proto::seal::{Context, Direction, Head, Key, open, random, seal};
use proto::{Epoch, NamespaceId, task};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use zeroize::Zeroizing;

/// The first machine version that understands every request of this client, which has no fallbacks.
const NEEDED_MACHINE_VERSION: u32 = 9;

/// Silence after which a login's frame is sent again; doubled each time.
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// Extra time for a Kafka error, which names the cause. Kafka calls usually time out together with the login.
const LOG_ERROR_GRACE: Duration = Duration::from_secs(1);

/// A login that both ends have accepted.
pub struct LoggedIn {
    pub done: LoginDone,
    /// Seals the session's records on its partition.
    pub key: Key,
    pub keys: ContentKeys,
    pub pair: KeyPair,
    pub trust: Arc<Trust>,
    pub role: Role,
    /// The server's time minus our steady one, in milliseconds.
    pub server_ahead_ms: i64,
}

impl LoggedIn {
    fn at_home(
        user: &UserName,
        (done, key): (LoginDone, Key),
        pair: KeyPair,
        home: NamespaceKey,
        read_ms: i64,
    ) -> Self {
        let own = UserKey::new(user.clone(), done.namespace, pair.public());
        LoggedIn {
            key,
            keys: ContentKeys::of_home(user, done.namespace, home.clone()),
            pair,
            trust: Arc::new(Trust::new(own, home)),
            role: Role::Owner,
            server_ahead_ms: done.server_time_ms.saturating_sub(read_ms),
            done,
        }
    }
}

impl From<Loan> for LoggedIn {
    fn from(Loan { ticket, pair, home, user, .. }: Loan) -> LoggedIn {
        LoggedIn::at_home(&user, (ticket.done, ticket.session_key), pair, home, proto::clock::monotonic_ms() as i64)
    }
}

/// Logs in within `timeout`. Retries after rate limiting if time remains, because many machines of one user that start
/// together look like password guessing.
pub async fn login(config: &ClientConfig, timeout: Duration) -> Result<LoggedIn, ConnectError> {
    try_login(config, timeout).await?.ok_or_else(|| ConnectError::WrongLogin { user: config.user.clone() })
}

/// [`login`], with `None` if the server declines a correct secret, as it does for a disabled user.
pub async fn try_login(config: &ClientConfig, timeout: Duration) -> Result<Option<LoggedIn>, ConnectError> {
    let deadline = Instant::now() + timeout;
    config.log.prepare_append(Topic::Auth, Some(0));
    let opened = timeout_at(deadline + LOG_ERROR_GRACE, login_replies(config)).await;
    let mut replies = opened.map_err(|_| LogError::Unreachable {
        brokers: config.brokers.clone(),
        reason: format!("no reply within {} s", timeout.as_secs()),
    })??;
    try_until(config, &mut replies, deadline, timeout).await
}

/// [`try_login`] with a consumer from [`login_replies`], which several attempts can share.
pub async fn try_login_with(
    config: &ClientConfig,
    replies: &mut Consumer,
    timeout: Duration,
) -> Result<Option<LoggedIn>, ConnectError> {
    try_until(config, replies, Instant::now() + timeout, timeout).await
}

/// Opens a consumer of `auth`, within the log's timeout.
pub async fn login_replies(config: &ClientConfig) -> Result<Consumer, ConnectError> {
    let log = Arc::clone(&config.log);
    let opened = task::offload(move || log.read_from(&[(Topic::Auth, 0, Start::End)])).await;
    Ok(opened.map_err(|error| protocol(error.to_string()))??)
}

async fn try_until(
    config: &ClientConfig,
    replies: &mut Consumer,
    deadline: Instant,
    timeout: Duration,
) -> Result<Option<LoggedIn>, ConnectError> {
    let given = password(&config.secret);
    let mut secret = match config.secret {
        Secret::Password(_) => kfs_base::text::password_of(given),
        _ => Zeroizing::new(given.to_vec()),
    };
    loop {
        match try_once(config, replies, secret.clone(), deadline, timeout).await {
            // kfs 0.1.0 registered a password together with its file's byte order mark.
            Err(ConnectError::WrongLogin { .. }) if *secret != given => secret = Zeroizing::new(given.to_vec()),
            Err(ConnectError::SlowDown { retry, .. }) if retry < deadline.saturating_duration_since(Instant::now()) => {
                tokio::time::sleep(retry).await;
            }
            done => return done,
        }
    }
}

/// Caps the round trip that is used to estimate the server's clock.
const MAX_ROUND_TRIP_MS: i64 = 200;

async fn try_once(
    config: &ClientConfig,
    consumer: &mut Consumer,
    secret: Zeroizing<Vec<u8>>,
    deadline: Instant,
    timeout: Duration,
) -> Result<Option<LoggedIn>, ConnectError> {
    let mut attempt = Attempt { config, id: random(), consumer, key: public_key(), deadline, timeout };
    let credential = match &config.secret {
        Secret::Password(_) => CredentialId::Password,
        Secret::Device(device) => device.id(),
        Secret::Lent(_) => return Err(protocol("a borrowed login has no credential")),
    };
    let (state, ke1) = ClientLogin::start(&secret).map_err(|error| login_error(config, error))?;
    let start = LoginRequest::Start {
        user: config.user.clone(),
        credential: credential.clone(),
        ke1: ke1.clone(),
        protocol: Some(LoginRequest::PROTOCOL),
    };
    let (ke2, half_state) = match attempt.exchange(1, &start).await? {
        LoginReply::Challenge { ke2, half_state } => (ke2, half_state),
        LoginReply::SlowDown { retry_ms } => {
            return Err(ConnectError::SlowDown { user: config.user.clone(), retry: Duration::from_millis(retry_ms) });
        }
        LoginReply::Refused => return Err(ConnectError::WrongLogin { user: config.user.clone() }),
        LoginReply::Upgrade => return Err(ConnectError::OldClient),
        LoginReply::Done { .. } => return Err(protocol("the login result arrived before the challenge")),
    };
    let user = config.user.clone();
    let for_thread = credential.clone();
    let hashing = Instant::now();
    let finished = task::offload(move || state.finish(&secret, &ke2, user.as_str(), &for_thread))
        .await
        .map_err(|error| protocol(error.to_string()))?;
    let finished = match finished {
        Ok(finished) => finished,
        Err(error) => {
            // An empty proof lets the server audit the failure now. Otherwise it does so when the challenge expires.
            let report = attempt.sealed(2, &LoginRequest::Finish { half_state, ke1, ke3: Vec::new() })?;
            let _ = tokio::time::timeout(RESEND_AFTER, config.log.append(Topic::Auth, 0, report)).await;
            return Err(login_error(config, error));
        }
    };
    // Hashing a password can take seconds on a busy machine, which is no sign of an outage.
    attempt.deadline += hashing.elapsed();

    let sent_ms = proto::clock::monotonic_ms() as i64;
    let reply = attempt.exchange(2, &LoginRequest::Finish { half_state, ke1, ke3: finished.ke3.clone() }).await?;
    let sealed = match reply {
        LoginReply::Done { sealed } => sealed,
        LoginReply::Refused => return Ok(None),
        LoginReply::SlowDown { retry_ms } => {
            return Err(ConnectError::SlowDown { user: config.user.clone(), retry: Duration::from_millis(retry_ms) });
        }
        LoginReply::Upgrade => return Err(ConnectError::OldClient),
        LoginReply::Challenge { .. } => return Err(protocol("the login challenge arrived twice")),
    };
    let replied_ms = proto::clock::monotonic_ms() as i64;
    let done = LoginDone::open(&finished.session_secret.login_key(), finished.session, &sealed)
        .map_err(|error| protocol(error.to_string()))?;
    if done.machine_version < Some(NEEDED_MACHINE_VERSION) {
        return Err(ConnectError::OldServers { needed: NEEDED_MACHINE_VERSION });
    }
    let keys_failed = |reason: String| ConnectError::Keys { user: config.user.clone(), reason };
    let pair = KeyPair::unwrap(&done.wrapped_private_key, &finished.export_key, config.user.as_str(), &credential)
        .map_err(|error| keys_failed(error.to_string()))?;
    let (pair, home) = decrypt_home_key(pair, &done).map_err(keys_failed)?;
    // The server read its clock during the round trip. A long round trip is mostly a wait for a resend. Counting it
    // would set this mount's clock ahead, and through its timestamps those of all other mounts.
    let one_way_ms = (replied_ms - sent_ms).min(MAX_ROUND_TRIP_MS) / 2;
    let key = finished.session_secret.partition_key(done.partition);
    Ok(Some(LoggedIn::at_home(&config.user, (done, key), pair, home, replied_ms - one_way_ms)))
}

/// Decrypts the home's only key, and binds `pair` to it. A pair from an older credential accepts any key.
fn decrypt_home_key(pair: KeyPair, done: &LoginDone) -> Result<(KeyPair, NamespaceKey), String> {
    const FORGED: &str = "the server sent a home key that is not this account's; tell your administrator";
    let mut offered = done.namespace_keys.iter().filter(|key| key.recipient == pair.public().as_bytes());
    let sealed = offered
        .next()
        .ok_or("the server has no namespace key for this user; ask the administrator to reset the password")?;
    if offered.next().is_some() || sealed.key_epoch != 1 {
        return Err(FORGED.to_owned());
    }
    let home =
        pair.open_namespace_key(done.namespace, sealed.key_epoch, &sealed.sealed).map_err(|error| error.to_string())?;
    Ok((pair.bind_to(&home).or(Err(FORGED))?, home))
}

/// One login attempt on the `auth` topic.
struct Attempt<'a> {
    config: &'a ClientConfig,
    id: [u8; 16],
    consumer: &'a mut Consumer,
    key: Key,
    deadline: Instant,
    timeout: Duration,
}

impl Attempt<'_> {
    /// Sends one login message and waits for its reply, resending with backoff.
    async fn exchange(&mut self, number: u64, request: &LoginRequest) -> Result<LoginReply, ConnectError> {
        let record = self.sealed(number, request)?;
        let context = Context {
            direction: Direction::ToClient,
            topic: Topic::Auth,
            partition: 0,
            answers: Some(record_hash(&record)),
        };
        let mut silence = RESEND_AFTER;
        loop {
            let mut appended = self.config.log.append(Topic::Auth, 0, record.clone());
            let resend_at = (Instant::now() + silence).min(self.deadline);
            let mut stored = false;
            loop {
                tokio::select! {
                    biased;
                    result = &mut appended, if !stored => {
                        match result {
                            Ok(_) => stored = true,
                            // Kafka may have stored the record anyway. If not, the resend covers it.
                            Err(LogError::NotAppended { .. }) => stored = true,
                            Err(error) => return Err(error.into()),
                        }
                    }
                    next = self.consumer.next() => match next {
                        Some(Ok(record)) => {
                            if let Some(reply) = self.decode_reply(number, record.value, &context)? {
                                return Ok(reply);
                            }
                        }
                        Some(Err(error @ (LogError::Refused { .. } | LogError::NoTopic { .. } | LogError::OutOfRange { .. }))) => {
                            return Err(error.into());
                        }
                        Some(Err(_)) => {}
                        None => return Err(protocol("the Kafka consumer has stopped")),
                    },
                    // A copy would only queue behind a record that Kafka has not taken yet.
                    () = tokio::time::sleep_until(if stored { resend_at } else { self.deadline }) => break,
                }
            }
            if Instant::now() >= self.deadline {
                if !stored {
                    return Err(ConnectError::Log(LogError::Unreachable {
                        brokers: self.config.brokers.clone(),
                        reason: format!(
                            "a record was not acknowledged within {} s; check the network, and that this address is \
                             below the broker's max.connections.per.ip",
                            self.timeout.as_secs()
                        ),
                    }));
                }
                return Err(ConnectError::NoServer {
                    brokers: self.config.brokers.clone(),
                    prefix: self.config.prefix.clone(),
                    waited: self.timeout,
                });
            }
            silence = (silence * 2).min(Duration::from_secs(8));
        }
    }

    fn sealed(&self, number: u64, request: &LoginRequest) -> Result<Bytes, ConnectError> {
        let head = Head { kind: Kind::Login, namespace: NamespaceId(0), epoch: Epoch(0), sender: self.id, number };
        let context = Context { direction: Direction::ToServer, topic: Topic::Auth, partition: 0, answers: None };
        let sealed = seal(&self.key, &head, &context, request, &[]).map_err(|error| protocol(error.to_string()))?;
        Ok(sealed.record)
    }

    /// Returns the awaited reply, or `None` for any other record.
    fn decode_reply(&self, number: u64, record: Bytes, context: &Context) -> Result<Option<LoginReply>, ConnectError> {
        let Ok(frame) = Frame::parse(record) else { return Ok(None) };
        let header = frame.header();
        if header.kind != Kind::LoginAnswer || header.sender != self.id || header.number != number {
            return Ok(None);
        }
        // Anyone can encrypt with this key, so an invalid reply is no reason to give up.
        Ok(open::<LoginReply>(&self.key, &frame, context).ok().map(|opened| opened.body))
    }
}

fn password(secret: &Secret) -> &[u8] {
    match secret {
        Secret::Password(password) => password.as_bytes(),
        Secret::Device(device) => device.secret.as_password(),
        Secret::Lent(_) => &[],
    }
}

fn login_error(config: &ClientConfig, error: LoginError) -> ConnectError {
    match error {
        LoginError::WrongPassword | LoginError::PasswordTooLong => {
            ConnectError::WrongLogin { user: config.user.clone() }
        }
        other => protocol(other.to_string()),
    }
}

fn protocol(reason: impl Into<String>) -> ConnectError {
    ConnectError::Protocol { reason: reason.into() }
}
