//! One machine's connection to the simulated broker, and the faults that affect only that machine.

use super::{Bus, Event, HeaderSummary, MAX_READER_LAG, PendingAck, Reader, StalledPartitions, State};
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::log::{Appended, Consumer, Log, LogError, MAX_RECORD_BYTES, Start, Topic};
use proto::simulation::Node;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

/// One machine's outgoing connection to the broker.
struct Uplink {
    last_arrival_us: BTreeMap<(Topic, u32), u64>,
    sends_blocked_until_us: u64,
}

/// The log as one machine sees it.
#[derive(Clone)]
pub struct SimLog {
    bus: Bus,
    machine: String,
    node: Node,
    uplink: Arc<Mutex<Uplink>>,
}

impl SimLog {
    pub(super) fn new(bus: Bus, machine: &str, node: Node) -> SimLog {
        let uplink = Uplink { last_arrival_us: BTreeMap::new(), sends_blocked_until_us: 0 };
        SimLog { bus, machine: machine.to_owned(), node, uplink: Arc::new(Mutex::new(uplink)) }
    }

    /// Holds back this machine's appends for `us` microseconds.
    pub fn block_sends_for(&self, us: u64) {
        let until_us = self.bus.now_us() + us;
        let mut uplink = lock(&self.uplink);
        uplink.sends_blocked_until_us = uplink.sends_blocked_until_us.max(until_us);
        let mut state = self.bus.shared.state();
        state.outage_until_us = state.outage_until_us.max(until_us);
    }

    /// Fails this machine's appends that wait for the end of an outage.
    pub fn fail_queued(&self, of: Topic) {
        let (now_us, sends_blocked_until_us) = (self.bus.now_us(), lock(&self.uplink).sends_blocked_until_us);
        let mut state = self.bus.shared.state();
        if now_us >= sends_blocked_until_us.max(state.down_until_us) {
            return;
        }
        state.events.retain(|_, event| match event {
            Event::Arrive { from, topic, partition, ack, .. } if *from == self.machine && *topic == of => {
                let (topic, partition) = (topic.suffix().to_owned(), *partition);
                if let Some(ack) = ack.take() {
                    let _ = ack.to.send(Err(LogError::NotAppended { topic, partition, reason: "discarded".into() }));
                }
                false
            }
            _ => true,
        });
    }

    /// Holds back deliveries to this machine for `us` microseconds. With `forgetful`, replies, notifications and
    /// downloads are dropped instead.
    pub fn block_receives_for(&self, us: u64, forgetful: bool) {
        let until_us = self.bus.now_us() + us;
        let mut state = self.bus.shared.state();
        state.outage_until_us = state.outage_until_us.max(until_us);
        // Never shorten an outage: newer records would overtake postponed ones.
        let deaf = state.receives_blocked_until_us.entry(self.machine.clone()).or_default();
        *deaf = (deaf.0.max(until_us), forgetful);
    }

    /// Adds `by_us` of latency in each direction for `us` microseconds.
    pub fn slow_for(&self, us: u64, by_us: u64) {
        let until_us = self.bus.now_us() + us;
        let mut state = self.bus.shared.state();
        state.outage_until_us = state.outage_until_us.max(until_us + by_us);
        state.slow_until_us.push((self.machine.clone(), by_us, until_us));
    }

    /// Holds back deliveries from these partitions for `us` microseconds.
    pub fn stall_partitions_for(&self, us: u64, unread: StalledPartitions) {
        let until_us = self.bus.now_us() + us;
        let mut state = self.bus.shared.state();
        state.outage_until_us = state.outage_until_us.max(until_us);
        state.stalled_until_us.push((self.machine.clone(), unread, until_us));
    }
}

