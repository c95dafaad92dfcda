//! A process's single view of a Kafka cluster: its brokers, its partitions' leaders and the current credentials.
//!
//! Every librdkafka client is opened from the view and stays registered with it. Alone, a client knows only the
//! settings that it was created with, and waits for a hung broker until its requests time out.
//!
//! * The [`monitor`] watches all clients' sockets, and disconnects them from brokers that Kafka has given up.
//! * A [`probe`] gets metadata over its own connection while a client is in trouble.
//! * A new [generation](View::generation) makes every producer and consumer replace its client.
//!
//! No lock but `rotation` is held during I/O.

pub(crate) mod cluster;
mod credentials;
pub(crate) mod diagnosis;
pub mod faults;
pub(crate) mod link;
mod memory;
mod monitor;
mod probe;
pub(crate) mod query;
mod saved;
#[cfg(test)]
mod tests;
mod topology;

use super::settings::KafkaSettings;
use super::sockets::{Direction, address};
use crate::connection::SETUP_TIMEOUT;
use crate::connection::growth::Finding;
use crate::settings::properties;
use crate::sockets::budget::{Budget, Permit, PoolId};
use crate::sockets::client;
use crate::sockets::client::Callbacks;
use crate::sockets::incidents;
use crate::sockets::native;
use crate::sockets::native::ClientKind;
use crate::view::diagnosis::{Fault, Partition};
use credentials::{Credentials, Rotation};
use kfs_base::mutex::lock;
use memory::{Memory, Route};
use monitor::Monitor;
use proto::log::{LogError, Topic};
use rdkafka::ClientConfig;
use rdkafka::client::{Client, ClientContext};
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::metadata::Metadata;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, SystemTime};
use topology::Topology;

/// Views outlive their logs, so that a program that reconnects keeps what it has learnt.
static VIEWS: Mutex<Vec<Arc<View>>> = Mutex::new(Vec::new());
const MAX_UNUSED_VIEWS: usize = 8;
/// A mount's three producers and two consumers. Some open late, and must then still fit the limit on connections.
const USUAL_CLIENTS: usize = 5;

pub(crate) struct View {
    pub settings: KafkaSettings,
    topology: Mutex<Topology>,
    credentials: Mutex<Arc<Credentials>>,
    rotation: Mutex<Rotation>,
    generation: AtomicU64,
    has_used_saved_brokers: AtomicBool,
    pub monitor: Monitor,
    lanes: Budget,
    memory: Memory,
    /// The round trip that a lender has measured, if this process has borrowed its login.
    pub lent_round_trip: OnceLock<Duration>,
}

impl View {
    /// The view that all users of these brokers, topics and credentials share.
    pub fn of(settings: &KafkaSettings) -> Arc<View> {
        let find = |views: &[Arc<View>]| views.iter().find(|view| view.settings.has_same_access(settings)).cloned();
        if let Some(view) = find(&lock(&VIEWS)) {
            return view;
        }
        let (rotation, credentials) = Rotation::start(settings);
        let new = Arc::new(View {
            settings: settings.clone(),
            topology: Mutex::new(Topology::new(&settings.brokers, usize::from_le_bytes(proto::random::random()))),
            credentials: Mutex::new(Arc::new(credentials)),
            rotation: Mutex::new(rotation),
            generation: AtomicU64::new(0),
            has_used_saved_brokers: AtomicBool::new(false),
            monitor: Monitor::default(),
            lanes: Budget::default(),
            memory: Memory::load(settings),
            lent_round_trip: OnceLock::new(),
        });
        let mut views = lock(&VIEWS);
        find(&views).unwrap_or_else(|| {
            if views.len() >= MAX_UNUSED_VIEWS {
                views.retain(|view| Arc::strong_count(view) > 1);
            }
            views.push(new.clone());
            new
        })
    }

    pub fn all() -> Vec<Arc<View>> {
        lock(&VIEWS).clone()
    }

