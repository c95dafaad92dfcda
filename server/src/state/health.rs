//! Detects an active server that applies requests but cannot read or write another topic.
//!
//! Such a server still sends heartbeats, so no standby would take over. The monitor checks it in rounds, and a
//! partition that fails [`STRIKES`] checks in a row is a [`Fault`]. A round starts only when the server has read its
//! own heartbeat and has a standby. An outage of all of Kafka therefore causes no fault.

use crate::storage::packs::Packs;
use kfs_machine::Problem;
use proto::log::{Appended, Log, LogError, Record, Topic};
use proto::task::offload;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

const ROUND_INTERVAL: Duration = Duration::from_secs(3);
const STRIKES: u32 = 4;
/// Failures that are further apart than this are unrelated.
const STRIKE_LIFETIME: Duration = Duration::from_secs(60);

type TopicPartition = (Topic, u32);

/// A partition that the server cannot read or write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    Read(TopicPartition),
    Write(TopicPartition),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Read((topic, partition)) => write!(f, "cannot read {}/{partition}", topic.suffix()),
            Fault::Write((topic, partition)) => write!(f, "cannot write to {}/{partition}", topic.suffix()),
        }
    }
}

/// The description of a problem, and its fix for the operator.
pub(crate) fn explain(problem: Problem) -> (&'static str, &'static str) {
    match problem {
        Problem::DiskHangs => ("has a disk that does not respond", "check that disk and the kernel's log"),
        Problem::Damaged => (
            "has damaged content that no running server can repair",
            "start another server, or write the files again from a backup; its log names them",
        ),
        Problem::OtherKey => (
            "sees another cluster or command that uses these topics with another key",
            "stop the server that has the key from before `kfs-server rekey`",
        ),
        Problem::Full => (
            "has no space for new data",
            "free space or inodes on its disk or bucket, or enlarge it. To purge history, find the largest with \
             `kfs-server user list`, and lower `kfs-server user history NAME --limit`. In a bucket, also lower \
             --restore-point-count",
        ),
        Problem::LowDisk => ("is low on disk space", "free space on its disk, or enlarge it"),
        Problem::Lagging => ("is over 30 s behind the log", "check its load and its connection to Kafka"),
        Problem::RestorePoints => {
            ("cannot write or delete restore points", "see its log, and check the bucket's policy")
        }
        Problem::Throttled => (
            "is throttled by a Kafka quota",
            "ask the Kafka team to raise the quota; the server's log names the client",
        ),
    }
}

/// The progress of the server's consumers and producers. Every map has at most two entries per partition.
#[derive(Default)]
pub(crate) struct Health {
    state: Mutex<State>,
    /// Starts a round. The value lists the request partitions that have sessions.
    rounds: watch::Sender<Vec<u32>>,
}

#[derive(Default)]
struct State {
    /// One append per partition, kept until a round sees its result.
    samples: BTreeMap<TopicPartition, Appended>,
    /// The next offset of the consumers of `reads` and `auth`.
    positions: BTreeMap<TopicPartition, u64>,
    /// Consecutive failed checks, and the time of the last one.
    strikes: BTreeMap<Fault, (u32, Instant)>,
}

impl Health {
    /// Takes an append whose result the caller does not need.
    pub fn sample(&self, topic: Topic, partition: u32, appended: Appended) {
        self.lock().samples.entry((topic, partition)).or_insert(appended);
    }

    /// Waits for an append and samples its result.
    pub async fn observe(&self, topic: Topic, partition: u32, appended: Appended) -> Result<u64, LogError> {
        let (sender, copy) = oneshot::channel();
        // A cancelled wait is no failure.
        self.sample(topic, partition, Box::pin(async { copy.await.unwrap_or(Ok(0)) }));
        let result = appended.await;
        let _ = sender.send(result.clone());
        result
    }

    pub fn consumed(&self, record: &Record) {
        self.lock().positions.insert((record.topic, record.partition), record.offset + 1);
    }

    /// The topic's consumer has restarted at the end and skipped what was before it.
    pub fn skipped_to_end(&self, topic: Topic) {
        self.lock().positions.retain(|(of, _), _| *of != topic);
    }

