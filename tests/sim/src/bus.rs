//! The simulated broker and network: an in-memory log, with seeded delay, loss and duplication of records.
//!
//! * Order is kept only within a partition, for one machine's appends and for each reader.
//! * One task executes events in virtual time, and yields after each event that can wake another task.
//! * A killed machine appends nothing, but its records in flight may still arrive.

mod log;

pub use log::SimLog;

use super::rng::Rng;
use super::trace::Trace;
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::chunk::ChunkName;
use proto::frame::{self, Frame, HEADER_BYTES, Header};
use proto::log::{LogError, Record, Topic};
use proto::seal::hash_of;
use proto::simulation::Node;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

/// Records that a reader may lag behind.
const MAX_READER_LAG: usize = 1 << 14;

/// A run that appends more records than this is treated as a livelock.
const MAX_RECORDS: u64 = 100_000;

/// Network faults. Probabilities are per mille, and times are in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Net {
    /// The maximum one-way delay.
    pub delay_us: u64,
    /// Probability that the delay is up to `slow_us` instead.
    pub slow: u32,
    pub slow_us: u64,
    /// Probability that an append is lost. The producer gets an error after a few seconds.
    pub lost: u32,
    /// Probability that an append succeeds but the producer gets an error.
    pub no_offset: u32,
    /// Probability that an acknowledgement is delayed by up to `slow_us`.
    pub late_ack: u32,
    /// Probability that a record is appended a second time.
    pub repeated: u32,
    /// Probability that a reply, notification or download is lost.
    pub reply_lost: u32,
}

/// Partitions whose leader a server cannot read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum StalledPartitions {
    /// Partition 0 of `requests`, which carries the heartbeats.
    First,
    /// All other partitions of `requests`.
    Others,
    Uploads,
}

impl StalledPartitions {
    fn has(self, record: &Record) -> bool {
        match self {
            StalledPartitions::First => record.topic == Topic::Requests && record.partition == 0,
            StalledPartitions::Others => record.topic == Topic::Requests && record.partition > 0,
            StalledPartitions::Uploads => record.topic == Topic::Chunks,
        }
    }
}

/// The broker.
#[derive(Clone)]
pub struct Bus {
    shared: Arc<Shared>,
}

struct Shared {
    begun: Instant,
    state: Mutex<State>,
    changed: Notify,
    trace: Trace,
}

struct State {
    net: Net,
    rng: Rng,
    partitions: BTreeMap<(Topic, u32), Partition>,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    readers: BTreeMap<u64, Reader>,
    next_reader: u64,
    /// The ids of each partition's readers.
    subscribed: BTreeMap<(Topic, u32), BTreeSet<u64>>,
    /// Per machine: when deliveries resume, and whether records of non-durable topics are dropped until then.
    receives_blocked_until_us: BTreeMap<String, (u64, bool)>,
    /// Per machine: partitions that it cannot read, and until when.
    stalled_until_us: Vec<(String, StalledPartitions, u64)>,
    /// Per machine: extra latency in each direction, and until when it applies.
    slow_until_us: Vec<(String, u64, u64)>,
    /// The end of the broker's outage.
    down_until_us: u64,
    /// When the last network or broker outage ends.
    outage_until_us: u64,
    /// The broker drops all appends.
    is_frozen: bool,
    /// The broker ignores requests to trim.
    keeps_all: bool,
    /// Added to virtual time in append times, in milliseconds.
    clock_ms: i64,
    has_append_time: bool,
    appends: u64,
    /// Trimmed and lost records, kept for the checker.
    trimmed: Vec<Record>,
    /// Partition, offset and hash of content that was lost.
    lost: BTreeSet<(u32, u64, [u8; 32])>,
    /// Whether a lost upload was still in flight to a server.
    lost_in_flight: bool,
}

#[derive(Default)]
struct Partition {
    first: u64,
    records: VecDeque<Record>,
}