    /// Opens a client whose first metadata request includes `topic`.
    ///
    /// It starts with one address, because librdkafka would connect to several. The monitor adds the others if needed.
    pub fn open<C, T>(
        self: &Arc<Self>,
        config: &ClientConfig,
        context: C,
        topic: Option<&str>,
    ) -> Result<Arc<T>, LogError>
    where
        C: ClientContext + AsRef<Callbacks>,
        T: ClientKind<Context = C> + FromClientConfigAndContext<C>,
    {
        let (generation, is_lane) = (self.generation(), context.as_ref().is_lane());
        context.as_ref().generation.store(generation, Ordering::Relaxed);
        let mut addresses = self.addresses();
        if native::can_track_sockets(config) {
            addresses = Vec::from_iter(self.monitor.working_address(generation).or(addresses.into_iter().next()));
        }
        let credentials = self.credentials();
        let id = addresses.first().and_then(|address| self.broker_id(address));
        let client = Arc::new(native::open::<C, T>(&credentials.apply(config), context, topic, &addresses, id)?);
        // A lane's trouble says nothing about the cluster.
        if !is_lane {
            self.monitor.register(self, client.clone(), addresses);
        }
        Ok(client)
    }

    /// See [`Budget::allowed`].
    pub fn lanes_allowed(&self, pool: PoolId, demand: Option<usize>) -> usize {
        self.lanes.allowed(pool, demand, self.max_lanes(), Instant::now())
    }

    pub fn lane_permit(&self) -> Option<Permit> {
        self.lanes.permit(self.max_lanes())
    }

    /// Call this when a broker has rejected a lane.
    pub fn note_connection_limit(&self) {
        self.memory.note_limit(self.lanes.connected(), SystemTime::now());
    }

    /// What earlier transfers in this direction have found, if they used the present link.
    pub fn finding(&self, direction: Direction) -> Option<Finding> {
        // Uploads ask for every chunk, and the round trip costs a system call for each socket.
        let round_trip = self.memory.knows_links().then(|| self.round_trip())??;
        self.memory.finding(Route { direction, round_trip }, SystemTime::now())
    }

    pub fn note_finding(&self, direction: Direction, finding: Finding) {
        if let Some(round_trip) = self.monitor.round_trip() {
            self.memory.note_finding(Route { direction, round_trip }, finding, SystemTime::now());
        }
    }

    /// The configured and the learnt addresses, the most promising first.
    pub fn addresses(&self) -> Vec<String> {
        self.topology().addresses()
    }

    /// Whether the client predates a change of credentials or a redirection.
    pub fn is_outdated(&self, client: &Callbacks) -> bool {
        client.generation.load(Ordering::Relaxed) != self.generation()
    }

    /// Repeats an operation that Kafka refused, if the credentials turn out to have been rotated.
    pub fn with_current_credentials<T>(&self, operation: impl Fn() -> Result<T, LogError>) -> Result<T, LogError> {
        let generation = self.generation();
        let result = operation();
        if let Err(LogError::Refused { .. }) = result {
            self.reload_credentials(true);
            if self.generation() != generation {
                return operation();
            }
        }
        result
    }

