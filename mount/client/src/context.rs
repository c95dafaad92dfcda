//! The state that a client's components share: settings, keys, counters, time and the current session's link.

mod faults;
mod request_times;
mod time;
mod traffic;

pub use faults::without_numbers;
pub use request_times::RequestTimes;
pub use traffic::RATE_SECONDS;

use super::auth::{Identity, Link};
use super::types::{ClientConfig, Counters, RequestOptions, WaitLimit};
use faults::FaultLog;
use proto::Time;
use proto::clock::monotonic_ms;
use proto::log::LogError;
use proto::seal::SealError;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use time::ServerTime;
use tokio::sync::watch;
use traffic::Traffic;

pub struct ClientContext {
    pub config: ClientConfig,
    /// See [`crate::Start::is_eager`].
    pub is_eager: bool,
    pub identity: Identity,
    pub counters: Counts,
    pub traffic: Arc<Traffic>,
    pub time: ServerTime,
    pub faults: FaultLog,
    /// Set with the mount option `notify`.
    pub request_times: OnceLock<Arc<RequestTimes>>,
    link: watch::Sender<Option<Arc<Link>>>,
    login_refused: Arc<watch::Sender<bool>>,
    share_changes: watch::Sender<()>,
}

impl ClientContext {
    pub fn new(config: ClientConfig, identity: Identity, server_ahead_ms: i64, traffic: Arc<Traffic>) -> ClientContext {
        let time = ServerTime::new(server_ahead_ms);
        let (counters, faults, request_times, link, login_refused, share_changes) = Default::default();
        ClientContext {
            config,
            is_eager: false,
            identity,
            counters,
            traffic,
            time,
            faults,
            request_times,
            link,
            login_refused,
            share_changes,
        }
    }

    /// The keys, partitions and limits of the session that opened last.
    pub fn link(&self) -> Option<Arc<Link>> {
        self.link.borrow().clone()
    }

    pub fn watch_link(&self) -> watch::Receiver<Option<Arc<Link>>> {
        self.link.subscribe()
    }

    pub fn set_link(&self, link: Option<Arc<Link>>) {
        self.link.send_replace(link);
    }

    /// A seed that differs between clients. Drawing a random number would change a simulation's later draws.
    pub fn jitter_seed(&self) -> u64 {
        let session = self.link().map_or(0, |link| u128::from_le_bytes(link.session.0));
        (session ^ (session >> 64)) as u64
    }

    pub fn is_login_refused(&self) -> bool {
        *self.login_refused.borrow()
    }

    pub fn set_login_refused(&self, is_refused: bool) {
        self.login_refused.send_replace(is_refused);
    }

    pub fn share_changes(&self) -> watch::Receiver<()> {
        self.share_changes.subscribe()
    }

    pub fn notify_share_change(&self) {
        self.share_changes.send_replace(());
    }

    pub fn wait_limit(&self) -> WaitLimit {
        let wait_limit = if self.config.hard { WaitLimit::for_ever() } else { WaitLimit::within(self.config.timeout) };
        wait_limit.unless(Arc::clone(&self.login_refused))
    }

    /// The estimated server time. The local wall clock may be wrong, or be set while the client runs.
    pub fn now(&self) -> Time {
        self.time.at(self.config.clock.steady_nanos())
    }

    /// The options of a request that is made now and valid in any session.
    pub fn request_options(&self) -> RequestOptions {
        RequestOptions { time: self.now(), only_in: None, local: None, known: None }
    }

    pub fn log_error(&self, error: &LogError) {
        self.faults.record(monotonic_ms(), error.to_string());
    }

    pub fn skip_invalid_record(&self, error: &SealError) {
        self.counters.quarantined.fetch_add(1, Ordering::Relaxed);
        tracing::warn!("skipped an invalid record for this session: {error}");
    }
}

#[derive(Default)]
pub struct Counts {
    pub requests: AtomicU64,
    pub waits: AtomicU64,
    pub reads: AtomicU64,
    pub sent: AtomicU64,
    pub resent: AtomicU64,
    pub replies: AtomicU64,
    pub notifications: AtomicU64,
    /// Records that were skipped as invalid.
    pub quarantined: AtomicU64,
    pub sessions: AtomicU64,
    /// The highest sequence number (`Entry::order`) among the requests that the log has stored.
    pub appended: AtomicU64,
    /// The highest `Entry::order` among the acknowledged local changes and paged reads, such as listings.
    pub applied: AtomicU64,
    pub uploaded: AtomicU64,
    pub downloaded: AtomicU64,
    pub lost_changes: AtomicU64,
}

impl Counts {
    pub fn snapshot(&self) -> Counters {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Counters {
            requests: load(&self.requests),
            waits: load(&self.waits),
            reads: load(&self.reads),
            records_sent: load(&self.sent),
            records_resent: load(&self.resent),
            answers: load(&self.replies),
            pushes: load(&self.notifications),
            quarantined: load(&self.quarantined),
            sessions: load(&self.sessions),
            chunks_uploaded: load(&self.uploaded),
            chunks_downloaded: load(&self.downloaded),
        }
    }
}