    /// Returns the fault that earlier rounds found, once. Otherwise starts a round if one is due.
    pub fn check(&self, partitions_in_use: Vec<u32>, now: Instant) -> Option<Fault> {
        let mut state = self.lock();
        state.strikes.retain(|_, (_, last)| now < *last + STRIKE_LIFETIME);
        let fault = state.strikes.iter().find(|(_, (count, _))| *count >= STRIKES).map(|(fault, _)| *fault);
        match fault {
            Some(_) => state.strikes.clear(),
            None => drop(self.rounds.send_replace(partitions_in_use)),
        }
        fault
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nobody panics while holding it")
    }
}

impl State {
    fn check_samples(&mut self) {
        for (partition, mut appended) in std::mem::take(&mut self.samples) {
            let result = appended.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            self.score(Fault::Write(partition), matches!(result, Poll::Ready(Ok(_))));
            if result.is_pending() {
                self.samples.insert(partition, appended);
            }
        }
    }

    fn score(&mut self, check: Fault, passed: bool) {
        let before = self.strikes.remove(&check).map_or(0, |(count, _)| count);
        if !passed {
            self.strikes.insert(check, (before + 1, Instant::now()));
        }
    }
}

/// Runs the rounds.
pub(crate) struct Monitor {
    health: Arc<Health>,
    log: Arc<dyn Log>,
    packs: Arc<Packs>,
    /// Each consumer's position in the previous round.
    previous: BTreeMap<TopicPartition, u64>,
}

impl Monitor {
    pub fn new(health: Arc<Health>, log: Arc<dyn Log>, packs: Arc<Packs>) -> Monitor {
        Monitor { health, log, packs, previous: BTreeMap::new() }
    }

    /// Runs until the server's runtime ends.
    pub async fn run(mut self) {
        let mut rounds = self.health.rounds.subscribe();
        while rounds.changed().await.is_ok() {
            let in_use = rounds.borrow().clone();
            // Tokio's cooperative budget would make finished appends look pending.
            tokio::task::unconstrained(async { self.health.lock().check_samples() }).await;
            let content = in_use.into_iter().flat_map(|number| [(Topic::Chunks, number), (Topic::Reads, number)]);
            let partitions: Vec<TopicPartition> = content.chain([(Topic::Auth, 0)]).collect();
            for partition in partitions {
                let is_reading = self.is_reading(partition).await;
                self.health.lock().score(Fault::Read(partition), is_reading == Some(true));
                // Each unanswered query blocks a thread for the log's timeout.
                if is_reading.is_none() {
                    break;
                }
            }
            sleep(ROUND_INTERVAL).await;
            rounds.mark_unchanged();
        }
    }

    /// Whether the consumer has advanced or is at the end. `None` if Kafka does not report the end.
    async fn is_reading(&mut self, partition: TopicPartition) -> Option<bool> {
        let (topic, number) = partition;
        let position = match topic {
            Topic::Chunks if self.packs.defers_uploads() => return Some(true),
            Topic::Chunks => Some(self.packs.next_to_ingest(number)),
            _ => self.health.lock().positions.get(&partition).copied(),
        };
        if position.is_some_and(|position| self.previous.insert(partition, position) != Some(position)) {
            return Some(true);
        }
        let log = self.log.clone();
        let (_, end) = timeout(ROUND_INTERVAL, offload(move || log.bounds(topic, number))).await.ok()?.ok()?.ok()?;
        // A consumer that started at the end and has read nothing must at least read what follows now.
        Some(position.unwrap_or_else(|| *self.health.lock().positions.entry(partition).or_insert(end)) >= end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(health: &Health, result: Result<u64, LogError>) -> Option<Fault> {
        health.sample(Topic::Replies, 7, Box::pin(std::future::ready(result)));
        health.lock().check_samples();
        health.check(Vec::new(), Instant::now())
    }

    #[test]
    fn only_consecutive_recent_failures_are_a_fault() {
        let health = Health::default();
        let fail = || round(&health, Err(LogError::Refused { tried: "append".into(), reason: "denied".into() }));
        let almost_fail = || (1..STRIKES).for_each(|_| assert_eq!(fail(), None));
        almost_fail();
        assert_eq!(round(&health, Ok(1)), None);
        almost_fail();
        assert_eq!(health.check(Vec::new(), Instant::now() + STRIKE_LIFETIME), None);
        almost_fail();
        assert_eq!(fail(), Some(Fault::Write((Topic::Replies, 7))));
        assert_eq!(fail(), None, "a fault is reported once");
    }
}
