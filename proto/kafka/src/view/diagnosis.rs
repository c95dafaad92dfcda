//! The one diagnosis of Kafka's partitions that errors, the status, the doctors and the metrics share.

use crate::sockets::incidents;
use kfs_base::print::escape_controls;
use proto::log::FAULT_SUBJECT;
use proto::log::{LogError, Topic};
use rdkafka::metadata::MetadataPartition;
use std::fmt;

/// Ends the description of an outage in which a broker closes new connections without a reply.
pub(crate) const LIMIT_HINT: &str =
    "; the broker closes new connections, so this address may have reached its max.connections.per.ip";
const MAX_LISTED_PARTITIONS: usize = 8;

/// A partition that is unavailable or lacks replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub topic: Topic,
    pub partition: u32,
    pub cause: Cause,
    /// The ids of the brokers that need attention.
    pub brokers: Vec<i32>,
    topic_name: String,
    explanation: String,
    /// The topic may well have a lower minimum than kfs assumes.
    pub(crate) is_uncertain: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    NoLeader,
    /// Fewer replicas are in sync than `min.insync.replicas`.
    TooFewInSync,
    /// Other brokers reply to this process, but the leader does not.
    UnresponsiveLeader,
    /// The partition works, with fewer replicas than it should have.
    UnderReplicated,
}

/// One line for each run of faults that differ only in their partition.
pub fn summarize<'a>(faults: impl IntoIterator<Item = &'a Fault>) -> Vec<String> {
    let faults = Vec::from_iter(faults);
    let line = |group: &[&Fault]| {
        let [first, _, ..] = group else { return group[0].to_string() };
        let mut numbers =
            Vec::from_iter(group.iter().take(MAX_LISTED_PARTITIONS).map(|fault| fault.partition.to_string())).join(",");
        if group.len() > MAX_LISTED_PARTITIONS {
            numbers += &format!(" and {} more", group.len() - MAX_LISTED_PARTITIONS);
        }
        format!("{FAULT_SUBJECT}s {}/{numbers} have {}", first.topic_name, first.explanation)
    };
    faults
        .chunk_by(|one, other| one.topic_name == other.topic_name && one.explanation == other.explanation)
        .map(line)
        .collect()
}

/// The error for an operation that timed out, if some of these faults block partitions.
pub fn outage(brokers: &str, faults: &[Fault]) -> Option<LogError> {
    let reason = summarize(faults.iter().filter(|fault| fault.is_blocking())).into_iter().next()?;
    Some(LogError::Unreachable { brokers: brokers.to_owned(), reason })
}

pub(crate) fn log(faults: &[Fault]) {
    let lines = summarize(faults.iter().filter(|fault| fault.is_blocking()));
    if !lines.is_empty() && incidents::is_fault_log_due() {
        lines.iter().for_each(|line| tracing::warn!("Kafka is degraded: {line}"));
    }
}

impl Fault {
    /// Whether writes or logins fail. A partition of another topic may have no client.
    pub fn stops_service(&self) -> bool {
        self.is_blocking() && (self.topic.is_durable() || self.topic == Topic::Auth)
    }

    /// Whether reads or writes of the partition fail.
    pub fn is_blocking(&self) -> bool {
        self.cause != Cause::UnderReplicated
    }

    pub(crate) fn add_limit_hint(&mut self) {
        if self.cause == Cause::UnresponsiveLeader {
            self.explanation += LIMIT_HINT;
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{FAULT_SUBJECT} {}/{} has {}", self.topic_name, self.partition, self.explanation)
    }
}

impl Cause {
    /// The name in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Cause::NoLeader => "no_leader",
            Cause::TooFewInSync => "too_few_in_sync",
            Cause::UnresponsiveLeader => "unresponsive_leader",
            Cause::UnderReplicated => "under_replicated",
        }
    }
}

/// A partition as Kafka's metadata describe it, with broker ids.
pub(crate) struct Partition {
    pub number: u32,
    /// Negative if there is none.
    pub leader: i32,
    pub replicas: Vec<i32>,
    pub in_sync: Vec<i32>,
}

pub(crate) struct Broker {
    pub address: Option<String>,
    pub is_listed: bool,
    pub is_unresponsive: bool,
}

impl From<&MetadataPartition> for Partition {
    fn from(found: &MetadataPartition) -> Partition {
        Partition {
            number: found.id() as u32,
            leader: found.leader(),
            replicas: found.replicas().to_vec(),
            in_sync: found.isr().to_vec(),
        }
    }
}

