//! Lends a client's login, and passes its guests' records to and from Kafka.
//!
//! A guest's replies arrive on the partition that the host reads anyway. No guest can block the host: each has a queue,
//! and is disconnected if that fills.

use super::{Ask, Event, HEARTBEAT, key_of};
use crate::connect::Login;
use crate::connection::Tap;
use crate::{Client, ConnectError, FlushedSessions, Loan};
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_sys::control::logins::Turn;
use kfs_sys::socket::{Channel, Server};
use proto::SessionId;
use proto::frame::session_of;
use proto::log::{LogError, Record, Sink, SinkHandle, Start, Topic};
use proto::message::ShareLogin;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Half the time for which the server accepts a ticket, in milliseconds. That clock includes a suspend.
const TICKET_LIFETIME_MS: u64 = 30_000;
/// After this and a few round trips, a guest with its own credential logs in itself, and learns what is wrong.
const TICKET_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the last requests of a guest that has exited may wait for Kafka. After that they must not take effect.
const LAST_APPENDS_TIMEOUT: Duration = Duration::from_secs(3);
/// The limits for one guest. Its own windows keep it far below them.
const MAX_APPENDS: u32 = 4096;
const MAX_EVENTS: usize = 8192;
const MAX_SESSIONS: usize = 4096;
const MAX_STREAMS: usize = 64;

pub struct Host {
    pub(super) client: Client,
    state: Option<PathBuf>,
    flushed: Box<dyn Fn() -> FlushedSessions + Send + Sync>,
    runtime: Handle,
    /// Unused tickets, and when they were requested.
    tickets: tokio::sync::Mutex<(Vec<ShareLogin>, u64)>,
}

/// A login socket, which is removed on drop.
pub(super) struct Listening {
    path: PathBuf,
    _server: Server,
}

/// A guest's loan and its host, or the reason for a refusal.
pub(super) type Offer = Result<(Arc<Host>, Loan), Arc<ConnectError>>;

/// One guest's connection.
struct Relay {
    host: Arc<Host>,
    channel: Channel,
    events: mpsc::SyncSender<(Event, Bytes)>,
    /// The id and the partition of the stream that the host's own consumer feeds.
    tapped: Mutex<Option<(u64, u32)>>,
    /// The streams with a consumer of their own, which is `None` while it starts.
    streams: Mutex<BTreeMap<u64, Option<SinkHandle>>>,
}

impl Host {
    /// Call this inside the runtime. `state` is the directory in which `home` pins keys.
    pub fn new(
        home: Client,
        state: Option<PathBuf>,
        flushed: impl Fn() -> FlushedSessions + Send + Sync + 'static,
    ) -> Arc<Host> {
        let flushed = Box::new(flushed);
        let state = state.filter(|dir| dir.to_str().is_some());
        Arc::new(Host { client: home, state, flushed, runtime: Handle::current(), tickets: Default::default() })
    }

    /// Serves the processes that have the same credential and configuration, until the runtime ends.
    pub fn offer(self: &Arc<Self>, login: &Login) {
        let (Some(key), host) = (key_of(login), Arc::clone(self)) else { return };
        let answer = move |channel| serve(channel, &host.runtime, Arc::clone(&host).quick_loan());
        let listen = || -> io::Result<Listening> {
            let (listener, path) = Turn::take()?.bind(&key)?;
            Listening::start(listener, path, answer)
        };
        match listen() {
            Ok(listening) => drop(self.runtime.spawn(async move {
                let _listening = listening;
                std::future::pending::<()>().await;
            })),
            Err(error) => tracing::debug!("commands cannot use this login: {error}"),
        }
    }

    /// Serves a command inside the host's own mount or folder. The command starts once `ready` has completed.
    pub fn lend(
        self: &Arc<Self>,
        channel: Channel,
        ready: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let host = Arc::clone(self);
        serve(channel, &self.runtime, async move {
            // This guest cannot log in itself, so its ticket must be valid for sure.
            tokio::join!(ready, host.clone().loan(0, host.client.timeout())).1
        })
    }

    pub fn is_online(&self) -> bool {
        let health = self.client.health();
        !health.is_offline() && !health.is_login_refused() && !self.is_disrupted(TICKET_TIMEOUT)
    }

    /// A loan for a guest that can log in itself.
    pub(super) async fn quick_loan(self: Arc<Self>) -> Offer {
        if !self.is_online() {
            return Err(Arc::new(self.outage(Duration::ZERO)));
        }
        let timeout = TICKET_TIMEOUT + Duration::from_millis(8 * self.client.health().trips().last_ms);
        self.loan(TICKET_LIFETIME_MS, timeout).await
    }

