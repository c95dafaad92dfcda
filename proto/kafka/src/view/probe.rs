//! Queries Kafka over a separate connection, because a client sends its own queries to the broker that has hung.

use super::credentials::Credentials;
use super::{Callbacks, View, client, native, saved};
use crate::connection::{Backoff, SETUP_TIMEOUT};
use crate::sockets::warm_up;
use crate::view::diagnosis;
use proto::log::{LogError, Topic};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often the list of brokers is fetched during trouble.
const BROKERS_INTERVAL: Duration = Duration::from_millis(500);
/// How often all topics are fetched, which takes some kilobytes.
const TOPICS_INTERVAL: Duration = Duration::from_secs(5);
/// Large topics are fetched less often, so that they take at most 10% of a 0.5 Mbit/s link.
const INTERVAL_PER_PARTITION: Duration = Duration::from_millis(7);
/// The timeout doubles after each round in which no broker replied, to fit a slow link.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// A broker that is cut off from its peers serves stale metadata, so lasting trouble moves the probe to the next one.
const MAX_TROUBLE_PER_BROKER: Duration = Duration::from_secs(20);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const EVENT_INTERVAL: Duration = Duration::from_millis(100);

/// Updates the view from one broker after the other, for as long as the monitor needs it.
pub(super) fn run(view: &View) {
    let mut backoff = Backoff::new(BROKERS_INTERVAL, MAX_PAUSE, u64::from_le_bytes(proto::random::random()));
    let (mut tried, mut timeout, mut has_reply) = (BTreeSet::new(), MIN_TIMEOUT, false);
    while view.monitor.needs_probe() {
        let (cluster_id, targets) = targets(view);
        if let Some(target) = targets.iter().find(|target| !tried.contains(*target)) {
            tried.insert(target.clone());
            let others = targets.iter().filter(|other| *other != target).cloned().collect();
            match Probe::connect(view, &view.credentials(), std::slice::from_ref(target), &others, timeout) {
                Ok(probe) if probe.cluster_id == cluster_id => {
                    view.has_used_saved_brokers.fetch_or(view.topology().cluster_id() != cluster_id, Ordering::Relaxed);
                    has_reply |= probe.follow(view, timeout);
                }
                Ok(_) => tracing::debug!(target: "kafka", "{target} now belongs to another Kafka cluster"),
                Err(error) => tracing::debug!(target: "kafka", "cannot probe {target}: {error}"),
            }
            continue;
        }
        if std::mem::take(&mut has_reply) || tried.is_empty() {
            backoff.reset();
            timeout = (timeout / 2).max(MIN_TIMEOUT);
        } else {
            timeout = (timeout * 2).min(SETUP_TIMEOUT);
        }
        tried.clear();
        std::thread::sleep(backoff.next_delay());
    }
}

/// Checks that Kafka accepts the credentials, and that their principal may use kfs's topics.
pub(super) fn log_in(view: &View, credentials: &Credentials) -> Result<(), String> {
    let timeout = LOGIN_TIMEOUT.min(view.settings.timeout);
    let probe = Probe::connect(view, credentials, &view.addresses(), &BTreeSet::new(), timeout)?;
    let name = view.settings.topic_name(Topic::Auth);
    let metadata = probe.client.fetch_metadata(Some(&name), timeout).map_err(|error| error.to_string())?;
    match metadata.topics().first().and_then(|topic| topic.error()).map(RDKafkaErrorCode::from) {
        Some(RDKafkaErrorCode::TopicAuthorizationFailed) => Err(format!("their principal has no ACL on topic {name}")),
        _ => Ok(()),
    }
}

/// The addresses to try, and the cluster id that they must report.
fn targets(view: &View) -> (Option<String>, Vec<String>) {
    let cluster_id = view.topology().cluster_id();
    if cluster_id.is_none()
        && view.monitor.is_bootstrap_failing()
        && let Some(mut saved) = saved::load(&view.settings)
    {
        let configured = view.addresses();
        saved.addresses.retain(|address| !configured.contains(address));
        return (Some(saved.cluster_id), saved.addresses);
    }
    (cluster_id, view.topology().probe_targets())
}

struct Probe {
    client: BaseConsumer<Callbacks>,
    cluster_id: Option<String>,
}

impl Probe {
    fn connect(
        view: &View,
        credentials: &Credentials,
        addresses: &[String],
        blocked: &BTreeSet<String>,
        timeout: Duration,
    ) -> Result<Probe, String> {
        let mut config = credentials.apply(&native::supervised_config(&view.settings, &[], &[]));
        config.remove("statistics.interval.ms").remove("group.id");
        let callbacks = Callbacks::default();
        callbacks.sockets.block(blocked);
        let opened: Result<BaseConsumer<Callbacks>, LogError> =
            native::open(&config, callbacks.clone(), None, addresses, None);
        let (client, started) = (
            opened.map_err(|error| match error {
                LogError::Refused { reason, .. } => reason,
                error => error.to_string(),
            })?,
            Instant::now(),
        );
        loop {
            client::serve_events(&client);
            if let Ok(cluster_id) = warm_up::cluster_id(client.client(), EVENT_INTERVAL) {
                return Ok(Probe { client, cluster_id });
            }
            let is_down = addresses.len() == 1 && callbacks.sockets.have_all_failed();
            // An abandoned connection would stay in an overloaded broker's queue, and no other broker is better.
            let limit = if view.topology().are_all_silent() { SETUP_TIMEOUT } else { timeout };
            if is_down || callbacks.last_error.refused().is_some() || started.elapsed() >= limit {
                // A broker that redirects its clients sends no cluster id, and only a query shows the redirection.
                if callbacks.sockets.is_connected()
                    && let Err(error) = client.fetch_metadata(Some(&view.settings.topic_name(Topic::Auth)), timeout)
                {
                    view.follow_redirection(&error);
                }
                return Err(callbacks.last_error.reason().unwrap_or_else(|| format!("no reply within {timeout:?}")));
            }
        }
    }

    /// Fetches metadata until the broker fails or is no longer needed. Returns whether it sent all topics.
    fn follow(&self, view: &View, timeout: Duration) -> bool {
        let (mut topics_at, mut calm_at, generation) = (None::<Instant>, Instant::now(), view.generation());
        let fetch = |topic: Topic| view.metadata(self.client.client(), topic, timeout).is_ok();
        while view.monitor.needs_probe()
            && calm_at.elapsed() < MAX_TROUBLE_PER_BROKER
            && view.generation() == generation
        {
            client::serve_events(&self.client);
            let interval = TOPICS_INTERVAL.max(INTERVAL_PER_PARTITION * view.topology().partition_count());
            if topics_at.is_none_or(|at| at.elapsed() >= interval) {
                if !Topic::ALL.into_iter().all(fetch) {
                    break;
                }
                topics_at = Some(Instant::now());
                diagnosis::log(&view.faults());
            } else if !view.monitor.has_trouble() {
                calm_at = Instant::now();
            } else if !fetch(Topic::Auth) {
                break;
            }
            std::thread::sleep(BROKERS_INTERVAL);
        }
        topics_at.is_some()
    }
}
