//! The latest refusal and the latest throttling that Kafka imposed on this process.
//!
//! Neither need reach a caller: some appends are never awaited, and throttling is only a delay. The record is
//! process-wide because a program has one Kafka principal but many short-lived clients.

use kfs_base::mutex::lock;
use proto::log::LogError;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long an incident is shown after it last occurred.
const SHOWN_FOR: Duration = Duration::from_secs(300);
/// Throttling counts as ongoing for this long after its delay, because a client may be within its quota briefly.
const THROTTLE_LINGER: Duration = Duration::from_secs(10);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

static REFUSAL: Latest<LogError> = Latest(Mutex::new(None));
static THROTTLE: Latest<Throttle> = Latest(Mutex::new(None));
static READING: Throttling = Throttling(Mutex::new(None));
static FAULT: Latest<()> = Latest(Mutex::new(None));

/// A broker delayed a client that exceeded its quota.
#[derive(Clone, Debug)]
pub struct Throttle {
    pub client_id: String,
    pub delay_ms: i64,
}

/// The latest read or append that Kafka refused, and its age.
pub fn last_refusal() -> Option<(LogError, Duration)> {
    REFUSAL.get()
}

/// The longest delay in the latest minute of throttling, and its age.
pub fn last_throttle() -> Option<(Throttle, Duration)> {
    THROTTLE.get()
}

/// Whether a quota currently delays any consumer of this process.
pub fn is_reading_throttled() -> bool {
    READING.delay().is_some()
}

/// Records the error and returns it.
pub(crate) fn refused(error: LogError) -> LogError {
    if REFUSAL.set(error.clone()) {
        tracing::warn!("{error}");
    }
    error
}

/// A refusal of the previous credentials no longer matters.
pub(crate) fn clear_refusal() {
    *lock(&REFUSAL.0) = None;
}

pub(crate) fn is_fault_log_due() -> bool {
    FAULT.set(())
}

/// The latest delay that a quota imposed on one client.
#[derive(Default)]
pub(crate) struct Throttling(Mutex<Option<(Duration, Instant)>>);

impl Throttling {
    pub fn note(&self, client_id: &str, is_consumer: bool, delay_ms: u32) {
        for throttling in [Some(self), is_consumer.then_some(&READING)].into_iter().flatten() {
            *lock(&throttling.0) = Some((Duration::from_millis(delay_ms.into()), Instant::now()));
        }
        // A quota's delays vary widely, and the last one is often short.
        let longer = THROTTLE.get().filter(|(shown, age)| shown.delay_ms > delay_ms.into() && *age < LOG_INTERVAL);
        if longer.is_none() && THROTTLE.set(Throttle { client_id: client_id.to_owned(), delay_ms: delay_ms.into() }) {
            tracing::warn!("Kafka throttles the client {client_id} by {delay_ms} ms; ask for a higher Kafka quota");
        }
    }

    pub fn has_occurred_after(&self, time: Instant) -> bool {
        lock(&self.0).is_some_and(|(_, at)| at > time)
    }

    /// `None` unless the throttling is ongoing.
    pub fn delay(&self) -> Option<Duration> {
        let (delay, at) = (*lock(&self.0))?;
        (at.elapsed() < delay + THROTTLE_LINGER).then_some(delay)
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
        let mut latest = lock(&self.0);
        let logged = latest.as_ref().map(|incident| incident.logged).filter(|logged| logged.elapsed() < LOG_INTERVAL);
        let now = Instant::now();
        *latest = Some(Incident { value, occurred: now, logged: logged.unwrap_or(now) });
        logged.is_none()
    }

    fn get(&self) -> Option<(T, Duration)> {
        let latest = lock(&self.0);
        let incident = latest.as_ref()?;
        Some((incident.value.clone(), incident.occurred.elapsed())).filter(|(_, age)| *age < SHOWN_FOR)
    }
}
