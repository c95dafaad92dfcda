//! The thread that watches a view's clients. It never waits for Kafka, and ends with the last client.
//!
//! A hung broker sends no error. Closing its connections makes librdkafka treat it like a crashed one, and retry its
//! requests at the new leaders.

use super::{Callbacks, View, probe};
use crate::sockets::native::Native;
use kfs_base::mutex::lock;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const IDLE_TICK: Duration = Duration::from_secs(1);
const BUSY_TICK: Duration = Duration::from_millis(250);
/// How long a new client waits for its first address before it gets the others.
const FIRST_ADDRESS_TIMEOUT: Duration = Duration::from_millis(1500);
/// The same, if that address sends bytes but no metadata. A proxy completes its TLS handshake even without a broker.
const FIRST_METADATA_TIMEOUT: Duration = Duration::from_secs(5);
/// How long all configured addresses may be silent before saved ones are tried.
const CONFIGURED_ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Trouble counts as ongoing for this long after its last sign.
const TROUBLE_LIFETIME: Duration = Duration::from_secs(2);
/// Probing continues for this long afterwards, so that a diagnosis stays current.
const PROBE_LINGER: Duration = Duration::from_secs(20);
/// How often the credentials' files are read: normally, and during trouble.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
const URGENT_RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// librdkafka repeats an identical error only after 30 s.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(35);

#[derive(Default)]
pub struct Monitor {
    state: Mutex<State>,
    probes_always: AtomicBool,
}

#[derive(Default)]
struct State {
    members: Vec<Arc<Member>>,
    thread: Option<JoinHandle<()>>,
    trouble_at: Option<Instant>,
    refused_at: Option<Instant>,
}

/// A registered client.
struct Member {
    /// Upgraded only to steer the client, because its last owner has to wait for its threads.
    client: Weak<dyn Native>,
    callbacks: Callbacks,
    reply_time: Duration,
    opened_at: Instant,
    is_bootstrap_checked: AtomicBool,
    /// The bootstrap addresses that it has been given.
    addresses: Mutex<Vec<String>>,
}

impl Monitor {
    /// Reports that a client makes no progress, although its brokers may reply.
    pub fn report_trouble(&self) {
        lock(&self.state).trouble_at = Some(Instant::now());
    }

    /// Whether a broker has just closed a client's new connection without a reply.
    pub fn has_rejected_client(&self) -> bool {
        self.members().iter().any(|member| member.callbacks.sockets.is_rejected())
    }

    /// Keeps the metadata current even without trouble, at the cost of one connection.
    pub fn probe_always(&self) {
        self.probes_always.store(true, Ordering::Relaxed);
    }

    pub(super) fn register(&self, view: &Arc<View>, client: Arc<dyn Native>, addresses: Vec<String>) {
        let member = Member {
            client: Arc::downgrade(&client),
            callbacks: client.callbacks().clone(),
            reply_time: client.reply_time(),
            opened_at: Instant::now(),
            is_bootstrap_checked: AtomicBool::new(false),
            addresses: Mutex::new(addresses),
        };
        let mut state = lock(&self.state);
        state.members.push(Arc::new(member));
        spawn_unless_running(&mut state.thread, "kfs-brokers", view, run);
    }

    /// The address at which a client of this generation has most recently had a reply.
    pub(super) fn working_address(&self, generation: u64) -> Option<String> {
        let current = self
            .members()
            .into_iter()
            .filter(|member| member.callbacks.generation.load(Ordering::Relaxed) == generation);
        current.filter_map(|member| member.callbacks.sockets.latest_reply()).max().map(|(_, address)| address)
    }

    /// The round trip to the most distant broker that a client uses.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.members().iter().filter_map(|member| member.callbacks.sockets.round_trip()).max()
    }

    /// Includes the probe, which is no member.
    pub(super) fn clients(&self) -> usize {
        self.members().len() + usize::from(self.needs_probe())
    }

    pub(super) fn has_trouble(&self) -> bool {
        lock(&self.state).trouble_at.is_some_and(|at| at.elapsed() < TROUBLE_LIFETIME)
    }

    pub(super) fn needs_probe(&self) -> bool {
        let state = lock(&self.state);
        let had_trouble = state.trouble_at.is_some_and(|at| at.elapsed() < PROBE_LINGER);
        !state.members.is_empty() && (had_trouble || self.probes_always.load(Ordering::Relaxed))
    }

    /// Whether no client has had a reply, and one has given the configured addresses their time.
    pub(super) fn is_bootstrap_failing(&self) -> bool {
        let members = self.members();
        !members.iter().any(|member| member.callbacks.sockets.has_had_reply())
            && members.iter().any(|member| member.has_failed(CONFIGURED_ADDRESS_TIMEOUT))
    }

    pub(super) fn is_refused(&self) -> bool {
        lock(&self.state).refused_at.is_some_and(|at| at.elapsed() < REFUSAL_LIFETIME)
    }

    fn members(&self) -> Vec<Arc<Member>> {
        lock(&self.state).members.iter().filter(|member| member.client.strong_count() > 0).cloned().collect()
    }

    /// Without clients it also releases the thread's slot, so that the next registration starts another.
    fn prune(&self) -> bool {
        let mut state = lock(&self.state);
        state.members.retain(|member| member.client.strong_count() > 0);
        if state.members.is_empty() {
            state.thread = None;
        }
        state.thread.is_some()
    }
}