    /// Fetches tickets before the first guest asks.
    pub(super) async fn prepare(self: &Arc<Self>) -> Result<(), Arc<ConnectError>> {
        Arc::clone(self).loan(0, self.client.timeout()).await.map(drop)
    }

    async fn loan(self: Arc<Self>, max_age_ms: u64, timeout: Duration) -> Offer {
        let ticket = tokio::time::timeout(timeout, self.ticket(max_age_ms)).await;
        let mut ticket = ticket.unwrap_or_else(|_| Err(self.outage(timeout)))?;
        let context = &self.client.inner.context;
        let now = context.now();
        ticket.done.server_time_ms = now.secs * 1000 + i64::from(now.nanos / 1_000_000);
        let of_requests = Duration::from_millis(self.client.health().trips().least_ms);
        let loan = Loan {
            ticket,
            pair: context.identity.pair.clone(),
            home: context.identity.trust.home_key().clone(),
            user: context.config.user.clone(),
            brokers: context.config.brokers.clone(),
            prefix: context.config.prefix.clone(),
            state: self.state.clone(),
            timeout: context.config.timeout,
            round_trip: context.config.log.round_trip().unwrap_or(of_requests),
            flushed: FlushedSessions::new(),
        };
        Ok((self, loan))
    }

    async fn ticket(&self, max_age_ms: u64) -> Result<ShareLogin, ConnectError> {
        let arrived_ms = proto::clock::monotonic_ms();
        let (tickets, requested_ms) = &mut *self.tickets.lock().await;
        if tickets.is_empty() || *requested_ms + max_age_ms < arrived_ms {
            let (account, now_ms) = (self.client.account(), proto::clock::monotonic_ms());
            *tickets = account.home_tickets().await.map_err(|error| match account.login_error(error) {
                ConnectError::NoServer { waited, .. } => self.outage(waited),
                error => error,
            })?;
            *requested_ms = now_ms;
        }
        tickets.pop().ok_or_else(|| ConnectError::Protocol { reason: "the server sent no ticket".to_owned() })
    }

    fn is_disrupted(&self, within: Duration) -> bool {
        self.client.inner.context.config.log.link_status().since_disruption.is_some_and(|since| since < within)
    }

    fn outage(&self, waited: Duration) -> ConnectError {
        crate::kafka::outage(&self.client.inner.context.config, self.is_disrupted(TICKET_TIMEOUT), waited)
    }
}