    /// Fetches a topic's metadata through `client`, and learns from them. This creates no topic.
    pub fn metadata<C: ClientContext>(
        &self,
        client: &Client<C>,
        topic: Topic,
        timeout: Duration,
    ) -> Result<Metadata, KafkaError> {
        let metadata = client
            .fetch_metadata(Some(&self.settings.topic_name(topic)), timeout)
            .inspect_err(|error| self.follow_redirection(error))?;
        let cluster_id = native::cluster_id(client);
        let brokers = metadata.brokers().iter().map(|broker| (broker.id(), address(broker.host(), broker.port())));
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions()).map(Partition::from);
        let mut topology = self.topology();
        let has_changed = topology.set_brokers(cluster_id.clone(), brokers.collect(), Instant::now());
        topology.set_partitions(topic, partitions.collect(), Instant::now());
        let listed = topology.listed();
        drop(topology);
        if has_changed && let Some(cluster_id) = cluster_id {
            saved::store(&self.settings, cluster_id, listed);
        }
        Ok(metadata)
    }

    /// Blocks until the client has reached the partition's leader, or else any broker. The view learns the brokers from it.
    pub fn connect<C: ClientContext>(&self, client: &Client<C>, topic: Topic, partition: Option<u32>) {
        // A shorter timeout would close a connection that waits in the broker's queue.
        let metadata = || self.metadata(client, topic, SETUP_TIMEOUT).map(drop);
        let reached = match partition {
            Some(partition) => {
                client.fetch_watermarks(&self.settings.topic_name(topic), partition as i32, SETUP_TIMEOUT).map(drop)
            }
            // The bootstrap connection may serve the first query, and is then closed.
            None => metadata(),
        };
        // A leader that is down must not keep the view from learning the other brokers.
        if reached.is_ok() || partition.is_some() {
            let _ = metadata();
        }
    }

    pub fn set_min_in_sync(&self, topic: Topic, replicas: usize) {
        self.topology().set_min_in_sync(topic, replicas);
    }

    pub fn stalled_write(&self, topic: Topic, partition: u32) -> Option<String> {
        self.topology().stalled_write(&self.settings, topic, partition, Instant::now())
    }

    pub fn partial_outage(&self) -> Option<String> {
        self.topology().partial_outage(Instant::now())
    }

    pub fn has_had_metadata(&self) -> bool {
        self.topology().has_brokers()
    }

    /// Whether the configured addresses failed at the start, and a saved one replied.
    pub fn has_used_saved_brokers(&self) -> bool {
        self.has_used_saved_brokers.load(Ordering::Relaxed)
    }

    /// The faults in recent metadata, the most severe first.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = self.topology().faults(&self.settings, Instant::now());
        if self.monitor.has_rejected_client() {
            faults.iter_mut().for_each(Fault::add_limit_hint);
        }
        faults
    }

    /// The id of the broker that advertises this address, as this process or an earlier one has learnt it.
    fn broker_id(&self, address: &str) -> Option<i32> {
        let listed = self.topology().listed();
        let listed = if listed.is_empty() { saved::load(&self.settings)?.listed() } else { listed };
        listed.into_iter().find(|(_, listed)| listed == address).map(|(id, _)| id)
    }

    /// A broker or proxy can send its clients back to the configured addresses (KIP-1102).
    fn follow_redirection(&self, error: &KafkaError) {
        // librdkafka's own recovery is off; see `native::open`.
        if error.rdkafka_error_code() == Some(RDKafkaErrorCode::RebootstrapRequired)
            && self.topology().redirect(Instant::now())
        {
            tracing::info!("Kafka redirects its clients; reconnecting through {}", self.settings.brokers);
            self.generation.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Adopts changed credentials once Kafka accepts them. Blocks for that login.
    fn reload_credentials(&self, is_refused: bool) {
        let mut rotation = lock(&self.rotation);
        if is_refused {
            rotation.shorten_backoff();
        }
        let verify = |candidate: &Credentials| probe::log_in(self, candidate);
        if let Some(rotated) = rotation.check(&self.settings, &self.credentials(), verify) {
            tracing::info!("Kafka accepts the changed credentials; reconnecting with them");
            *lock(&self.credentials) = Arc::new(rotated);
            self.generation.fetch_add(1, Ordering::SeqCst);
            incidents::clear_refusal();
        } else if let Some(problem) = rotation.problem.as_ref().filter(|_| self.monitor.is_refused()) {
            self.report_refusal(format!(
                "the old credentials are invalid, and the changed ones are unusable: {problem}"
            ));
        }
    }

    /// A guest may have no connection yet when its transfer starts.
    pub fn round_trip(&self) -> Option<Duration> {
        self.monitor.round_trip().or(self.lent_round_trip.get().copied())
    }

    /// Each client has at most one connection to a broker.
    fn max_lanes(&self) -> usize {
        // A guest sends its requests and reads its replies through its lender.
        let usual = if self.lent_round_trip.get().is_some() { 1 } else { USUAL_CLIENTS };
        let configured = self.settings.max_connections().saturating_sub(self.monitor.clients().max(usual));
        self.memory.max_lanes(SystemTime::now()).map_or(configured, |learnt| learnt.min(configured))
    }

    fn report_refusal(&self, reason: String) {
        let tried = format!("accept the login at {}", self.settings.brokers);
        incidents::refused(LogError::Refused { tried, reason });
    }

    fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    fn credentials(&self) -> Arc<Credentials> {
        lock(&self.credentials).clone()
    }

    fn topology(&self) -> MutexGuard<'_, Topology> {
        lock(&self.topology)
    }
}