impl Partition {
    /// Clients may not read `min_in_sync`, and assume the value that kfs asks for.
    pub fn diagnose(
        &self,
        topic: Topic,
        topic_name: &str,
        min_in_sync: Option<usize>,
        broker: &dyn Fn(i32) -> Broker,
    ) -> Option<Fault> {
        let needed = min_in_sync.unwrap_or(if topic.is_durable() { 2 } else { 1 }).min(self.replicas.len());
        let lagging = Vec::from_iter(self.replicas.iter().copied().filter(|id| !self.in_sync.contains(id)));
        let count = format!("{} of {} replicas in sync", self.in_sync.len(), self.replicas.len());
        let (cause, mut brokers, state) = if self.leader < 0 {
            (Cause::NoLeader, self.replicas.clone(), "no leader".to_owned())
        } else if self.in_sync.len() < needed {
            let verb = if min_in_sync.is_some() { "is" } else { "is normally" };
            (Cause::TooFewInSync, lagging, format!("{count}, but min.insync.replicas {verb} {needed}"))
        } else if broker(self.leader).is_unresponsive {
            (Cause::UnresponsiveLeader, vec![self.leader], "an unresponsive leader".to_owned())
        } else if !lagging.is_empty() {
            (Cause::UnderReplicated, lagging, count)
        } else {
            return None;
        };
        brokers.sort_unstable();
        let describe = |&id: &i32| {
            let Broker { address, is_listed, .. } = broker(id);
            let at = address.map(|address| format!(" at {}", escape_controls(&address))).unwrap_or_default();
            match cause {
                Cause::UnresponsiveLeader if topic.is_durable() => {
                    format!("broker {id}{at} does not reply to this machine, or waits for a stalled follower")
                }
                Cause::UnresponsiveLeader => format!("broker {id}{at} does not reply to this machine"),
                _ if is_listed => format!("broker {id}{at} is out of sync"),
                _ => format!("broker {id}{at} is down"),
            }
        };
        let explanation = format!("{state} ({})", Vec::from_iter(brokers.iter().map(describe)).join(", "));
        let is_uncertain = cause == Cause::TooFewInSync && min_in_sync.is_none() && self.replicas.len() == 2;
        Some(Fault {
            topic,
            is_uncertain,
            partition: self.number,
            cause,
            brokers,
            topic_name: topic_name.to_owned(),
            explanation,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diagnose(topic: Topic, number: u32, in_sync: &[i32], min_in_sync: Option<usize>) -> Option<Fault> {
        let broker = |id: i32| Broker {
            address: (id != 3).then(|| format!("b:{id}")),
            is_listed: id != 3,
            is_unresponsive: false,
        };
        let leader = in_sync.first().copied().unwrap_or(-1);
        Partition { number, leader, replicas: vec![3, 2, 1], in_sync: in_sync.to_vec() }.diagnose(
            topic,
            "t",
            min_in_sync,
            &broker,
        )
    }

    #[test]
    fn the_cause_depends_on_the_topics_minimum() {
        for (topic, in_sync, minimum, cause) in [
            (Topic::Chunks, &[1, 2, 3][..], Some(4), None),
            (Topic::Chunks, &[1, 2], None, Some(Cause::UnderReplicated)),
            (Topic::Chunks, &[1, 2], Some(3), Some(Cause::TooFewInSync)),
            (Topic::Chunks, &[1], None, Some(Cause::TooFewInSync)),
            (Topic::Chunks, &[1], Some(1), Some(Cause::UnderReplicated)),
            (Topic::Bulk, &[1], None, Some(Cause::UnderReplicated)),
            (Topic::Bulk, &[], None, Some(Cause::NoLeader)),
        ] {
            assert_eq!(diagnose(topic, 0, in_sync, minimum).map(|fault| fault.cause), cause, "{in_sync:?} {minimum:?}");
        }
    }

    #[test]
    fn an_error_names_the_partitions_the_brokers_and_the_cause() {
        let faults = Vec::from_iter((0..10).filter_map(|number| diagnose(Topic::Chunks, number, &[1], Some(2))));
        assert_eq!(
            outage("b:1", &faults).unwrap().to_string(),
            "Kafka is degraded at b:1: partitions t/0,1,2,3,4,5,6,7 and 2 more have 1 of 3 replicas in sync, but \
             min.insync.replicas is 2 (broker 2 at b:2 is out of sync, broker 3 is down)"
        );
        assert!(outage("b:1", diagnose(Topic::Chunks, 0, &[1, 2], None).as_slice()).is_none());
    }
}