impl Member {
    /// Whether the client has never had a reply, and its attempts have failed or taken `timeout`.
    fn has_failed(&self, timeout: Duration) -> bool {
        let sockets = &self.callbacks.sockets;
        !sockets.has_had_reply() && (sockets.have_all_failed() || self.opened_at.elapsed() >= timeout)
    }

    /// Whether the client's first metadata are overdue. True at most once.
    fn take_stalled_bootstrap(&self) -> bool {
        self.opened_at.elapsed() >= FIRST_METADATA_TIMEOUT
            && !self.is_bootstrap_checked.swap(true, Ordering::Relaxed)
            && self.client.upgrade().is_some_and(|client| !client.knows_cluster())
    }

    fn add_addresses(&self, mut addresses: Vec<String>) {
        let mut given = lock(&self.addresses);
        addresses.retain(|address| !given.contains(address));
        if !addresses.is_empty()
            && let Some(client) = self.client.upgrade()
        {
            client.add_brokers(&addresses);
            client.refresh_metadata();
            given.append(&mut addresses);
        }
    }
}

fn run(view: &Arc<View>) {
    let (mut prober, mut reloader, mut reloaded_at) = (None, None, Instant::now());
    std::thread::sleep(BUSY_TICK);
    while view.monitor.prune() {
        let is_waiting = check_clients(view);
        let has_trouble = view.monitor.has_trouble();
        if view.monitor.needs_probe() {
            spawn_unless_running(&mut prober, "kfs-probe", view, |view| probe::run(view));
        }
        if reloaded_at.elapsed()
            >= if has_trouble || view.monitor.is_refused() { URGENT_RELOAD_INTERVAL } else { RELOAD_INTERVAL }
        {
            reloaded_at = Instant::now();
            spawn_unless_running(&mut reloader, "kfs-credentials", view, |view| {
                view.reload_credentials(view.monitor.is_refused())
            });
        }
        std::thread::sleep(if has_trouble || is_waiting { BUSY_TICK } else { IDLE_TICK });
    }
}

/// Returns whether a client still waits for its first reply.
fn check_clients(view: &View) -> bool {
    let (blocked, mut silent, mut is_waiting) = (view.topology().blocked(Instant::now()), BTreeSet::new(), false);
    for member in view.monitor.members() {
        let callbacks = &member.callbacks;
        // A broker ignores a throttled connection for the time that it has announced.
        let unresponsive =
            callbacks.sockets.unresponsive(member.reply_time + callbacks.throttling.delay().unwrap_or_default());
        let was_disconnected = callbacks.sockets.block(&blocked);
        let has_failed = member.has_failed(FIRST_ADDRESS_TIMEOUT);
        if has_failed || member.take_stalled_bootstrap() || was_disconnected && !callbacks.sockets.has_left_bootstrap()
        {
            member.add_addresses(view.addresses());
        }
        // librdkafka skips its own refresh if no other broker is connected at the moment of the failure.
        if !was_disconnected
            && !unresponsive.is_disjoint(&blocked)
            && let Some(client) = member.client.upgrade()
        {
            client.refresh_metadata();
        }
        let refusal = callbacks.last_error.take_new_refusal().filter(|_| !view.is_outdated(callbacks));
        if refusal.is_some() {
            lock(&view.monitor.state).refused_at = Some(Instant::now());
        }
        if has_failed || !unresponsive.is_empty() {
            view.monitor.report_trouble();
        }
        // A first login's caller reports the refusal itself.
        if let Some(reason) = refusal.filter(|_| view.topology().cluster_id().is_some()) {
            view.report_refusal(reason);
        }
        if unresponsive.is_empty() {
            callbacks.sockets.close_surplus();
        }
        is_waiting |= !callbacks.sockets.has_had_reply();
        silent.extend(unresponsive);
    }
    view.topology().set_silent(silent, Instant::now());
    is_waiting
}

/// If the thread cannot start, the next call tries again.
fn spawn_unless_running(slot: &mut Option<JoinHandle<()>>, name: &str, view: &Arc<View>, work: fn(&Arc<View>)) {
    if slot.as_ref().is_none_or(JoinHandle::is_finished) {
        let view = view.clone();
        *slot = std::thread::Builder::new().name(name.to_owned()).spawn(move || work(&view)).ok();
    }
}
