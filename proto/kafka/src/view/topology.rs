//! The brokers and partitions that Kafka has reported, and the decisions that follow. It reads no clock and does no I/O.

use crate::settings::KafkaSettings;
use crate::view::diagnosis::{Broker, Fault, Partition};
use proto::log::FAULT_SUBJECT;
use proto::log::Topic;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A broker is blocked only while fresh metadata justify it, so that its return is never missed.
const BLOCK_LIFETIME: Duration = Duration::from_secs(3);
/// Older metadata explain no failure.
const FAULT_LIFETIME: Duration = Duration::from_secs(30);
/// A healthy leader is also silent while it waits for a hung follower, which Kafka fences after 9 s.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(15);
const MIN_REDIRECT_INTERVAL: Duration = Duration::from_secs(5);
const MAX_FORMER_BROKERS: usize = 64;

#[derive(Default)]
pub(super) struct Topology {
    configured: Vec<String>,
    cluster_id: Option<String>,
    /// The addresses in the latest metadata, by broker id. Kafka omits stopped and fenced brokers.
    listed: BTreeMap<i32, String>,
    listed_at: Option<Instant>,
    /// Brokers that only earlier metadata listed.
    former: BTreeMap<i32, String>,
    /// The addresses at which clients wait in vain, and since when.
    silent: BTreeMap<String, Instant>,
    partitions: BTreeMap<Topic, (Vec<Partition>, Instant)>,
    /// `min.insync.replicas`, if this principal has read it.
    min_in_sync: BTreeMap<Topic, usize>,
    redirected_at: Option<Instant>,
}

impl Topology {
    /// `seed` spreads the first connections of many processes over the configured brokers.
    pub fn new(brokers: &str, seed: usize) -> Topology {
        let mut configured = Vec::from_iter(brokers.split(',').map(|broker| broker.trim().to_owned()));
        let first = seed % configured.len();
        configured.rotate_left(first);
        Topology { configured, ..Topology::default() }
    }

    /// Returns whether the list has changed. A broker that has just woken can send an empty one, which is ignored.
    pub fn set_brokers(&mut self, cluster_id: Option<String>, listed: BTreeMap<i32, String>, now: Instant) -> bool {
        if listed.is_empty() {
            return false;
        }
        if self.cluster_id != cluster_id {
            self.forget_cluster();
        }
        let has_changed = self.listed != listed;
        self.former.append(&mut self.listed);
        self.former.retain(|id, former| !listed.contains_key(id) && !listed.values().any(|address| address == former));
        while self.former.len() > MAX_FORMER_BROKERS {
            self.former.pop_first();
        }
        (self.cluster_id, self.listed, self.listed_at) = (cluster_id, listed, Some(now));
        has_changed
    }

    pub fn set_partitions(&mut self, topic: Topic, partitions: Vec<Partition>, now: Instant) {
        self.partitions.insert(topic, (partitions, now));
    }

    pub fn set_min_in_sync(&mut self, topic: Topic, replicas: usize) {
        self.min_in_sync.insert(topic, replicas);
    }