impl Partition {
    fn next(&self) -> u64 {
        self.first + self.records.len() as u64
    }
}

enum Event {
    Arrive {
        from: String,
        topic: Topic,
        partition: u32,
        value: Bytes,
        ack: Option<PendingAck>,
        repeat_at_us: Option<u64>,
    },
    Ack {
        ack: oneshot::Sender<Result<u64, LogError>>,
        result: Result<u64, LogError>,
    },
    Deliver {
        reader: u64,
        record: Record,
    },
}

impl Event {
    /// Whether the event can wake a task. Yielding to the runtime costs more than most events.
    fn wakes_task(&self) -> bool {
        match self {
            Event::Arrive { .. } => false,
            Event::Ack { ack, .. } => !ack.is_closed(),
            Event::Deliver { .. } => true,
        }
    }
}

/// The acknowledgement that a producer gets once its record has arrived.
struct PendingAck {
    to: oneshot::Sender<Result<u64, LogError>>,
    after_us: u64,
    without_offset: bool,
}

struct Reader {
    machine: String,
    ready_us: BTreeMap<(Topic, u32), u64>,
    queue: mpsc::Sender<Result<Record, LogError>>,
    /// A final error for the reader, delivered ahead of any queued records.
    end: Arc<OnceLock<LogError>>,
}

impl Bus {
    /// A broker whose clock shows `clock_ms` at the beginning. Must be called in the simulation's runtime.
    pub fn new(net: Net, rng: Rng, clock_ms: i64, has_append_time: bool, trace: Trace) -> Bus {
        let state = State {
            net,
            rng,
            partitions: BTreeMap::new(),
            events: BTreeMap::new(),
            next_event: 0,
            readers: BTreeMap::new(),
            next_reader: 0,
            subscribed: BTreeMap::new(),
            receives_blocked_until_us: BTreeMap::new(),
            stalled_until_us: Vec::new(),
            slow_until_us: Vec::new(),
            down_until_us: 0,
            outage_until_us: 0,
            is_frozen: false,
            keeps_all: false,
            clock_ms,
            has_append_time,
            appends: 0,
            trimmed: Vec::new(),
            lost: BTreeSet::new(),
            lost_in_flight: false,
        };
        let shared = Shared { begun: Instant::now(), state: Mutex::new(state), changed: Notify::new(), trace };
        Bus { shared: Arc::new(shared) }
    }

    /// Executes events until the runtime ends.
    pub async fn run(self) {
        loop {
            let wait_us = {
                let mut state = self.shared.state();
                let now_us = self.now_us();
                match state.events.first_key_value() {
                    Some((&(at_us, _), _)) if at_us <= now_us => {
                        let (due, event) = state.events.pop_first().expect("there is one");
                        let wakes_task = event.wakes_task();
                        self.shared.execute(&mut state, now_us, due, event);
                        if !wakes_task {
                            continue;
                        }
                        0
                    }
                    Some((&(at_us, _), _)) => at_us - now_us,
                    None => u64::MAX,
                }
            };
            match wait_us {
                0 => tokio::task::yield_now().await,
                u64::MAX => self.shared.changed.notified().await,
                wait_us => {
                    tokio::select! {
                        biased;
                        () = self.shared.changed.notified() => {}
                        () = tokio::time::sleep(Duration::from_micros(wait_us)) => {}
                    }
                }
            }
        }
    }

    /// The log as one machine sees it.
    pub fn log(&self, machine: &str, node: Node) -> SimLog {
        SimLog::new(self.clone(), machine, node)
    }

    /// The time by which all records now in flight will have arrived.
    pub fn arrived_by_us(&self) -> u64 {
        let state = self.shared.state();
        let arrives = state.events.iter().filter(|(_, event)| !matches!(event, Event::Ack { .. }));
        arrives.map(|((at_us, _), _)| *at_us).max().unwrap_or(0)
    }