impl Log for SimLog {
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        if value.len() > MAX_RECORD_BYTES {
            return Box::pin(std::future::ready(Err(LogError::TooLarge { bytes: value.len() })));
        }
        if self.node.is_dead() {
            return Box::pin(std::future::pending());
        }
        let (to, ack) = oneshot::channel();
        let now_us = self.bus.now_us();
        let mut uplink = lock(&self.uplink);
        let mut state = self.bus.shared.state();
        let net = state.net.clone();
        if net.lost > 0 && state.rng.chance(net.lost) {
            let after_us = state.rng.range(1_000_000, 5_000_000);
            let result = Err(LogError::NotAppended {
                topic: topic.suffix().to_owned(),
                partition,
                reason: "no acknowledgement in time".into(),
            });
            self.bus.shared.trace.line(
                now_us,
                format_args!(
                    "{} lost on its way to {}/{partition}: {}",
                    self.machine,
                    topic.suffix(),
                    HeaderSummary(&value)
                ),
            );
            state.at(now_us + after_us, Event::Ack { ack: to, result });
        } else {
            let delay_us = state.delay_us() + state.slower_us(&self.machine, now_us);
            let last = uplink.last_arrival_us.get(&(topic, partition)).copied().unwrap_or(0);
            let at_us = (now_us + delay_us).max(last).max(uplink.sends_blocked_until_us);
            uplink.last_arrival_us.insert((topic, partition), at_us);
            let without_offset = net.no_offset > 0 && state.rng.chance(net.no_offset);
            let mut after_us = state.delay_us();
            if net.late_ack > 0 && state.rng.chance(net.late_ack) {
                after_us += state.rng.range(0, net.slow_us);
            }
            let repeat_at_us = match net.repeated > 0 && state.rng.chance(net.repeated) {
                true => Some(at_us + state.rng.range(0, 20_000)),
                false => None,
            };
            let ack = Some(PendingAck { to, after_us, without_offset });
            state.at(at_us, Event::Arrive { from: self.machine.clone(), topic, partition, value, ack, repeat_at_us });
        }
        drop(state);
        self.bus.shared.changed.notify_one();
        Box::pin(async move {
            match ack.await {
                Ok(result) => result,
                // The sender is dropped only when the simulation ends.
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn abort_appends(&self, topic: Topic) {
        self.fail_queued(topic);
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        let mut state = self.reachable_state()?;
        let number = state.next_reader;
        let mut wanted = Vec::new();
        for &(topic, partition, start) in starts {
            let found = state.partitions.entry((topic, partition)).or_default();
            let offset = match start {
                Start::End => found.next(),
                Start::At(offset) if offset < found.first || offset > found.next() => {
                    let (first, next) = (found.first, found.next());
                    return Err(LogError::OutOfRange {
                        topic: topic.suffix().to_owned(),
                        partition,
                        offset,
                        first,
                        next,
                    });
                }
                Start::At(offset) => offset,
            };
            wanted.extend(found.records.iter().skip((offset - found.first) as usize).cloned());
        }
        state.next_reader += 1;
        let (queue, records) = mpsc::channel(MAX_READER_LAG + wanted.len());
        // Existing records are delivered without delay.
        for record in wanted {
            let _ = queue.try_send(Ok(record));
        }
        let end = Arc::default();
        let reader = Reader { machine: self.machine.clone(), ready_us: BTreeMap::new(), queue, end: Arc::clone(&end) };
        state.readers.insert(number, reader);
        // Drop readers whose queues are closed.
        state.forget_readers();
        for &(topic, partition, _) in starts {
            state.subscribed.entry((topic, partition)).or_default().insert(number);
        }
        Ok(Consumer::cuttable(records, end))
    }

    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError> {
        let state = self.reachable_state()?;
        Ok(state.partitions.get(&(topic, partition)).map_or((0, 0), |found| (found.first, found.next())))
    }

    fn trim(&self, topic: Topic, partition: u32, before: u64) -> Result<(), LogError> {
        let mut state = self.reachable_state()?;
        if state.keeps_all || self.node.is_dead() {
            return Ok(());
        }
        let found = state.partitions.entry((topic, partition)).or_default();
        let mut trimmed = Vec::new();
        while found.first < before && !found.records.is_empty() {
            trimmed.extend(found.records.pop_front());
            found.first += 1;
        }
        let now_us = self.bus.now_us();
        self.bus
            .shared
            .trace
            .line(now_us, format_args!("{} trims {}/{partition} before {before}", self.machine, topic.suffix()));
        state.trimmed.extend(trimmed);
        Ok(())
    }
}

impl SimLog {
    /// Locks the broker's state, or fails during a broker outage.
    fn reachable_state(&self) -> Result<MutexGuard<'_, State>, LogError> {
        let now_us = self.bus.now_us();
        let state = self.bus.shared.state();
        if now_us < state.down_until_us {
            return Err(LogError::Unreachable { brokers: "the broker".into(), reason: "it is down".into() });
        }
        Ok(state)
    }
}
