//! The latest refusal and the latest throttling that Kafka imposed on this process.
//!
//! Neither need reach a caller: some appends are never awaited, and throttling is only a delay. The record is
//! process-wide because a program has one Kafka principal but many short-lived clients.

use crate::log::LogError;
use rdkafka::Statistics;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long an incident is shown after it last occurred.
const SHOWN_FOR: Duration = Duration::from_secs(300);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

static REFUSAL: Latest<LogError> = Latest(Mutex::new(None));
static THROTTLE: Latest<Throttle> = Latest(Mutex::new(None));
static FAULT: Latest<()> = Latest(Mutex::new(None));

/// A broker delayed a client that exceeded its quota.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Throttle {
    pub client_id: String,
    pub delay_ms: i64,
}

/// The latest read or append that Kafka refused, and its age.
pub fn last_refusal() -> Option<(LogError, Duration)> {
    REFUSAL.get()
}

/// The latest throttling, and its age. Needs [`super::KafkaSettings::with_throttle_reports`].
pub fn last_throttle() -> Option<(Throttle, Duration)> {
    THROTTLE.get()
}

/// Records the error and returns it.
pub(super) fn refused(error: LogError) -> LogError {
    if REFUSAL.set(error.clone()) {
        tracing::warn!("{error}");
    }
    error
}

/// A refusal of the previous credentials no longer matters.
pub(super) fn clear_refusal() {
    *REFUSAL.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
}

pub(super) fn is_fault_log_due() -> bool {
    FAULT.set(())
}

pub(super) fn observe(statistics: &Statistics) {
    let delays = statistics.brokers.values().filter_map(|broker| Some(broker.throttle.as_ref()?.max));
    let Some(delay_ms) = delays.max().filter(|delay_ms| *delay_ms > 0) else { return };
    let client_id = &statistics.client_id;
    if THROTTLE.set(Throttle { client_id: client_id.clone(), delay_ms }) {
        tracing::warn!("Kafka throttles the client {client_id} by up to {delay_ms} ms; ask for a higher quota");
    }
}

struct Latest<T>(Mutex<Option<Incident<T>>>);

struct Incident<T> {
    value: T,
    occurred: Instant,
    logged: Instant,
}

impl<T: Clone> Latest<T> {
    /// Returns whether a log line is due.
    fn set(&self, value: T) -> bool {
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let logged = latest.as_ref().map(|incident| incident.logged).filter(|logged| logged.elapsed() < LOG_INTERVAL);
        let now = Instant::now();
        *latest = Some(Incident { value, occurred: now, logged: logged.unwrap_or(now) });
        logged.is_none()
    }

    fn get(&self) -> Option<(T, Duration)> {
        let latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let incident = latest.as_ref()?;
        Some((incident.value.clone(), incident.occurred.elapsed())).filter(|(_, age)| *age < SHOWN_FOR)
    }
}