    /// Virtual microseconds since the beginning.
    pub fn now_us(&self) -> u64 {
        (Instant::now() - self.shared.begun).as_micros() as u64
    }

    /// Whether tracing is enabled.
    pub fn is_traced(&self) -> bool {
        self.shared.trace.is_kept
    }

    pub fn trace(&self, text: std::fmt::Arguments<'_>) {
        self.shared.trace.line(self.now_us(), text);
    }

    /// Replaces the network faults.
    pub fn set_net(&self, net: Net) {
        self.shared.state().net = net;
    }

    /// Makes the broker unreachable for `us` microseconds, as during a restart.
    pub fn down_for(&self, us: u64) {
        let until_us = self.now_us() + us;
        let mut state = self.shared.state();
        state.down_until_us = state.down_until_us.max(until_us);
        state.outage_until_us = state.outage_until_us.max(until_us);
    }

    /// When the last network or broker outage ends.
    pub fn outage_until_us(&self) -> u64 {
        self.shared.state().outage_until_us
    }

    /// Makes the broker drop all further appends.
    pub fn freeze(&self) {
        self.shared.state().is_frozen = true;
    }

    /// Shifts the broker's clock.
    pub fn jump_clock(&self, ms: i64) {
        self.shared.state().clock_ms += ms;
    }

    /// The number of records appended in this run.
    pub fn appends(&self) -> u64 {
        self.shared.state().appends
    }

    /// Loads the template's records. `first_offsets` has the start offset of each request partition.
    pub fn preload(&self, first_offsets: &[u64], records: &[Record]) {
        let mut state = self.shared.state();
        for (partition, first) in (0..).zip(first_offsets) {
            state.partitions.entry((Topic::Requests, partition)).or_default().first = *first;
        }
        for record in records {
            state.partitions.entry((record.topic, record.partition)).or_default().records.push_back(record.clone());
        }
    }

    /// All records of the partition in this run, including trimmed and lost ones.
    pub fn all_records(&self, topic: Topic, partition: u32) -> Vec<Record> {
        let trimmed = {
            let state = self.shared.state();
            let ours = |record: &&Record| record.topic == topic && record.partition == partition;
            state.trimmed.iter().filter(ours).cloned().collect::<Vec<_>>()
        };
        trimmed.into_iter().chain(self.records(topic, partition)).collect()
    }

    /// Empties the topics that `is_lost` selects. Readers of durable topics get an error; other readers continue.
    /// Offsets restart at 0, or with `keeps_offsets` continue as after retention.
    pub fn lose(&self, is_lost: impl Fn(Topic) -> bool, keeps_offsets: bool) {
        let mut state = self.shared.state();
        let lost: BTreeSet<Topic> = Topic::ALL.into_iter().filter(|topic| is_lost(*topic)).collect();
        let names: Vec<&str> = lost.iter().map(|topic| topic.suffix()).collect();
        self.shared.trace.line(self.now_us(), format_args!("all is gone that the log held of {}", names.join(", ")));
        let (gone, kept): (BTreeMap<_, _>, _) =
            std::mem::take(&mut state.partitions).into_iter().partition(|((topic, _), _)| lost.contains(topic));
        state.partitions = kept;
        let ends: BTreeMap<_, _> = gone.iter().map(|(place, partition)| (*place, partition.next())).collect();
        for (place, end) in ends.iter().filter(|_| keeps_offsets) {
            state.partitions.entry(*place).or_default().first = *end;
        }
        state.has_lost(gone.into_values().flat_map(|partition| partition.records).collect());
        let is_upload = |event: &Event| matches!(event, Event::Deliver { record, .. } if record.topic == Topic::Chunks);
        state.lost_in_flight = lost.contains(&Topic::Chunks) && state.events.values().any(is_upload);
        state.events.retain(|_, event| match event {
            Event::Deliver { record, .. } => !lost.contains(&record.topic),
            _ => true,
        });
        let durable = state.subscribed.iter().filter(|((topic, _), _)| topic.is_durable() && lost.contains(topic));
        let affected: Vec<_> =
            durable.flat_map(|(place, readers)| readers.iter().map(|reader| (*reader, *place))).collect();
        for (reader, place) in affected {
            let Some(reader) = state.readers.remove(&reader) else { continue };
            let (topic, partition) = place;
            let offset = ends.get(&place).copied().unwrap_or(0);
            let topic = topic.suffix().to_owned();
            let _ = reader.queue.try_send(Err(LogError::OutOfRange { topic, partition, offset, first: 0, next: 0 }));
        }
    }

