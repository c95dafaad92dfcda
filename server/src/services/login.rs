//! Serves logins over `auth`. OPAQUE takes four messages, and the server needs no state between them.
//!
//! Each attempt is recorded in partition 0 before its reply, so all servers count and throttle guesses alike. An
//! unknown user gets the same replies as a known one, and fails at the same step. A login yields a ticket, with which
//! the client opens its session in the namespace's partition.

mod audit;
mod tickets;

pub(crate) use tickets::{home_logins, share_login};

use crate::services::placement::Placement;
use crate::services::stale::StaleFilter;
use crate::state::health::Health;
use crate::state::live::LiveConsumer;
use crate::state::own_records::OwnRecords;
use crate::state::query::{LoginState, Query, QuerySender, UserHome};
use audit::Audit;
use kfs_machine::effect::Verdict;
use kfs_machine::{Scope, StoredUser};
use lru::LruCache;
use proto::clock::{Clock, monotonic_ms};
use proto::frame::{Frame, Kind};
use proto::keys::ClusterKey;
use proto::log::{Log, Topic};
use proto::login::{CredentialId, Known, LoginError, ServerDone, public_key, server_finish, server_start};
use proto::message::{LoginDone, LoginReply, LoginRequest, ServerRecord, Ticket, UserName};
use proto::seal::{Context, Direction, Head, open, seal};
use proto::{Epoch, NamespaceId, SessionId};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::timeout;

/// The oldest [`LoginRequest::PROTOCOL`] that this server supports. It also admits the clients that name none.
const MIN_PROTOCOL: u32 = 1;

/// Further logins wait in the topic.
const MAX_CONCURRENT_LOGINS: usize = 64;

/// The most attempts that may wait for the state machine's verdict. Further ones get no reply.
const MAX_PENDING_ATTEMPTS: usize = 1024;

/// How long a login waits for its attempt record to be applied. The client retries after a timeout.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);

/// Older login messages are skipped. A client that still waits repeats its message at least every 8 s.
const STALE_AFTER: Duration = Duration::from_secs(15);

/// The capacity of [`Service::succeeded`]. Evicting an entry takes this many logins, which is slower than throttled
/// guessing.
const MAX_SUCCEEDED_LOGINS: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// The login tasks that wait for the state machine's verdict, by attempt id.
#[derive(Default)]
pub(crate) struct Attempts {
    waiting: Mutex<BTreeMap<[u8; 16], oneshot::Sender<Verdict>>>,
}

impl Attempts {
    /// Registers a waiter for an attempt's verdict. Returns `None` if too many are waiting.
    fn wait_for(&self, attempt: [u8; 16]) -> Option<oneshot::Receiver<Verdict>> {
        let mut waiting = self.waiting.lock().expect("nobody panics while holding it");
        if waiting.len() >= MAX_PENDING_ATTEMPTS {
            waiting.retain(|_, waiting| !waiting.is_closed());
        }
        if waiting.len() >= MAX_PENDING_ATTEMPTS {
            return None;
        }
        let (decided, decision) = oneshot::channel();
        waiting.insert(attempt, decided);
        Some(decision)
    }

    /// Passes a verdict to its waiter. An attempt that another server recorded has none.
    pub fn decided(&self, attempt: [u8; 16], verdict: Verdict) {
        let waiting = self.waiting.lock().expect("nobody panics while holding it").remove(&attempt);
        if let Some(waiting) = waiting {
            // The login task may have timed out.
            let _ = waiting.send(verdict);
        }
    }
}

pub(crate) struct Logins {
    pub log: Arc<dyn Log>,
    pub cluster: Arc<ClusterKey>,
    pub own: Arc<OwnRecords>,
    pub queries: QuerySender,
    pub placement: Arc<Placement>,
    pub health: Arc<Health>,
    pub attempts: Arc<Attempts>,
    pub epoch: Epoch,
    /// The topic `auth`.
    pub requests: LiveConsumer,
    pub clock: Clock,
    /// Whether this server is active.
    pub is_active: watch::Receiver<bool>,
}

struct Service {
    log: Arc<dyn Log>,
    cluster: Arc<ClusterKey>,
    own: Arc<OwnRecords>,
    queries: QuerySender,
    placement: Arc<Placement>,
    health: Arc<Health>,
    attempts: Arc<Attempts>,
    epoch: Epoch,
    clock: Clock,
    /// Logins whose success has been recorded. Anyone who reads the topic can replay a login's last message. The reply
    /// is useless to them, but the replay must not reset the count of failed guesses.
    succeeded: Mutex<LruCache<SessionId, ()>>,
    audit: Audit,
}

