//! Plans the active server's periodic tasks: trimming the log and deregistering dead servers.

use super::ReplicaTiming;
use kfs_machine::Registered;
use proto::ServerId;
use proto::log::{REQUEST_PARTITIONS, Topic};
use proto::message::Progress;
use proto::planted::{Bug, planted};
use std::collections::BTreeMap;

/// The interval between warnings about servers that prevent trimming.
const WARN_EVERY_MS: u64 = 3_600_000;

/// Trims are repeated, because an idle partition gets no later one to make up for a failure.
const RETRIM_EVERY_MS: u64 = 3_600_000;

/// If no heartbeat of this server is applied for this long, Kafka was unavailable. It exceeds the idle heartbeat
/// interval plus the upkeep interval.
const KAFKA_OUTAGE_MS: u64 = 60_000;

/// The tasks that the active server must run now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DueTasks {
    /// Each topic and partition to trim, with the first offset to keep.
    pub trims: Vec<(Topic, u32, u64)>,
    pub deregister: Vec<ServerId>,
    /// Servers that prevent trimming, each with the milliseconds until it is deregistered.
    pub warn: Vec<(ServerId, u64)>,
}

#[derive(Default)]
pub struct Upkeep {
    done_ms: Option<u64>,
    /// Each server's last `progressed_ms`, and the local time at which that value was first seen.
    watched: BTreeMap<ServerId, (i64, u64)>,
    /// The latest broker time, and the local time at which it was first seen.
    log_time: Option<(i64, u64)>,
    warned_ms: Option<u64>,
    trimmed: BTreeMap<(Topic, u32), u64>,
}

/// The inputs for planning upkeep, mostly from the state of partition 0.
pub struct ClusterState<'a> {
    pub me: ServerId,
    pub servers: &'a BTreeMap<ServerId, Registered>,
    /// The current time, on the scale of [`Registered::progressed_ms`].
    pub time_ms: i64,
    /// Whether trimming is allowed now. A volatile log is never trimmed.
    pub trims: bool,
}

impl Upkeep {
    /// The time of the next round of upkeep.
    pub fn due_ms(&self, rules: &ReplicaTiming) -> u64 {
        self.done_ms.map_or(0, |done| done + rules.upkeep_every_ms)
    }

    /// Plans a round of upkeep. The result is empty before [`Upkeep::due_ms`].
    pub fn due(&mut self, now_ms: u64, rules: &ReplicaTiming, known: &ClusterState) -> DueTasks {
        if now_ms < self.due_ms(rules) {
            return DueTasks::default();
        }
        if self.done_ms.is_some_and(|done_ms| done_ms / RETRIM_EVERY_MS != now_ms / RETRIM_EVERY_MS) {
            self.trimmed.clear();
        }
        self.done_ms = Some(now_ms);
        let mut due = DueTasks::default();
        // Until this server's own heartbeat is applied, its progress and the broker's time are unknown.
        if !known.servers.contains_key(&known.me) {
            return due;
        }
        self.watched.retain(|id, _| known.servers.contains_key(id));
        let seen = self.log_time.get_or_insert((known.time_ms, now_ms));
        if now_ms > seen.1 + KAFKA_OUTAGE_MS {
            // No server could start or report progress during the outage, so restart their timers.
            self.watched.values_mut().for_each(|(_, since_ms)| *since_ms = now_ms);
        }
        if seen.0 != known.time_ms {
            *seen = (known.time_ms, now_ms);
        }
        let may_warn = self.warned_ms.is_none_or(|warned| now_ms >= warned + WARN_EVERY_MS);
        for (id, server) in known.servers.iter().filter(|(id, _)| **id != known.me) {
            let watched = self.watched.entry(*id).or_insert((server.progressed_ms, now_ms));
            if watched.0 != server.progressed_ms {
                *watched = (server.progressed_ms, now_ms);
            }
            let silent_ms = u64::try_from(known.time_ms.saturating_sub(server.progressed_ms)).unwrap_or(0);
            let left_ms = rules.deregister_after_ms.saturating_sub(silent_ms);
            let watch_ms = (watched.1 + rules.watch_before_ms).saturating_sub(now_ms);
            let left_ms = if planted(Bug::DeregisterByClock) { left_ms } else { left_ms.max(watch_ms) };
            if left_ms == 0 {
                due.deregister.push(*id);
            } else if silent_ms >= rules.deregister_after_ms / 4 && may_warn {
                self.warned_ms = Some(now_ms);
                due.warn.push((*id, left_ms));
            }
        }
        if known.trims {
            for partition in 0..REQUEST_PARTITIONS {
                for (topic, before) in first_needed_offsets(known.servers, partition) {
                    let done = self.trimmed.entry((topic, partition)).or_insert(0);
                    if before > *done {
                        *done = before;
                        due.trims.push((topic, partition, before));
                    }
                }
            }
        }
        due
    }
}