    /// Removes the last `len(partition)` records of each partition, and returns the new ends of those that shrank.
    /// Their readers get an error ahead of any queued records.
    pub fn lose_tails(&self, mut len: impl FnMut((Topic, u32)) -> usize) -> BTreeMap<(Topic, u32), u64> {
        let mut state = self.shared.state();
        let State { partitions, .. } = &mut *state;
        let (mut ends, mut gone) = (BTreeMap::new(), Vec::new());
        for (place, partition) in partitions.iter_mut() {
            let left = partition.records.len().saturating_sub(len(*place));
            if left < partition.records.len() {
                gone.extend(partition.records.drain(left..));
                ends.insert(*place, partition.next());
            }
        }
        let is_lost = |record: &Record| {
            let end = ends.get(&(record.topic, record.partition));
            end.is_some_and(|end| record.offset >= *end)
        };
        state.events.retain(|_, event| !matches!(event, Event::Deliver { record, .. } if is_lost(record)));
        for ((topic, partition), next) in &ends {
            self.shared.trace.line(self.now_us(), format_args!("{}/{partition} ends at {next} now", topic.suffix()));
            for reader in state.subscribed.get(&(*topic, *partition)).cloned().unwrap_or_default() {
                let Some(reader) = state.readers.remove(&reader) else { continue };
                let (topic, partition, offset) = (topic.suffix().to_owned(), *partition, next + 1);
                let error = LogError::OutOfRange { topic, partition, offset, first: 0, next: *next };
                // Only the first error counts if several of the reader's partitions shrank.
                let _ = reader.end.set(error);
            }
        }
        state.has_lost(gone);
        ends
    }

    /// Disables trimming.
    pub fn keep_all(&self) {
        self.shared.state().keeps_all = true;
    }

    /// Whether the log lost the upload of this chunk.
    pub fn has_lost(&self, name: &ChunkName) -> bool {
        self.shared.state().lost.contains(&(name.partition, name.offset, name.hash))
    }

    /// Whether the log lost an upload before every server had received it.
    pub fn has_lost_in_flight(&self) -> bool {
        self.shared.state().lost_in_flight
    }

    /// Whether a record is gone that held content which servers keep in packs.
    pub fn has_lost_content(&self) -> bool {
        self.shared.state().trimmed.iter().any(|record| match record.topic {
            Topic::Chunks => true,
            // Smaller content is stored in database rows.
            Topic::Requests => frame::frames(record.value.clone()).is_ok_and(|frames| {
                frames.iter().any(|frame| frame.payload().len() > kfs_machine::STATE_CONTENT_BYTES)
            }),
            _ => false,
        })
    }

    /// The first offset that the partition still has.
    pub fn first(&self, topic: Topic, partition: u32) -> u64 {
        self.shared.state().partitions.get(&(topic, partition)).map_or(0, |found| found.first)
    }

    /// The offset of the partition's next record.
    pub fn end(&self, topic: Topic, partition: u32) -> u64 {
        self.shared.state().partitions.get(&(topic, partition)).map_or(0, Partition::next)
    }