    pub fn set_silent(&mut self, addresses: BTreeSet<String>, now: Instant) {
        self.silent.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.silent.entry(address).or_insert(now);
        }
    }

    /// Returns to the configured addresses, unless that has just happened.
    pub fn redirect(&mut self, now: Instant) -> bool {
        let is_due = self.redirected_at.is_none_or(|at| now >= at + MIN_REDIRECT_INTERVAL);
        if is_due {
            self.forget_cluster();
            self.redirected_at = Some(now);
        }
        is_due
    }

    pub fn cluster_id(&self) -> Option<String> {
        self.cluster_id.clone()
    }

    pub fn partition_count(&self) -> u32 {
        self.partitions.values().map(|(partitions, _)| partitions.len() as u32).sum()
    }

    pub fn listed(&self) -> BTreeMap<i32, String> {
        self.listed.clone()
    }

    pub fn has_brokers(&self) -> bool {
        !self.listed.is_empty()
    }

    /// The configured and the listed addresses. Silent and former brokers come last.
    pub fn addresses(&self) -> Vec<String> {
        let learnt = self.listed.values().filter(|address| !self.configured.contains(address));
        let mut addresses = Vec::from_iter(self.configured.iter().chain(learnt).cloned());
        addresses.sort_by_key(|address| {
            (self.former.values().any(|former| former == address), self.silent.contains_key(address))
        });
        addresses
    }

    /// The brokers to query, the most promising first. A silent broker without peers would only get more load.
    pub fn probe_targets(&self) -> Vec<String> {
        let mut targets = self.addresses();
        // A former broker's address may belong to another machine by now, unless the user still names it.
        let is_known =
            |target: &String| self.listed.values().chain(self.former.values()).any(|address| address == target);
        targets.retain(is_known);
        if targets.len() == 1 && !self.silent.is_empty() { Vec::new() } else { targets }
    }

    /// Whether the cluster as a whole is stalled or unreachable.
    pub fn are_all_silent(&self) -> bool {
        !self.listed.is_empty() && self.listed.values().all(|address| self.silent.contains_key(address))
    }

    /// The silent brokers for which no client should wait, because Kafka has dropped them or they lead nothing.
    pub fn blocked(&self, now: Instant) -> BTreeSet<String> {
        if self.listed_at.is_none_or(|at| now >= at + BLOCK_LIFETIME) {
            return BTreeSet::new();
        }
        let is_replaced = |id: i32| {
            Topic::ALL.iter().all(|topic| {
                self.partitions.get(topic).is_some_and(|(partitions, at)| {
                    let has_other_leader = |partition: &Partition| partition.leader >= 0 && partition.leader != id;
                    now < *at + BLOCK_LIFETIME && !partitions.is_empty() && partitions.iter().all(has_other_leader)
                })
            })
        };
        let replaced = self.listed.iter().filter(|(id, _)| is_replaced(**id)).chain(&self.former);
        replaced.map(|(_, address)| address.clone()).filter(|address| self.silent.contains_key(address)).collect()
    }

    /// Names a silent broker, if fresh metadata show that others work.
    pub fn partial_outage(&self, now: Instant) -> Option<String> {
        self.listed_at.filter(|at| now < *at + BLOCK_LIFETIME && !self.are_all_silent())?;
        let (id, address) =
            self.former.iter().chain(&self.listed).find(|(_, address)| self.silent.contains_key(*address))?;
        Some(format!(
            "broker {id} at {} does not reply, but other brokers do",
            kfs_base::print::escape_controls(address)
        ))
    }

    /// Explains a write that timed out although fresh metadata show no fault. Kafka takes 30 s or more to notice a
    /// follower that has stopped replicating.
    pub fn stalled_write(&self, settings: &KafkaSettings, topic: Topic, number: u32, now: Instant) -> Option<String> {
        self.listed_at.filter(|at| now < *at + BLOCK_LIFETIME)?;
        let Partition { leader, in_sync, .. } =
            self.partitions.get(&topic)?.0.iter().find(|found| found.number == number)?;
        let followers = Vec::from_iter(in_sync.iter().filter(|id| *id != leader).map(i32::to_string)).join(" or ");
        let name = settings.topic_name(topic);
        (!followers.is_empty()).then(|| {
            format!(
                "{FAULT_SUBJECT} {name}/{number} did not acknowledge a write; the link to broker {leader} is slow, or its \
                 follower {followers} has stalled"
            )
        })
    }

    pub fn faults(&self, settings: &KafkaSettings, now: Instant) -> Vec<Fault> {
        let mut faults = Vec::new();
        for (&topic, (partitions, at)) in self.partitions.iter().filter(|(_, (_, at))| now < *at + FAULT_LIFETIME) {
            let broker = |id: i32| {
                let address = self.listed.get(&id).or(self.former.get(&id));
                // Only metadata from long after the silence began show that the rest of the cluster is reachable.
                let silent_since = address.and_then(|address| self.silent.get(address));
                let is_unresponsive = silent_since.is_some_and(|since| *at >= *since + UNRESPONSIVE_AFTER);
                Broker { address: address.cloned(), is_listed: self.listed.contains_key(&id), is_unresponsive }
            };
            // Only the reply topics use partitions beyond their layout.
            let is_used = |partition: &&Partition| {
                matches!(topic, Topic::Replies | Topic::Bulk) || partition.number < settings.layout().partitions(topic)
            };
            let (name, min_in_sync) = (settings.topic_name(topic), self.min_in_sync.get(&topic).copied());
            faults.extend(
                partitions
                    .iter()
                    .filter(is_used)
                    .filter_map(|partition| partition.diagnose(topic, &name, min_in_sync, &broker)),
            );
        }
        faults.sort_by_key(|fault| {
            (!fault.is_blocking(), fault.topic, fault.cause, fault.brokers.clone(), fault.partition)
        });
        faults
    }

    fn forget_cluster(&mut self) {
        self.listed.clear();
        self.former.clear();
        self.partitions.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sockets::address;

    fn list(topology: &mut Topology, ids: &[i32], now: Instant) {
        topology.set_brokers(Some("id".into()), ids.iter().map(|id| (*id, address("b", id))).collect(), now);
    }

    fn three_brokers_led_by(leader: i32, now: Instant) -> Topology {
        let mut topology = Topology::new("b:1", 0);
        list(&mut topology, &[1, 2, 3], now);
        for topic in Topic::ALL {
            let partition = Partition { number: 0, leader, replicas: vec![1, 2, 3], in_sync: vec![1, 2, 3] };
            topology.set_partitions(topic, vec![partition], now);
        }
        topology
    }

    #[test]
    fn a_dropped_broker_is_blocked_until_it_returns_or_the_metadata_age() {
        let now = Instant::now();
        let mut topology = three_brokers_led_by(1, now);
        list(&mut topology, &[2, 3], now);
        assert!(topology.blocked(now).is_empty(), "the metadata may be stale");
        topology.set_silent(["b:1".to_owned()].into(), now);
        for ids in [&[2, 3][..], &[]] {
            list(&mut topology, ids, now);
            assert_eq!(topology.blocked(now), ["b:1".to_owned()].into());
            assert_eq!(topology.addresses(), ["b:2", "b:3", "b:1"]);
        }
        assert!(topology.blocked(now + BLOCK_LIFETIME).is_empty());
        list(&mut topology, &[1, 2, 3], now);
        assert!(topology.blocked(now).is_empty());
    }

    #[test]
    fn a_silent_broker_is_blocked_only_if_it_leads_nothing() {
        let now = Instant::now();
        for (leader, blocked) in [(1, 0), (-1, 0), (2, 1)] {
            let mut topology = three_brokers_led_by(leader, now);
            topology.set_silent(["b:1".to_owned()].into(), now);
            assert_eq!(topology.blocked(now).len(), blocked);
            assert!(topology.partial_outage(now).unwrap().starts_with("broker 1 at b:1 "));
            assert_eq!(topology.partial_outage(now + BLOCK_LIFETIME), None);
            assert_eq!(topology.probe_targets(), ["b:2", "b:3", "b:1"]);
        }
    }

    #[test]
    fn a_silent_leader_is_blamed_only_if_other_brokers_still_reply() {
        let (start, settings) = (Instant::now(), KafkaSettings::new("b:1", "t"));
        let now = start + UNRESPONSIVE_AFTER;
        for (metadata_at, faults) in [(start, 0), (now, Topic::ALL.len())] {
            let mut topology = three_brokers_led_by(1, metadata_at);
            topology.set_silent(["b:1".to_owned()].into(), start);
            assert_eq!(topology.faults(&settings, now).len(), faults);
            assert!(topology.faults(&settings, now + FAULT_LIFETIME).is_empty());
        }
    }

    #[test]
    fn an_unexplained_write_timeout_names_the_followers_while_brokers_reply() {
        let (now, settings) = (Instant::now(), KafkaSettings::new("b:1", "t"));
        let explain = |at: Instant| three_brokers_led_by(2, now).stalled_write(&settings, Topic::Chunks, 0, at);
        assert!(explain(now).unwrap().ends_with("broker 2 is slow, or its follower 1 or 3 has stalled"));
        assert_eq!(explain(now + BLOCK_LIFETIME), None);
    }

    #[test]
    fn a_stalled_single_broker_is_not_probed() {
        let (mut topology, now) = (Topology::new("alias:1", 0), Instant::now());
        list(&mut topology, &[1], now);
        assert_eq!(topology.probe_targets(), ["b:1"]);
        topology.set_silent(["b:1".to_owned()].into(), now);
        assert!(topology.probe_targets().is_empty());
    }

    #[test]
    fn a_redirection_or_another_cluster_discards_the_learnt_brokers() {
        let now = Instant::now();
        let mut topology = three_brokers_led_by(1, now);
        topology.set_brokers(Some("other".into()), [(7, address("::1", 7))].into(), now);
        assert_eq!(topology.probe_targets(), ["[::1]:7"]);
        assert!(topology.redirect(now) && !topology.redirect(now));
        assert_eq!(topology.addresses(), ["b:1"]);
    }
}