impl Listening {
    pub fn start(
        listener: UnixListener,
        path: PathBuf,
        answer: impl Fn(Channel) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Listening> {
        Ok(Listening { path, _server: Server::start(listener, rustix::process::geteuid().as_raw(), answer)? })
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Sends the offer, and then relays the guest's records until it hangs up.
pub(super) fn serve(
    channel: Channel,
    runtime: &Handle,
    offer: impl Future<Output = Offer> + Send + 'static,
) -> io::Result<()> {
    let mut beat = Instant::now();
    let mut offer = channel.wait_for(runtime, offer, || {
        if beat.elapsed() >= HEARTBEAT {
            beat = Instant::now();
            // After a failure, the wait ends.
            let _ = channel.send(&());
        }
    })?;
    if let Ok((host, loan)) = &mut offer {
        loan.flushed = (host.flushed)();
    }
    channel.send(&offer.as_ref().map(|(_, loan)| loan).map_err(Arc::as_ref))?;
    let Ok((host, _)) = offer else { return Ok(()) };
    let (events, queue) = mpsc::sync_channel(MAX_EVENTS);
    let relay = Arc::new(Relay { host, channel, events, tapped: Mutex::default(), streams: Mutex::default() });
    let sending = Arc::clone(&relay);
    std::thread::Builder::new().name("kfs-host".to_owned()).spawn(move || sending.send_events(&queue))?;
    relay.answer();
    Ok(())
}

impl Relay {
    fn answer(self: &Arc<Self>) {
        let (inner, runtime) = (&self.host.client.inner, &self.host.runtime);
        let (log, appends) = (&inner.context.config.log, Arc::new(Semaphore::new(MAX_APPENDS as usize)));
        let (relay, mut sessions) = (Arc::clone(self), BTreeSet::<SessionId>::new());
        let tap: Tap = Arc::new(move |record| relay.pass_reply(record));
        while let Ok((ask, payload)) = self.channel.receive_with(None) {
            match ask {
                Ask::Append { id, topic, partition, is_ordered } => {
                    let Ok(permit) = Arc::clone(&appends).try_acquire_owned() else { break };
                    if let Some(session) = session_of(&payload).filter(|session| sessions.insert(*session)) {
                        inner.inbox.set_tap(session, Some(Arc::clone(&tap)));
                    }
                    if sessions.len() > MAX_SESSIONS {
                        break;
                    }
                    let appended = match is_ordered {
                        true => log.append(topic, partition, payload.into()),
                        false => log.append_unordered(topic, partition, payload.into()),
                    };
                    let relay = Arc::clone(self);
                    runtime.spawn(async move {
                        relay.queue(Event::Done { id, result: appended.await }, Bytes::new());
                        drop(permit);
                    });
                }
                Ask::Read { id, topic: Topic::Replies, partition }
                    if inner.inbox.replies_partition() == Some(partition) =>
                {
                    *lock(&self.tapped) = Some((id, partition));
                    self.queue(Event::Done { id, result: Ok(0) }, Bytes::new());
                }
                Ask::Read { .. } if lock(&self.streams).len() >= MAX_STREAMS => break,
                Ask::Read { id, topic, partition } => {
                    lock(&self.streams).insert(id, None);
                    let relay = Arc::clone(self);
                    runtime.spawn_blocking(move || relay.start_stream(id, topic, partition));
                }
                Ask::Stop { id } => drop(lock(&self.streams).remove(&id)),
                Ask::Hurry(topic) => log.hurry(topic),
                Ask::Abort(topic) => log.abort_appends(topic),
                Ask::Transfer(topic, bytes) => log.prepare_transfer(topic, bytes),
            }
        }
        self.channel.hang_up();
        sessions.into_iter().for_each(|session| inner.inbox.set_tap(session, None));
        lock(&self.streams).clear();
        let deadline = Instant::now() + LAST_APPENDS_TIMEOUT;
        while appends.available_permits() < MAX_APPENDS as usize {
            if Instant::now() >= deadline {
                // The other sessions resend their requests.
                return log.abort_appends(Topic::Requests);
            }
            std::thread::sleep(HEARTBEAT / 20);
        }
    }

    fn start_stream(self: Arc<Self>, id: u64, topic: Topic, partition: u32) {
        let consumer = self.host.client.inner.context.config.log.read_from(&[(topic, partition, Start::End)]);
        let started = consumer.and_then(|records| records.hand_to("kfs-relay", Forwarder { id, relay: self.clone() }));
        self.queue(Event::Done { id, result: started.as_ref().map(|_| 0).map_err(Clone::clone) }, Bytes::new());
        let mut streams = lock(&self.streams);
        match (streams.get_mut(&id), started) {
            (Some(stream), Ok(handle)) => *stream = Some(handle),
            _ => drop(streams.remove(&id)),
        }
    }

    fn pass_reply(&self, Record { offset, append_time_ms, value, .. }: Record) {
        if let Some((id, _)) = *lock(&self.tapped) {
            self.queue(Event::Record { id, offset, append_time_ms }, value);
        }
    }

    fn queue(&self, event: Event, payload: Bytes) {
        if let Err(mpsc::TrySendError::Full(_)) = self.events.try_send((event, payload)) {
            self.channel.hang_up();
        }
    }

    /// Runs until the connection ends.
    fn send_events(&self, queue: &mpsc::Receiver<(Event, Bytes)>) -> io::Result<()> {
        let (inner, mut beat) = (&self.host.client.inner, Instant::now());
        loop {
            match queue.recv_timeout(HEARTBEAT.saturating_sub(beat.elapsed())) {
                Ok((event, payload)) => self.channel.send_with(&event, &payload)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            if beat.elapsed() < HEARTBEAT {
                continue;
            }
            beat = Instant::now();
            self.channel.send(&Event::Alive(inner.context.config.log.link_status()))?;
            // The host's next session may read another partition. The guest then asks for a stream again.
            let moved =
                lock(&self.tapped).take_if(|(_, partition)| inner.inbox.replies_partition() != Some(*partition));
            if let Some((id, partition)) = moved {
                let topic = Topic::Replies.suffix().to_owned();
                let error = LogError::OutOfRange { topic, partition, offset: 0, first: 0, next: 0 };
                self.channel.send(&Event::Failed { id, error })?;
            }
        }
    }
}

/// Feeds a stream from its own consumer. It bypasses the queue, so that a slow guest slows the consumer.
struct Forwarder {
    id: u64,
    relay: Arc<Relay>,
}

impl Sink for Forwarder {
    fn take(&mut self, item: Result<Record, LogError>) -> ControlFlow<()> {
        let (id, channel) = (self.id, &self.relay.channel);
        let sent = match item {
            Ok(Record { offset, append_time_ms, value, .. }) => {
                channel.send_with(&Event::Record { id, offset, append_time_ms }, &value)
            }
            Err(error) => channel.send(&Event::Failed { id, error }),
        };
        if sent.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    fn rest(&mut self) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}
