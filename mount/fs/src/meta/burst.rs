//! Announces *bursts* (rapid series of creates) to the server, so that readers cause a flush instead of a recall. Also
//! acquires the delegation of a directory that other clients use, for one *time slice* at a time.
//!
//! A failure here only costs speed: the create goes to the server. The background tasks hold no strong reference while
//! they wait.

mod link_sources;
mod policy;

use super::{Coverage, Meta};
use crate::context::Context;
use crate::error::FsError;
use kfs_base::mutex::lock;
use kfs_client::{Request, WaitLimit};
use link_sources::LinkSeries;
use policy::{Policy, ReaderLoad, Verdict};
use proto::Ino;
use proto::clock::monotonic_ms;
use proto::message::{Burst, Extension, Lease, Outcome, View};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RENEW_MS: u64 = 500;
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before the next burst, after one that cost readers more than it saved the writer.
const READERS_FIRST_MS: u64 = 3_000;
/// How many round trips a mount keeps an acquired directory. That must exceed a handover, which takes about six.
const SLICE_TRIPS: u64 = 12;
const MIN_SLICE_MS: u64 = 100;
const MAX_SLICE_MS: u64 = 500;
/// An acquired directory is given up early after this long without a create, plus two round trips.
const SLICE_IDLE_MS: u64 = 20;

/// Acquires delegations for series of creates and links.
pub struct Bursts {
    context: Arc<Context>,
    meta: Arc<Meta>,
    policy: Mutex<Policy>,
    links: LinkSeries,
}

impl Bursts {
    pub fn new(context: Arc<Context>, meta: Arc<Meta>) -> Bursts {
        let mut policy = Policy::default();
        if context.config().bursts {
            policy.restart_at(0);
        }
        Bursts { context, meta, policy: Mutex::new(policy), links: LinkSeries::default() }
    }

    fn policy(&self) -> MutexGuard<'_, Policy> {
        lock(&self.policy)
    }

    /// Whether the directory has just been taken from other clients, which will probably recall it.
    pub fn is_contested(&self, dir: Ino) -> bool {
        self.policy().is_contested(monotonic_ms(), dir)
    }

    /// Counts a create, and during a burst tries to get the delegation for it. Fails only if the wait is cut short.
    /// A create that `replaces` a file just removed needs no names loaded, and must not depend on the server for them.
    pub async fn before_create(self: &Arc<Self>, dir: Ino, replaces: bool, timeout: &WaitLimit) -> Result<(), FsError> {
        if !self.context.config().bursts || !self.context.client().requests().may_answer() {
            return Ok(());
        }
        let trip_ms = self.context.client().health().trips().least_ms;
        let is_delegated = self.context.leases().is_delegated(&Lease::Dir(dir));
        if self.policy().create(monotonic_ms(), trip_ms, dir, is_delegated) {
            proto::task::spawn_on(self.context.runtime(), run_burst(Arc::downgrade(self)));
        }
        if is_delegated && !replaces && self.policy().should_load(dir) {
            return self.load_for_creates(dir, timeout).await;
        }
        if is_delegated || !self.policy().should_acquire(dir) {
            return Ok(());
        }
        let client = self.context.client();
        let request = Request::from(View::Getattr { ino: dir }).with_modifier(Extension::Burst(Burst::Acquire));
        let acquire = client.requests().submit(request);
        client.requests().somebody_waits();
        if client.requests().wait(acquire, timeout).await?.is_err() {
            self.policy().slice_ended(0);
            return Ok(());
        }
        self.policy().slice_started(monotonic_ms(), dir);
        let loaded = self.load_for_creates(dir, timeout).await;
        proto::task::spawn_on(self.context.runtime(), run_slice(Arc::downgrade(self), dir, trip_ms));
        loaded
    }

    /// Delays `close` while this mount pauses for other clients' reads. Delaying a create instead would hold the
    /// kernel's lock on the directory, which the recall needs.
    pub async fn after_close(&self, file: Ino, timeout: &WaitLimit) {
        let pause = self.policy().pause();
        if let Some((dir, until_ms)) = pause
            && self.meta.cache.parent(file) == Some(dir)
        {
            // The file is closed, so a signal only ends the wait.
            let _ = timeout.wait(sleep(time_until(until_ms))).await;
        }
    }

    /// Fetches the attributes and name fingerprints that local creates need. Unlike a listing, fingerprints are small
    /// and recall no other mount's files.
    async fn load_for_creates(&self, dir: Ino, timeout: &WaitLimit) -> Result<(), FsError> {
        let (client, leases) = (self.context.client(), self.context.leases());
        if leases.is_delegated(&Lease::Dir(dir))
            && self.meta.cached_coverage(dir) == Coverage::All
            && self.meta.cached_attr(dir).is_some()
        {
            return Ok(());
        }
        let limit = self.context.config().dirs.fingerprints;
        let views =
            client.requests().submit_all([View::Getattr { ino: dir }, View::Fingerprints { dir, from: 0, limit }]);
        client.requests().somebody_waits();
        for view in views {
            let Ok(reply) = client.requests().wait(view, timeout).await? else { break };
            self.meta.cache.update(leases, &reply, |update| match &reply.outcome {
                Outcome::Entry(attr) => update.attr(attr),
                Outcome::Fingerprints { fingerprints, end } => update.first_fingerprints(dir, fingerprints, *end),
                _ => {}
            });
        }
        Ok(())
    }
}