    /// The records that the partition still holds.
    pub fn records(&self, topic: Topic, partition: u32) -> Vec<Record> {
        let state = self.shared.state();
        state.partitions.get(&(topic, partition)).map_or_else(Vec::new, |found| found.records.iter().cloned().collect())
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Executes one event. Outages are compared with `due_us`, not `now_us`: the runtime's clock is coarse, so an event
    /// could otherwise overtake a postponed one.
    fn execute(&self, state: &mut State, now_us: u64, (due_us, number): (u64, u64), event: Event) {
        match event {
            Event::Arrive { .. } if state.is_frozen => {}
            Event::Arrive { from, topic, partition, value, ack, repeat_at_us } => {
                if state.down_until_us > due_us {
                    let at_us = state.down_until_us;
                    let event = Event::Arrive { from, topic, partition, value, ack, repeat_at_us };
                    state.events.insert((at_us, number), event);
                    return;
                }
                if let Some(at_us) = repeat_at_us {
                    let again = Event::Arrive {
                        from: from.clone(),
                        topic,
                        partition,
                        value: value.clone(),
                        ack: None,
                        repeat_at_us: None,
                    };
                    state.at(at_us, again);
                }
                let offset = state.store(now_us, topic, partition, value.clone());
                self.trace.line(
                    now_us,
                    format_args!("{from} -> {}/{partition}@{offset} {}", topic.suffix(), HeaderSummary(&value)),
                );
                self.trace.append_decoded(&Record { topic, partition, offset, append_time_ms: 0, value });
                if let Some(PendingAck { to, after_us, without_offset }) = ack.filter(|ack| !ack.to.is_closed()) {
                    let result = match without_offset {
                        true => Err(LogError::NotAppended {
                            topic: topic.suffix().to_owned(),
                            partition,
                            reason: "a retry was acknowledged without an offset".into(),
                        }),
                        false => Ok(offset),
                    };
                    state.at(now_us + after_us, Event::Ack { ack: to, result });
                }
            }
            Event::Ack { ack, result } => {
                // The producer may be dead, or not waiting for the result.
                let _ = ack.send(result);
            }
            Event::Deliver { reader, record } => {
                if state.down_until_us > due_us {
                    let at_us = state.down_until_us;
                    state.events.insert((at_us, number), Event::Deliver { reader, record });
                    return;
                }
                let first = state.partitions.get(&(record.topic, record.partition)).map_or(0, |found| found.first);
                if record.offset < first {
                    state.out_of_range(reader, &record, first);
                    return;
                }
                let machine = state.readers.get(&reader).map(|reader| reader.machine.as_str()).unwrap_or_default();
                let unread =
                    state.stalled_until_us.iter().filter(|(of, unread, _)| of == machine && unread.has(&record));
                let deaf = state.receives_blocked_until_us.get(machine).copied();
                let mut waits = deaf.into_iter().chain(unread.map(|(.., until_us)| (*until_us, false)));
                if let Some((until_us, forgetful)) = waits.find(|(until_us, _)| *until_us > due_us) {
                    // Reusing the event number preserves the order.
                    if record.topic.is_durable() || !forgetful {
                        state.events.insert((until_us, number), Event::Deliver { reader, record });
                    }
                    return;
                }
                if let Some(reader) = state.readers.get_mut(&reader) {
                    self.trace.line(
                        now_us,
                        format_args!(
                            "{} <- {}/{}@{}",
                            reader.machine,
                            record.topic.suffix(),
                            record.partition,
                            record.offset
                        ),
                    );
                    // The queue is full only after a very long pause of the machine. The record is then never
                    // delivered.
                    let _ = reader.queue.try_send(Ok(record));
                }
            }
        }
    }
}

impl State {
    fn at(&mut self, at_us: u64, event: Event) {
        self.next_event += 1;
        self.events.insert((at_us, self.next_event), event);
    }