/// Serves logins until the server's runtime ends.
pub(crate) async fn serve(logins: Logins) {
    let Logins { log, cluster, own, queries, placement, health, attempts, epoch, mut requests, clock, is_active } =
        logins;
    let succeeded = Mutex::new(LruCache::new(MAX_SUCCEEDED_LOGINS));
    let audit = Audit::default();
    let service =
        Arc::new(Service { log, cluster, own, queries, placement, health, attempts, epoch, clock, succeeded, audit });
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_LOGINS));
    let mut filter = StaleFilter::new(STALE_AFTER);
    loop {
        let record = requests.next().await;
        if filter.is_stale(&record, monotonic_ms()) {
            continue;
        }
        let Ok(frame) = Frame::parse(record.value) else { continue };
        // Replies share this topic. A standby drops requests, because clients retry within a second.
        if frame.header().kind != Kind::Login || !*is_active.borrow() {
            continue;
        }
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let service = service.clone();
        proto::task::spawn(async move {
            service.handle(&frame).await;
            drop(permit);
        });
    }
}

impl Service {
    async fn handle(&self, frame: &Frame) {
        let header = frame.header();
        let context = Context { direction: Direction::ToServer, topic: Topic::Auth, partition: 0, answers: None };
        let request = match open::<LoginRequest>(&public_key(), frame, &context) {
            Ok(request) => request,
            Err(error) => {
                tracing::debug!("skipped a login: {error}");
                return;
            }
        };
        let reply = match request.body {
            LoginRequest::Start { protocol: Some(protocol), .. } if protocol < MIN_PROTOCOL => {
                Some(LoginReply::Upgrade)
            }
            LoginRequest::Start { user, credential, ke1, .. } => {
                self.start(header.sender, user, credential, &ke1).await
            }
            LoginRequest::Finish { half_state, ke1, ke3 } => self.finish(header.sender, &half_state, &ke1, &ke3).await,
        };
        // Without a reply, the client retries.
        let Some(reply) = reply else { return };

        let head = Head {
            kind: Kind::LoginAnswer,
            namespace: NamespaceId(0),
            epoch: Epoch(0),
            sender: header.sender,
            number: header.number,
        };
        let context = Context { direction: Direction::ToClient, answers: Some(frame.hash()), ..context };
        match seal(&public_key(), &head, &context, &reply, &[]) {
            // If the reply is lost, the client retries.
            Ok(sealed) => self.health.sample(Topic::Auth, 0, self.log.append(Topic::Auth, 0, sealed.record)),
            Err(error) => tracing::error!("cannot reply to a login: {error}"),
        }
    }

    async fn start(
        &self,
        attempt: [u8; 16],
        user: UserName,
        credential: CredentialId,
        ke1: &[u8],
    ) -> Option<LoginReply> {
        let attempt = attempt_id(attempt, &user, &credential, ke1);
        // Register before the append, so that the verdict cannot arrive first.
        let decision = self.attempts.wait_for(attempt)?;
        let record = ServerRecord::LoginAttempt { attempt, user: user.clone(), credential: credential.clone() };
        if let Err(error) = self.own.append(0, record).appended.await {
            tracing::warn!("cannot process the login of {user}: {error}");
            return None;
        }
        let verdict = timeout(DECISION_TIMEOUT, decision).await.ok()?.ok()?;
        if let Verdict::SlowDown { retry_ms } = verdict {
            audit::failed(&user, &credential, "too many failed attempts");
            return Some(LoginReply::SlowDown { retry_ms });
        }

        let state = self.login_state(&user).await?;
        let found = state.home.as_ref().and_then(|home| home.user.credential(&credential));
        let known = found.map(|found| Known { record: &found.record, version: version(&found.record) });
        match server_start(&self.cluster, user.as_str(), &credential, known, ke1, state.now) {
            Ok(started) => {
                match (&state.home, found) {
                    (None, _) => audit::failed(&user, &credential, "unknown user"),
                    (_, None) => audit::failed(&user, &credential, "unknown or revoked device"),
                    _ => self.audit.started(ke1, attempt, &user, &credential),
                }
                Some(LoginReply::Challenge { ke2: started.ke2, half_state: started.half_state })
            }
            Err(error) => {
                audit::failed(&user, &credential, error);
                Some(LoginReply::Refused)
            }
        }
    }

