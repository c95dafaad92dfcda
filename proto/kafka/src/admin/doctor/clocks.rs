//! Compares each broker's clock with this machine's, by the append time of an empty record.
//!
//! Only transient topics get such records. For a broker that leads none, a server's doctor reads a new request instead.

use super::{KafkaSettings, Operation, Report, Role, Survey, TopicState};
use crate::io::producer::Producer;
use crate::io::reader;
use crate::view::cluster::Cluster;
use proto::log::{Start, Topic, block_on};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const TOLERANCE_MS: i64 = 5000;
/// Longer than the interval of heartbeats.
const REQUEST_WAIT: Duration = Duration::from_secs(10);
const FIX: &str = "check NTP on this machine, then ask the Kafka team to check it on that broker; \
                   kfs dates files and versions by the brokers' clocks";

pub(super) fn examine(settings: &KafkaSettings, role: Role, survey: &Survey, report: &mut Report) {
    let mut partition_by_leader = BTreeMap::new();
    for (&topic, state) in &survey.topics {
        let TopicState::Present { leaders, .. } = state else { continue };
        let is_usable = !topic.is_durable() && role.needs(topic).contains(&Operation::Write);
        for (&partition, &leader) in leaders {
            let chosen = partition_by_leader.entry(leader).or_insert(None);
            *chosen = chosen.or(is_usable.then_some((topic, partition as u32)));
        }
    }
    let cluster = Arc::new(Cluster::new(settings.clone()));
    let producer = Producer::new(&cluster, false, false);
    let now_ms = || jiff::Timestamp::now().as_millisecond();
    for (leader, partition) in partition_by_leader {
        let Some(address) = survey.brokers.get(&leader) else { continue };
        let broker = format!("broker {leader} at {address}");
        let sent_ms = now_ms();
        let time = match partition {
            Some((topic, partition)) => block_on(producer.append(&cluster, topic, partition, bytes::Bytes::new()))
                .map_err(|error| error.to_string())
                .and_then(|stored| {
                    stored
                        .append_time_ms
                        .ok_or_else(|| format!("topic {} lacks LogAppendTime", settings.topic_name(topic)))
                }),
            None if role == Role::Server => {
                next_request_time(&cluster, survey, leader).ok_or("it has stored no new request".to_owned())
            }
            None => Err("it leads no partition for a test record; run `kfs-server doctor`".to_owned()),
        };
        match time {
            Ok(broker_ms) => match skew(sent_ms, broker_ms, now_ms()) {
                Some(skew) => report.warning("clock", format!("the clock of {broker} is {skew} this machine's"), FIX),
                None => report.ok("clock", format!("the clock of {broker} agrees with this machine's")),
            },
            Err(reason) => report.skip("clock", format!("cannot read the clock of {broker}: {reason}")),
        }
    }
}

/// The append time of the next record in the partitions of `requests` that this broker leads.
fn next_request_time(cluster: &Arc<Cluster>, survey: &Survey, broker: i32) -> Option<i64> {
    let TopicState::Present { leaders, .. } = survey.topics.get(&Topic::Requests)? else { return None };
    let led = leaders.iter().filter(|(_, leader)| **leader == broker);
    let starts = Vec::from_iter(led.map(|(partition, _)| (Topic::Requests, *partition as u32, Start::End)));
    if starts.is_empty() {
        return None;
    }
    let (mut records, started) = (reader::start(cluster, &reader::Spares::default(), &starts).ok()?, Instant::now());
    while started.elapsed() < REQUEST_WAIT {
        match records.try_next() {
            Some(Ok(record)) if record.append_time_ms > 0 => return Some(record.append_time_ms),
            _ => std::thread::sleep(Duration::from_millis(20)),
        }
    }
    None
}

/// Describes the difference that the round trip cannot explain, if it is beyond the tolerance.
fn skew(sent_ms: i64, broker_ms: i64, acknowledged_ms: i64) -> Option<String> {
    let differences =
        [(broker_ms.saturating_sub(acknowledged_ms), "ahead of"), (sent_ms.saturating_sub(broker_ms), "behind")];
    let (ms, direction) = differences.into_iter().find(|(ms, _)| *ms > TOLERANCE_MS)?;
    let units = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes"), (1000, "s")];
    let (unit_ms, unit) = units.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms)?;
    Some(format!("{} {unit} {direction}", ms.saturating_add(unit_ms / 2) / unit_ms))
}

#[test]
fn a_slow_round_trip_is_no_skew() {
    assert_eq!([0, 20_000, 25_000].map(|broker_ms| skew(0, broker_ms, 20_000)), [None, None, None]);
    assert_eq!(skew(0, 3_600_010, 20).unwrap(), "60 minutes ahead of");
    assert_eq!(skew(60_000, 10, 60_020).unwrap(), "60 s behind");
}