    fn delay_us(&mut self) -> u64 {
        if self.net.slow > 0 && self.rng.chance(self.net.slow) {
            let slow_us = self.net.slow_us;
            return self.rng.range(self.net.delay_us, slow_us);
        }
        let delay_us = self.net.delay_us;
        self.rng.range(0, delay_us)
    }

    fn slower_us(&self, machine: &str, now_us: u64) -> u64 {
        let slow = self.slow_until_us.iter().filter(|(of, _, until_us)| of == machine && now_us < *until_us);
        slow.map(|(_, by_us, _)| *by_us).max().unwrap_or(0)
    }

    fn store(&mut self, now_us: u64, topic: Topic, partition: u32, value: Bytes) -> u64 {
        self.appends += 1;
        assert!(self.appends <= MAX_RECORDS, "more than {MAX_RECORDS} records, and no end");
        let append_time_ms = if self.has_append_time { self.clock_ms + (now_us / 1000) as i64 } else { 0 };
        let found = self.partitions.entry((topic, partition)).or_default();
        let offset = found.next();
        let record = Record { topic, partition, offset, append_time_ms, value };
        found.records.push_back(record.clone());
        let is_reply = matches!(topic, Topic::Replies | Topic::Bulk | Topic::Auth);
        for reader in self.subscribed.get(&(topic, partition)).cloned().unwrap_or_default() {
            if is_reply && self.net.reply_lost > 0 && self.rng.chance(self.net.reply_lost) {
                continue;
            }
            self.schedule(now_us, reader, record.clone());
        }
        offset
    }

    /// Records the loss of these records for the checker.
    fn has_lost(&mut self, records: Vec<Record>) {
        for record in records.iter().filter(|record| record.topic == Topic::Chunks) {
            if let Ok(frame) = Frame::parse(record.value.clone()) {
                self.lost.insert((record.partition, record.offset, hash_of(&frame.payload())));
            }
        }
        self.trimmed.extend(records);
    }

    /// Ends a reader with an error, because `record` was trimmed before its delivery.
    fn out_of_range(&mut self, reader: u64, record: &Record, first: u64) {
        let Some(reader) = self.readers.remove(&reader) else { return };
        let Record { topic, partition, offset, .. } = *record;
        let next = self.partitions.get(&(topic, partition)).map_or(0, Partition::next);
        let topic = topic.suffix().to_owned();
        let _ = reader.queue.try_send(Err(LogError::OutOfRange { topic, partition, offset, first, next }));
    }

    fn forget_readers(&mut self) {
        let gone: Vec<u64> =
            self.readers.iter().filter(|(_, reader)| reader.queue.is_closed()).map(|(number, _)| *number).collect();
        for number in gone {
            self.readers.remove(&number);
            for subscribed in self.subscribed.values_mut() {
                subscribed.remove(&number);
            }
        }
    }

    fn schedule(&mut self, now_us: u64, reader: u64, record: Record) {
        let slower_us = self.readers.get(&reader).map_or(0, |reader| self.slower_us(&reader.machine, now_us));
        let delay_us = self.delay_us() + slower_us;
        let Some(found) = self.readers.get_mut(&reader) else { return };
        let ready_us = found.ready_us.entry((record.topic, record.partition)).or_default();
        *ready_us = (*ready_us).max(now_us + delay_us);
        let at_us = *ready_us;
        self.at(at_us, Event::Deliver { reader, record });
    }
}

/// Formats a record's header lazily for the trace. The rest of the record is encrypted.
struct HeaderSummary<'a>(&'a Bytes);

impl std::fmt::Display for HeaderSummary<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bytes = self.0.len();
        match self.0.first_chunk::<HEADER_BYTES>().and_then(|header| Header::decode(header).ok()) {
            Some(Header { kind, number, sender, .. }) => {
                write!(f, "{kind:?} {number} of {:02x}{:02x}, {bytes} bytes", sender[0], sender[1])
            }
            None => write!(f, "{bytes} bytes of no frame"),
        }
    }
}