    async fn finish(&self, attempt: [u8; 16], half_state: &[u8], ke1: &[u8], ke3: &[u8]) -> Option<LoginReply> {
        // The log time is needed before the user is known, so query with a placeholder name.
        let nobody = UserName::new("nobody").ok()?;
        let now = self.login_state(&nobody).await?.now;
        let done = match server_finish(&self.cluster, half_state, ke1, ke3, now) {
            Ok(done) => done,
            // A server that is further ahead started this login. That server replies, or this one does on a retry.
            Err(LoginError::Ahead) => return None,
            // A client that detects a wrong password sends an empty proof.
            Err(_) if ke3.is_empty() => {
                self.audit.refused(ke1, "wrong password or secret");
                return Some(LoginReply::Refused);
            }
            Err(error) => {
                tracing::info!("a login failed: {error}");
                self.audit.refused(ke1, error);
                return Some(LoginReply::Refused);
            }
        };
        let user = UserName::new(&done.user).ok()?;
        let LoginState { home: Some(home), is_disabled, machine_version, .. } = self.login_state(&user).await? else {
            return Some(LoginReply::Refused);
        };
        // A client gives up on a version that is too low, so let it retry until the raise is complete.
        let machine_version = machine_version?;
        let Some(found) = home.user.credential(&done.credential) else { return Some(LoginReply::Refused) };
        if version(&found.record) != done.credential_version {
            tracing::info!("a login of {user} failed: the {} changed during the login", done.credential);
            return Some(LoginReply::Refused);
        }
        let wrapped = found.wrapped_private_key.clone();
        let credential = done.credential.clone();
        let is_new = {
            let mut succeeded = self.succeeded.lock().expect("nobody panics while holding it");
            // Check before `put`, so that a replayed login cannot change the eviction order.
            !succeeded.contains(&done.session) && succeeded.put(done.session, ()).is_none()
        };
        if is_new {
            let attempt = attempt_id(attempt, &user, &credential, ke1);
            match is_disabled {
                true => self.audit.refused(ke1, "the user is disabled"),
                false => self.audit.succeeded(ke1, attempt, &user, &credential),
            }
            // A disabled user's correct password must not count as a guess, nor a device's attempt as its last login.
            if !is_disabled || credential == CredentialId::Password {
                drop(self.own.append(0, ServerRecord::LoginSuccess { attempt, user: user.clone(), credential }));
            }
        }
        if is_disabled {
            return Some(LoginReply::Refused);
        }
        let partitions = self.placement.assign(done.session);
        self.grant(&done, home, wrapped, partitions, machine_version)
            .inspect_err(|error| tracing::error!("cannot reply to the login of {user}: {error}"))
            .ok()
    }

    /// Builds the reply to a successful login, with its ticket and the user's encrypted keys.
    fn grant(
        &self,
        done: &ServerDone,
        home: UserHome,
        wrapped: Vec<u8>,
        (replies_partition, bulk_partition): (u32, u32),
        machine_version: u32,
    ) -> Result<LoginReply, proto::seal::SealError> {
        let UserHome { user, log_time, volatile } = home;
        let StoredUser { name, uid, gid, namespace, partition, public_key, namespace_keys, seen, .. } = user;
        let ticket = Ticket {
            session: done.session,
            user: name,
            namespace,
            partition,
            epoch: self.epoch,
            key: done.session_secret.partition_key(partition),
            issued: log_time,
            user_seen: seen,
            replies_partition,
            bulk_partition,
            uid,
            gid,
        };
        let scope = Scope { credential: Some(done.credential.clone()), member: None };
        let reply = LoginDone {
            wrapped_private_key: wrapped,
            // The recovery key's copies are of no use to the user.
            namespace_keys: namespace_keys.into_iter().filter(|key| key.recipient == public_key).collect(),
            server_time_ms: self.clock.now_ms(),
            machine_version: Some(machine_version),
            ..tickets::issue(&self.cluster, &ticket, &scope, volatile)?
        };
        Ok(LoginReply::Done { sealed: reply.seal(&done.session_secret.login_key())? })
    }

    async fn login_state(&self, user: &UserName) -> Option<LoginState> {
        self.queries.send(|reply| Query::User { user: user.clone(), reply }).await
    }
}

/// Hashes the whole login request, so that a different request with the same number cannot reuse its verdict.
fn attempt_id(number: [u8; 16], user: &UserName, credential: &CredentialId, ke1: &[u8]) -> [u8; 16] {
    let encoded = rmp_serde::to_vec(&(number, user, credential, ke1)).expect("a question has an encoding");
    *blake3::hash(&encoded).as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// A credential's version, which is a hash of its registration record.
fn version(record: &[u8]) -> u64 {
    let hash = blake3::hash(record);
    u64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("a hash has 32 bytes"))
}