/// The first offsets of a partition that some registered server still needs.
fn first_needed_offsets(servers: &BTreeMap<ServerId, Registered>, partition: u32) -> [(Topic, u64); 2] {
    let progress = |server: &Registered| server.progress.get(&partition).cloned().unwrap_or_default();
    let least = |ignored: Bug, of: fn(Progress) -> u64| {
        let all = servers.values().map(|server| of(progress(server)));
        if planted(ignored) { all.max() } else { all.min() }.unwrap_or(0)
    };
    let checkpointed = least(Bug::TrimIgnoresSlowest, |progress| progress.checkpointed);
    let ingested = least(Bug::TrimUningested, |progress| progress.ingested);
    // Keep the last consumed record of each topic, because a starting server rereads and compares it.
    [(Topic::Requests, checkpointed.saturating_sub(1)), (Topic::Chunks, ingested.saturating_sub(1))]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::RunId;

    fn server(progressed_ms: i64, at: &[(u32, u64, u64)]) -> Registered {
        let progress = |(partition, checkpointed, ingested): &(u32, u64, u64)| {
            let (partition, checkpointed, ingested) = (*partition, *checkpointed, *ingested);
            (partition, Progress { partition, checkpointed, ingested, ..Progress::default() })
        };
        Registered {
            ended: false,
            incarnation: RunId([0; 16]),
            supports: kfs_machine::MACHINE_VERSION,
            answers: false,
            heard_ms: progressed_ms,
            progressed_ms,
            progress: at.iter().map(progress).collect(),
        }
    }

    #[test]
    fn the_slowest_server_limits_trimming_until_it_is_deregistered() {
        let (me, slow) = (ServerId([1; 16]), ServerId([2; 16]));
        let mut servers =
            BTreeMap::from([(me, server(1000, &[(0, 100, 50), (1, 10, 0)])), (slow, server(1000, &[(0, 20, 70)]))]);
        let rules = ReplicaTiming {
            upkeep_every_ms: 30,
            deregister_after_ms: 500,
            watch_before_ms: 30,
            ..ReplicaTiming::default()
        };
        let mut upkeep = Upkeep::default();
        let due = |upkeep: &mut Upkeep, servers: &BTreeMap<_, _>, now_ms: u64, time_ms| {
            upkeep.due(now_ms, &rules, &ClusterState { me, servers, time_ms, trims: true })
        };
        let first = due(&mut upkeep, &servers, 0, 1400);
        assert_eq!(first.warn, [(slow, 100)]);
        assert_eq!(first.trims, [(Topic::Requests, 0, 19), (Topic::Chunks, 0, 49)]);
        assert_eq!(first.deregister, vec![]);
        assert_eq!(due(&mut upkeep, &servers, 29, 9999), DueTasks::default(), "too soon");
        let second = due(&mut upkeep, &servers, 30, 1500);
        assert_eq!((second.trims, second.deregister), (vec![], vec![slow]));
        servers.remove(&slow);
        let third = due(&mut upkeep, &servers, 60, 99_999);
        assert_eq!(third.trims, [(Topic::Requests, 0, 99), (Topic::Requests, 1, 9)]);
        assert_eq!(third.deregister, vec![]);
        // A jump of the broker's clock alone deregisters no server.
        servers.insert(slow, server(1500, &[]));
        let jumped = due(&mut upkeep, &servers, 90, 9_999_999);
        assert_eq!(jumped.deregister, vec![]);
        assert_eq!(due(&mut upkeep, &servers, 120, 9_999_999).deregister, vec![slow]);
        servers.clear();
        assert_eq!(due(&mut upkeep, &servers, 150, 99_999), DueTasks::default());
    }

    #[test]
    fn no_server_is_deregistered_during_a_kafka_outage() {
        let (me, slow) = (ServerId([1; 16]), ServerId([2; 16]));
        let servers = BTreeMap::from([(me, server(0, &[])), (slow, server(0, &[]))]);
        let rules = ReplicaTiming::default();
        let mut upkeep = Upkeep::default();
        // Times are counted in polls of 30 s each.
        let mut due = |poll: u64, log_poll: u64| {
            let time_ms = log_poll as i64 * 30_000;
            let known = ClusterState { me, servers: &servers, time_ms, trims: true };
            upkeep.due(poll * 30_000, &rules, &known).deregister
        };
        let (hour, day) = (120, 24 * 120);
        assert!((0..=50).all(|poll| due(poll, poll).is_empty()));
        assert!((51..=50 + day).all(|poll| due(poll, 50).is_empty()), "Kafka is away for a day");
        // After the outage, servers get an hour to show progress.
        assert!((51 + day..50 + day + hour).all(|poll| due(poll, poll).is_empty()));
        assert_eq!(due(51 + day + hour, 51 + day + hour), [slow]);
    }
}