/// Renews the burst until it is over. Returns `None` if the filesystem has ended.
async fn run_burst(bursts: Weak<Bursts>) -> Option<()> {
    let (mut renew_at_ms, mut load) = (0, ReaderLoad::default());
    let pause_ms = loop {
        let now_ms = monotonic_ms();
        let (dir, creates, flushes, trip_ms) = {
            let bursts = bursts.upgrade()?;
            let client = bursts.context.client();
            let is_waiting = client.requests().awaits_recall() && !client.health().is_offline();
            let (trip_ms, flushes) = (client.health().trips().least_ms, client.requests().flushes());
            let mut policy = bursts.policy();
            (policy.poll(now_ms, trip_ms, is_waiting), policy.creates(), flushes, trip_ms)
        };
        let Some(dir) = dir else { break 0 };
        if now_ms >= renew_at_ms {
            match load.judge(creates, flushes, trip_ms) {
                Verdict::Continue => {}
                Verdict::Pause => pause_for_readers(&bursts, trip_ms).await?,
                Verdict::End => break READERS_FIRST_MS,
            }
            renew_at_ms = monotonic_ms() + RENEW_MS;
            send(&bursts, Burst::Renew { dir }).await;
        }
        sleep(POLL_INTERVAL).await;
    };
    bursts.upgrade()?.policy().restart_at(monotonic_ms() + pause_ms);
    send(&bursts, Burst::End).await;
    Some(())
}

/// Lets the server recall directories again while the writer waits. Returns `None` if the filesystem has ended.
async fn pause_for_readers(bursts: &Weak<Bursts>, trip_ms: u64) -> Option<()> {
    let until_ms = bursts.upgrade()?.policy().start_pause(monotonic_ms(), trip_ms);
    send(bursts, Burst::End).await;
    sleep(time_until(until_ms)).await;
    bursts.upgrade()?.policy().resume(monotonic_ms());
    Some(())
}

fn time_until(until_ms: u64) -> Duration {
    Duration::from_millis(until_ms.saturating_sub(monotonic_ms()))
}

/// Yields the directory when its time slice is over. Returns `None` if the filesystem has ended.
async fn run_slice(bursts: Weak<Bursts>, dir: Ino, trip_ms: u64) -> Option<()> {
    let count = || bursts.upgrade().map(|bursts| bursts.policy().creates());
    let end_ms = monotonic_ms() + (SLICE_TRIPS * trip_ms).clamp(MIN_SLICE_MS, MAX_SLICE_MS);
    let first = count()?;
    let mut last = first;
    while let left_ms @ 1.. = end_ms.saturating_sub(monotonic_ms()) {
        sleep(Duration::from_millis(left_ms.min(SLICE_IDLE_MS + 2 * trip_ms))).await;
        let before = std::mem::replace(&mut last, count()?);
        if last == before {
            break;
        }
    }
    bursts.upgrade()?.policy().slice_ended(last - first);
    send(&bursts, Burst::Yield { dir }).await;
    Some(())
}

/// Sends a burst call. The server's timeouts make up for a lost one.
async fn send(bursts: &Weak<Bursts>, call: Burst) {
    let request = Request::internal(Extension::Burst(call));
    let submit = |bursts: Arc<Bursts>| bursts.context.client().requests().submit(request);
    if let Some(submitted) = bursts.upgrade().map(submit) {
        let _ = timeout(CALL_TIMEOUT, submitted).await;
    }
}
