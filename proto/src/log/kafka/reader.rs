//! One consumer instance and one polling thread for each tail.
//!
//! * Offsets are always explicit; `group.id` is set because librdkafka assigns
//!   only then, but no group is joined and nothing is committed.
//! * An instance that has lost a broker while partitions have no leader is given up, as is one
//!   that has stopped reading something ([`super::stalled`]): another one goes on where it
//!   stood, once Kafka names a leader for every partition. In librdkafka 2.12.1 an instance that fetches from a broker
//!   which does not know the leaders yet (it has just started) takes what is in fresh memory
//!   for a partition's leader and epoch; then it refuses to hear of any other for good.
//! * Where reading begins anew, the last record is read once more and compared: the log may have
//!   been cut meanwhile and have grown again. While an instance reads on, librdkafka looks for
//!   that whenever a partition's leader changes (KIP-320), but says only that an offset is not there.
//! * Where somebody has written a transaction, Kafka keeps an offset for the mark of its end, which no reader is given. It
//!   reads as an empty record: no offset is missing, and none is waited for in vain.
//! * The thread ends within [`STOP_SEEN`] after the tail was dropped, at the latest, or
//!   [`LEADERS_WITHIN`] or [`LOOK_MAX`] while no broker answers; while the tail's queue is full or its sink is
//!   busy it does not poll, and librdkafka stops fetching at its own bound.
//! * The look for what has stalled is asked on a thread of its own, one at a time for an instance, so that reading goes on
//!   meanwhile. Nobody waits for that thread; it ends within [`LOOK_MAX_BULK`], and closes the instance if that was given up.

use super::client::{self, Trouble, Watch, refusal};
use super::stalled::Stalled;
use super::{Cluster, asked_of_leaders, bounds};
use crate::log::tail::{Poller, Sink};
use crate::log::{LogError, Record, Start, Tail, Topic};
use bytes::Bytes;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message, Timestamp};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How late a dropped tail is seen by a thread that has nothing to deliver.
const STOP_SEEN: Duration = Duration::from_millis(100);

/// How long Kafka may take to say who leads what: more than a round trip to any cluster that
/// one would mount from, as little as a dropped tail may take to end while no broker answers.
const LEADERS_WITHIN: Duration = Duration::from_secs(1);

/// The same while another instance looks for them: an answer that comes later is lost, so each question waits twice as long as the one
/// before.
const LEADERS_WITHIN_MAX: Duration = Duration::from_secs(4);

/// An instance that has not seen all leaders for so long may have lost sight of Kafka for good, as a producer can (`lane.rs`):
/// another one looks.
const SEES_WITHIN: Duration = Duration::from_secs(15);

/// Between looks for what has stalled, and of content. More than a slow link may take for the answers to two
/// fetches, each of which librdkafka waits for up to 10 s, or 20: what is still on its way has not stalled.
const LOOK: Duration = Duration::from_secs(30);
const LOOK_BULK: Duration = Duration::from_secs(60);

/// How long a look may take; without an answer it is left to the next one. Kafka answers it
/// after the fetch under way, so this is more than a fetch waits and its content takes on a slow
/// link: a look that is not answered in time costs the connection, and what was on its way.
const LOOK_MAX: Duration = Duration::from_secs(5);
const LOOK_MAX_BULK: Duration = Duration::from_secs(10);

/// How often a tail that is never idle asks whether it has passed marks that nothing stands behind.
const MARKS_EVERY: Duration = Duration::from_millis(100);

/// Before what came damaged is asked for again.
const DAMAGED_AGAIN: Duration = Duration::from_secs(1);

/// The offset that comes next in a partition, and the record before it, if that has been read.
#[derive(Clone, Copy)]
struct Next {
    offset: u64,
    last: Option<Mark>,
    /// Whether that record is to come once more before, to be compared.
    again: bool,
}

impl Next {
    /// Has the last record read again, unless it has been trimmed: then nothing can be compared, and nothing that was
    /// read can have been replaced.
    fn compare(&mut self, first: u64) {
        self.again = self.last.is_some() && first < self.offset;
    }
}

/// What tells a record apart from any other that could stand in its place: when it was written, and under which
/// leader epoch, where the broker tells.
#[derive(Clone, Copy, PartialEq)]
struct Mark {
    time: Timestamp,
    epoch: Option<i32>,
}

pub(super) fn start(cluster: &Arc<Cluster>, starts: &[(Topic, u32, Start)]) -> Result<Tail, LogError> {
    Ok(Tail::polled(Box::new(reader(cluster, starts)?)))
}

fn reader(cluster: &Arc<Cluster>, starts: &[(Topic, u32, Start)]) -> Result<Reader, LogError> {
    let bulk = starts.iter().any(|(topic, ..)| topic.is_bulk());
    let (consumer, trouble) = open(cluster, bulk)?;
    let next = resolve(cluster, &consumer, &trouble, starts)?;
    let reader = Reader {
        cluster: Arc::clone(cluster),
        consumer: Arc::new(consumer),
        trouble,
        next,
        bulk,
        outage: false,
        stalled: Stalled::default(),
        looked: Instant::now(),
        look_every: if bulk { LOOK_BULK } else { LOOK },
        look: None,
        unseen: None,
        marks_passed: Instant::now(),
    };
    reader.assign()?;
    Ok(reader)
}

fn open(cluster: &Cluster, bulk: bool) -> Result<(BaseConsumer<Watch>, Trouble), LogError> {
    let watch = Watch::default();
    let trouble = watch.trouble.clone();
    Ok((client::open(&config(cluster, bulk), watch)?, trouble))
}

fn config(cluster: &Cluster, bulk: bool) -> rdkafka::ClientConfig {
    // Real brokers wake a waiting fetch when a record arrives, the embedded one does not.
    let wait_ms = if cluster.embedded { "1" } else { "500" };
    // Bytes that librdkafka itself may hold for a tail (and one fetch more).
    let (queued_kib, fetch_bytes) = if bulk { ("16384", "8388608") } else { ("4096", "2097152") };
    let mut ours = vec![
        ("fetch.wait.max.ms", wait_ms),
        ("fetch.min.bytes", "1"),
        ("fetch.queue.backoff.ms", "1"),
        ("fetch.error.backoff.ms", "50"),
        ("fetch.max.bytes", fetch_bytes),
        // One partition may fill it: with the default of 1 MiB a distant broker sends that much in a round trip, however fast
        // the way is.
        ("fetch.message.max.bytes", fetch_bytes),
        ("queued.max.messages.kbytes", queued_kib),
    ];
    if bulk {
        ours.push(("socket.timeout.ms", client::BULK_TIMEOUT_MS));
    }
    let group = format!("{}-unused", cluster.settings.prefix);
    let fixed = [
        ("group.id", group.as_str()),
        ("enable.auto.commit", "false"),
        ("enable.auto.offset.store", "false"),
        ("auto.offset.reset", "error"),
        ("enable.partition.eof", "false"),
        ("isolation.level", "read_uncommitted"),
        // Every reader of a partition has to see the same.
        ("check.crcs", "true"),
        // A slow reader is not an error.
        ("max.poll.interval.ms", "86400000"),
    ];
    client::config(&cluster.settings, &ours, &fixed)
}

/// The offset at which each partition's reading begins, for all of them in one or two round trips.
fn resolve(
    cluster: &Cluster,
    consumer: &BaseConsumer<Watch>,
    trouble: &Trouble,
    starts: &[(Topic, u32, Start)],
) -> Result<BTreeMap<(Topic, u32), Next>, LogError> {
    let partitions: Vec<(Topic, u32)> = starts.iter().map(|&(topic, partition, _)| (topic, partition)).collect();
    let ends = edges(cluster, consumer, trouble, &partitions, Offset::End)?;
    let explicit = starts.iter().filter(|(.., start)| matches!(start, Start::At(_)));
    let explicit: Vec<(Topic, u32)> = explicit.map(|&(topic, partition, _)| (topic, partition)).collect();
    let firsts = edges(cluster, consumer, trouble, &explicit, Offset::Beginning)?;
    let mut next = BTreeMap::new();
    for &(topic, partition, start) in starts {
        let end = ends[&(topic, partition)];
        let offset = match start {
            Start::End => end,
            Start::At(offset) => {
                let first = firsts[&(topic, partition)];
                if offset < first || offset > end {
                    let topic = cluster.name(topic).to_owned();
                    return Err(LogError::OutOfRange { topic, partition, offset, first, next: end });
                }
                offset
            }
        };
        next.insert((topic, partition), Next { offset, last: None, again: false });
    }
    Ok(next)
}

/// First offsets (`Offset::Beginning`) or next ones (`Offset::End`).
fn edges(
    cluster: &Cluster,
    consumer: &BaseConsumer<Watch>,
    trouble: &Trouble,
    partitions: &[(Topic, u32)],
    edge: Offset,
) -> Result<BTreeMap<(Topic, u32), u64>, LogError> {
    if partitions.is_empty() {
        return Ok(BTreeMap::new());
    }
    let timeout = cluster.settings.timeout;
    let list = asked_of_leaders(cluster, consumer.client(), trouble, partitions, timeout, |slice| {
        take_events(consumer);
        let list = ask_edges(cluster, consumer, partitions, edge, slice)?;
        list.elements().iter().try_for_each(|element| element.error())?;
        Ok(list)
    })?;
    let mut edges = told(cluster, &list, partitions);
    for &(topic, partition) in partitions {
        // An empty partition's "time" has no offset on some brokers; its watermarks do.
        if let Entry::Vacant(edge_of) = edges.entry((topic, partition)) {
            let (first, next) = bounds(cluster, consumer.client(), trouble, topic, partition, timeout)?;
            edge_of.insert(if edge == Offset::End { next } else { first });
        }
    }
    Ok(edges)
}

/// The offsets that an answer gives, without the partitions for which it has none.
fn told(cluster: &Cluster, list: &TopicPartitionList, partitions: &[(Topic, u32)]) -> BTreeMap<(Topic, u32), u64> {
    let offset = |&(topic, partition): &(Topic, u32)| {
        let found = list.find_partition(cluster.name(topic), partition as i32)?;
        match (found.error(), found.offset()) {
            (Ok(()), Offset::Offset(offset)) => Some(((topic, partition), u64::try_from(offset).ok()?)),
            _ => None,
        }
    };
    partitions.iter().filter_map(offset).collect()
}

/// Log lines and errors come with polling; no record does before something is assigned.
fn take_events(consumer: &BaseConsumer<Watch>) {
    while let Some(event) = consumer.poll(Duration::ZERO) {
        drop(event);
    }
}

/// Once, without a word about partitions that have an error each.
fn ask_edges(
    cluster: &Cluster,
    consumer: &BaseConsumer<Watch>,
    partitions: &[(Topic, u32)],
    edge: Offset,
    within: Duration,
) -> Result<TopicPartitionList, KafkaError> {
    let mut list = TopicPartitionList::new();
    for &(topic, partition) in partitions {
        // Kafka's ListOffsets takes -1 and -2 for "latest" and "earliest" where a time stands otherwise.
        list.add_partition_offset(cluster.name(topic), partition as i32, edge)?;
    }
    consumer.offsets_for_times(list, within)
}

struct Reader {
    cluster: Arc<Cluster>,
    /// Shared with a look that is under way.
    consumer: Arc<BaseConsumer<Watch>>,
    trouble: Trouble,
    /// For each partition read.
    next: BTreeMap<(Topic, u32), Next>,
    bulk: bool,
    /// Whether an outage has been reported and not ended.
    outage: bool,
    stalled: Stalled,
    /// When it was last looked for what has stalled, and how often that is done.
    looked: Instant,
    look_every: Duration,
    look: Option<Look>,
    /// Kafka did not tell its ends at the last look, when so much had been read.
    unseen: Option<u64>,
    /// When [`Reader::pass_last_marks`] was last done.
    marks_passed: Instant,
}

/// An offset of each partition.
type Offsets = BTreeMap<(Topic, u32), u64>;

/// A question for the log's ends that is under way.
struct Look {
    /// What came next when it was asked. No end can be before that, while what is read meanwhile may be behind it.
    stood: Offsets,
    ends: JoinHandle<Result<Offsets, KafkaError>>,
}

impl Poller for Reader {
    fn queue(&self) -> usize {
        if self.bulk { Tail::QUEUE_BULK_RECORDS } else { Tail::QUEUE_RECORDS }
    }

    fn run(self: Box<Self>, sink: &mut dyn Sink, stop: &watch::Receiver<()>) {
        // Either way there is nobody left to tell.
        let _: ControlFlow<()> = Reader::run(*self, sink, stop);
    }
}

impl Reader {
    fn assign(&self) -> Result<(), LogError> {
        let wrong = |error: KafkaError| refusal("assign partitions".to_owned(), &error);
        let mut list = TopicPartitionList::new();
        for (&(topic, partition), next) in &self.next {
            let offset = Offset::Offset((next.offset - u64::from(next.again)) as i64);
            list.add_partition_offset(self.cluster.name(topic), partition as i32, offset).map_err(wrong)?;
        }
        set_epochs(&mut list, self.next.values().map(|next| next.last.and_then(|last| last.epoch)));
        self.consumer.assign(&list).map_err(wrong)
    }

    fn run(mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        let mut taken = 0;
        while stop.has_changed().is_ok() {
            // What is at hand comes first, then a rest, then what there is to wait for.
            let polled = if taken > 0 { self.consumer.poll(Duration::ZERO) } else { self.consumer.poll(STOP_SEEN) };
            match polled {
                None if taken > 0 => {
                    taken = 0;
                    self.stalled.ran_dry();
                    self.rest(sink, stop)?;
                }
                None => {
                    self.stalled.ran_dry();
                    self.look_for_end_of_outage();
                    self.rest(sink, stop)?;
                }
                Some(Ok(message)) => {
                    let record = self.record(&message);
                    let mark = Mark { time: message.timestamp(), epoch: epoch_of(&message) };
                    drop(message);
                    self.outage = false;
                    if let Some(record) = record {
                        self.pass_marks((record.topic, record.partition), record.offset, sink)?;
                        if self.is_next(&record, mark, sink)? {
                            sink.take(Ok(record))?;
                            taken += 1;
                        }
                    }
                    if taken >= Tail::BATCH {
                        taken = 0;
                        self.rest(sink, stop)?;
                    }
                }
                Some(Err(error)) => self.trouble(&error, sink, stop)?,
            }
        }
        ControlFlow::Continue(())
    }

    /// Lets the sink rest, and does what is due from time to time. At every rest, since a steady trickle of records neither
    /// fills a batch nor lets the tail be idle.
    fn rest(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        if self.marks_passed.elapsed() >= MARKS_EVERY {
            self.marks_passed = Instant::now();
            self.pass_last_marks(sink)?;
        }
        sink.rest()?;
        self.look_for_stalled(sink, stop)
    }

    /// Gives an empty record for each offset before this one that has none, as every reader of the partition does.
    fn pass_marks(&mut self, (topic, partition): (Topic, u32), upto: u64, sink: &mut dyn Sink) -> ControlFlow<()> {
        let Some(next) = self.next.get_mut(&(topic, partition)) else { return ControlFlow::Continue(()) };
        while next.offset < upto {
            let offset = next.offset;
            // The mark's own leader epoch is not known, and may be a later one.
            *next = Next { offset: offset + 1, last: None, again: false };
            sink.take(Ok(Record { topic, partition, offset, append_time_ms: 0, value: Bytes::new() }))?;
        }
        ControlFlow::Continue(())
    }

    /// The same of marks that nothing stands behind: librdkafka keeps them to itself, but counts them as read.
    fn pass_last_marks(&mut self, sink: &mut dyn Sink) -> ControlFlow<()> {
        let mut list = TopicPartitionList::new();
        let partitions: Vec<(Topic, u32)> = self.next.keys().copied().collect();
        for &(topic, partition) in &partitions {
            list.add_partition(self.cluster.name(topic), partition as i32);
        }
        // SAFETY: the client and the list live, and are only read and filled in here.
        // The crate's own word asks for the assignment each time, which wakes another thread.
        unsafe { rdkafka::bindings::rd_kafka_position(self.consumer.client().native_ptr(), list.ptr()) };
        for (of, read) in told(&self.cluster, &list, &partitions) {
            self.pass_marks(of, read, sink)?;
        }
        ControlFlow::Continue(())
    }

    /// Whether a record comes next; otherwise it is the last one again. Another one in that one's place is the end: the
    /// log has been cut, and has grown again.
    fn is_next(&mut self, record: &Record, mark: Mark, sink: &mut dyn Sink) -> ControlFlow<(), bool> {
        let (topic, partition) = (record.topic, record.partition);
        let next = Next { offset: record.offset + 1, last: Some(mark), again: false };
        match self.next.insert((topic, partition), next) {
            Some(Next { offset, last, again: true }) if record.offset < offset => {
                if last == Some(mark) {
                    return ControlFlow::Continue(false);
                }
                let timeout = self.cluster.settings.timeout;
                let found = bounds(&self.cluster, self.consumer.client(), &self.trouble, topic, partition, timeout);
                // What is there counts, not how much of it.
                let (first, next) = found.unwrap_or((record.offset, next.offset));
                let topic = self.cluster.name(topic).to_owned();
                sink.take(Err(LogError::OutOfRange { topic, partition, offset, first, next }))?;
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(true),
        }
    }

    fn record(&self, message: &BorrowedMessage<'_>) -> Option<Record> {
        let topic = *self.cluster.names.iter().find(|(_, name)| *name == message.topic())?.0;
        Some(Record {
            topic,
            partition: u32::try_from(message.partition()).ok()?,
            offset: u64::try_from(message.offset()).ok()?,
            append_time_ms: match message.timestamp() {
                Timestamp::LogAppendTime(ms) => ms,
                // What the writer claims is not the log's time.
                Timestamp::CreateTime(_) | Timestamp::NotAvailable => 0,
            },
            value: Bytes::copy_from_slice(message.payload().unwrap_or_default()),
        })
    }

    fn trouble(&mut self, error: &KafkaError, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        use RDKafkaErrorCode::*;
        let Some(code) = error.rdkafka_error_code() else {
            return ControlFlow::Continue(());
        };
        match code {
            AutoOffsetReset | OffsetOutOfRange | LogTruncation => self.out_of_range(sink, stop),
            // It may be over by now, or concern one broker of several.
            AllBrokersDown | BrokerTransportFailure | Authentication | SSL if !self.has_leaders(LEADERS_WITHIN) => {
                self.report(sink, self.cluster.unreachable(&self.trouble))?;
                self.read_anew(sink, stop)
            }
            TopicAuthorizationFailed | ClusterAuthorizationFailed => {
                self.report(sink, refusal(format!("let us read from {}", self.topics()), error))
            }
            // librdkafka would go on behind it. A batch's version is not under its checksum: damaged, it is "not implemented".
            BadMessage | NotImplemented | BadCompression => {
                self.report(sink, LogError::Damaged { topics: self.topics(), reason: error.to_string() })?;
                std::thread::sleep(DAMAGED_AGAIN);
                self.read_anew(sink, stop)
            }
            UnknownTopicOrPartition | UnknownTopic | UnknownPartition => match self.next.keys().next() {
                Some(&(topic, _)) => {
                    self.report(sink, self.cluster.no_topic(topic))?;
                    // This instance would take the leader epochs of a topic that is made anew for outdated, and stay silent.
                    self.read_anew(sink, stop)
                }
                None => ControlFlow::Continue(()),
            },
            // One broker of several, the unused group, a request that is tried again.
            _ => ControlFlow::Continue(()),
        }
    }

    fn topics(&self) -> String {
        let mut names: Vec<&str> = self.next.keys().map(|&(topic, _)| self.cluster.name(topic)).collect();
        names.dedup();
        names.join(", ")
    }

    /// Once until it is over.
    fn report(&mut self, sink: &mut dyn Sink, error: LogError) -> ControlFlow<()> {
        if std::mem::replace(&mut self.outage, true) {
            return ControlFlow::Continue(());
        }
        sink.take(Err(error))
    }

    /// No record may come for long after an outage, so its end is asked for.
    fn look_for_end_of_outage(&mut self) {
        if self.outage && self.has_leaders(LEADERS_WITHIN) {
            self.outage = false;
            self.trouble.clear();
        }
    }

    /// Reads on with another instance, which fetches nothing before Kafka names all leaders.
    fn read_anew(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        let mut within = LEADERS_WITHIN;
        while stop.has_changed().is_ok() {
            self.open_another(sink)?;
            let opened = Instant::now();
            while opened.elapsed() < SEES_WITHIN && stop.has_changed().is_ok() {
                let has_leaders = self.has_leaders(within);
                within = (within * 2).min(LEADERS_WITHIN_MAX);
                take_events(&self.consumer);
                if has_leaders {
                    self.outage = false;
                    self.trouble.clear();
                    let firsts = self.question(Offset::Beginning)().unwrap_or_default();
                    for (partition, next) in &mut self.next {
                        // Of one that is not told the record may be gone, and that is told too.
                        next.compare(firsts.get(partition).copied().unwrap_or(0));
                    }
                    return self.assign_or_end(sink);
                }
                drop(self.consumer.poll(STOP_SEEN));
                sink.rest()?;
            }
        }
        ControlFlow::Break(())
    }

    fn open_another(&mut self, sink: &mut dyn Sink) -> ControlFlow<()> {
        let (consumer, trouble) = match open(&self.cluster, self.bulk) {
            Ok(opened) => opened,
            Err(error) => {
                sink.take(Err(error))?;
                return ControlFlow::Break(());
            }
        };
        let given_up = std::mem::replace(&mut self.consumer, Arc::new(consumer));
        self.trouble = trouble;
        // Its end waits for librdkafka's threads, and nobody shall wait for what may be in no good state.
        if let Err(error) = std::thread::Builder::new().name("kfs-tail-end".to_owned()).spawn(|| drop(given_up)) {
            tracing::debug!(target: "kafka", "closed here for want of a thread: {error}");
        }
        self.stalled = Stalled::default();
        self.looked = Instant::now();
        self.look = None;
        self.unseen = None;
        ControlFlow::Continue(())
    }

    /// Whether Kafka says who leads each partition, which needs a broker that answers.
    fn has_leaders(&self, within: Duration) -> bool {
        let mut topics: Vec<Topic> = self.next.keys().map(|&(topic, _)| topic).collect();
        topics.dedup();
        topics.into_iter().all(|topic| {
            let name = self.cluster.name(topic);
            let Ok(metadata) = self.consumer.fetch_metadata(Some(name), within) else { return false };
            let Some(found) = metadata.topics().first() else { return false };
            let led = |partition: u32| {
                found.partitions().iter().any(|found| found.id() == partition as i32 && found.leader() >= 0)
            };
            self.next.range((topic, 0)..=(topic, u32::MAX)).all(|(&(_, partition), _)| led(partition))
        })
    }

    /// Asks, on whichever thread calls it, for the log's first offsets or next ones, as far as Kafka tells them at once.
    fn question(&self, edge: Offset) -> impl FnOnce() -> Result<Offsets, KafkaError> + use<> {
        let (cluster, consumer) = (Arc::clone(&self.cluster), Arc::clone(&self.consumer));
        let partitions: Vec<(Topic, u32)> = self.next.keys().copied().collect();
        let within = if self.bulk { LOOK_MAX_BULK } else { LOOK_MAX };
        move || Ok(told(&cluster, &ask_edges(&cluster, &consumer, &partitions, edge, within)?, &partitions))
    }

    /// Has the log's ends asked for. The answer comes behind a waiting fetch, or not at all, and no record shall wait for it.
    fn begin_look(&mut self) {
        self.looked = Instant::now();
        let stood = self.next.iter().map(|(partition, next)| (*partition, next.offset)).collect();
        match std::thread::Builder::new().name("kfs-tail-look".to_owned()).spawn(self.question(Offset::End)) {
            Ok(ends) => self.look = Some(Look { stood, ends }),
            Err(error) => tracing::debug!(target: "kafka", "no look for want of a thread: {error}"),
        }
    }

    /// Looks at the log's ends, if it was not done for so long. Once they are told, reads anew what stands still before them.
    fn look_for_stalled(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        if self.outage {
            return ControlFlow::Continue(());
        }
        if self.look.is_none() && self.looked.elapsed() >= self.look_every {
            self.begin_look();
        }
        let Some(look) = self.look.take_if(|look| look.ends.is_finished()) else { return ControlFlow::Continue(()) };
        let ends = look.ends.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        self.looked = Instant::now();
        let Ok(ends) = ends else {
            // Kafka may be slow. Or the instance has lost sight of it, for good.
            let read: u64 = self.next.values().map(|next| next.offset).sum();
            return match self.unseen.replace(read) == Some(read) {
                true => self.read_anew(sink, stop),
                false => ControlFlow::Continue(()),
            };
        };
        self.unseen = None;
        // The log is another one, as that of a topic which was made anew. Another instance finds out, and tells.
        if look.stood.iter().any(|(partition, stood)| ends.get(partition).is_some_and(|end| end < stood)) {
            return self.read_anew(sink, stop);
        }
        let next = self.next.iter().map(|(partition, next)| (*partition, next.offset));
        let Some(((topic, partition), offset, end)) = self.stalled.look(next, &ends) else {
            return ControlFlow::Continue(());
        };
        tracing::warn!(
            "the Kafka client has stopped reading {}/{partition} at offset {offset}, though the log goes on to {end}; \
             another one reads on",
            self.cluster.name(topic)
        );
        self.read_anew(sink, stop)
    }

    /// librdkafka does not say which partition it has stopped reading, so all are looked at.
    fn out_of_range(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        let timeout = self.cluster.settings.timeout;
        for (&(topic, partition), expected) in &mut self.next {
            let offset = expected.offset;
            let found = bounds(&self.cluster, self.consumer.client(), &self.trouble, topic, partition, timeout);
            match found {
                Ok((first, next)) if offset < first || offset > next => {
                    let topic = self.cluster.name(topic).to_owned();
                    sink.take(Err(LogError::OutOfRange { topic, partition, offset, first, next }))?;
                    return ControlFlow::Break(());
                }
                Ok((first, _)) => expected.compare(first),
                // What is out of range will be so for the next instance too.
                Err(error @ LogError::Unreachable { .. }) => {
                    self.report(sink, error)?;
                    return self.read_anew(sink, stop);
                }
                Err(error) => {
                    sink.take(Err(error))?;
                    return ControlFlow::Break(());
                }
            }
        }
        // All are readable: it was a passing state (a leader behind the last one), or a log has been cut and has grown
        // again. Begin again where we are, which tells.
        self.assign_or_end(sink)
    }

    fn assign_or_end(&self, sink: &mut dyn Sink) -> ControlFlow<()> {
        match self.assign() {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                sink.take(Err(error))?;
                ControlFlow::Break(())
            }
        }
    }
}

/// The leader epoch under which a record was written, where the broker tells.
fn epoch_of(message: &BorrowedMessage<'_>) -> Option<i32> {
    // SAFETY: the message is borrowed, so librdkafka's own still lives; this only reads it.
    // The crate has no word for it.
    let epoch = unsafe { rdkafka::bindings::rd_kafka_message_leader_epoch(message.ptr()) };
    (epoch >= 0).then_some(epoch)
}

/// Gives each partition of a list its leader epoch, in the list's order.
fn set_epochs(list: &mut TopicPartitionList, epochs: impl Iterator<Item = Option<i32>>) {
    let count = list.count();
    for (index, epoch) in epochs.take(count).enumerate() {
        // SAFETY: the list is borrowed for writing and has that many elements.
        // The crate has no word for it.
        unsafe {
            let element = (*list.ptr()).elems.add(index);
            rdkafka::bindings::rd_kafka_topic_partition_set_leader_epoch(element, epoch.unwrap_or(-1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::kafka::tests::{SURELY, assert_only_holder, connected, mocked, next, next_but_outages};
    use crate::log::kafka::{KafkaLog, KafkaSettings};
    use crate::log::{Log, block_on, embedded::EmbeddedBroker};
    use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
    use std::io::{Read, Write};

    /// The mark that Kafka itself writes where a transaction was committed: a record batch of version 2 (KIP-98).
    fn mark() -> Vec<u8> {
        mark_packed_by(0)
    }

    /// The same, which claims to be compressed by a codec and is not; 0 is none.
    fn mark_packed_by(codec: u8) -> Vec<u8> {
        let value = [&[0, 0][..], &[0; 4]].concat();
        let key = [0, 0, 0, 1];
        // Lengths are zigzag numbers.
        let mut record = vec![0, 0, 0, 2 * key.len() as u8];
        record.extend(key);
        record.push(2 * value.len() as u8);
        record.extend(value);
        record.push(0);
        record.insert(0, 2 * record.len() as u8);

        // Transactional and control; last offset; two times.
        let mut sealed = [&[0, 0x30 | codec][..], &[0; 4], &[0; 16]].concat();
        // Producer, its epoch, sequence, count of records.
        sealed.extend([&[0; 8][..], &[0; 2], &[0xff; 4], &[0, 0, 0, 1]].concat());
        sealed.extend(record);
        // Leader epoch, version, checksum.
        let batch = [&[0; 4][..], &[2], &crc32c(&sealed).to_be_bytes(), &sealed].concat();
        [&[0; 8][..], &(batch.len() as u32).to_be_bytes(), &batch].concat()
    }

    /// Castagnoli's, bit by bit.
    fn crc32c(bytes: &[u8]) -> u32 {
        let step = |crc: u32, _| if crc & 1 == 0 { crc >> 1 } else { crc >> 1 ^ 0x82f6_3b78 };
        !bytes.iter().fold(!0, |crc: u32, byte| (0..8).fold(crc ^ u32::from(*byte), step))
    }

    /// Puts a batch into a partition as it is, which no client library does.
    fn produce(broker: &EmbeddedBroker, topic: &str, partition: u32, batch: &[u8]) {
        let text = |text: &str| [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat();
        let request = [
            // A `Produce` of version 7, with a number and whom it is of.
            &[0, 0, 0, 7, 0, 0, 0, 1][..],
            &text("test"),
            // No transaction, acks of all, some time.
            &[0xff, 0xff, 0xff, 0xff, 0, 0, 0x27, 0x10],
            &[0, 0, 0, 1],
            &text(topic),
            &[0, 0, 0, 1],
            &partition.to_be_bytes(),
            &(batch.len() as u32).to_be_bytes(),
            batch,
        ]
        .concat();
        let mut way = std::net::TcpStream::connect(broker.bootstrap_servers()).expect("it listens");
        way.write_all(&(request.len() as u32).to_be_bytes()).expect("it takes it");
        way.write_all(&request).expect("it takes it");
        way.read_exact(&mut [0; 8]).expect("it answers");
    }

    #[test]
    fn the_mark_of_a_transactions_end_is_an_empty_record() {
        let broker = EmbeddedBroker::start("t").expect("a broker starts");
        let log = KafkaLog::connect(KafkaSettings::new(broker.bootstrap_servers(), "t")).expect("the broker answers");
        let append = |value| block_on(log.append(Topic::Requests, 3, Bytes::from_static(value))).expect("appended");
        append(b"first");
        produce(&broker, "t.requests", 3, &mark());
        produce(&broker, "t.requests", 3, &mark());
        append(b"second");
        produce(&broker, "t.requests", 3, &mark());
        assert_eq!(log.bounds(Topic::Requests, 3).expect("it answers"), (0, 5));

        let expected: [&[u8]; 5] = [b"first", b"", b"", b"second", b""];
        // From the beginning, and from a mark on, behind which nothing but marks may come.
        for from in [0, 1, 2, 4] {
            let mut tail = log.read_from(&[(Topic::Requests, 3, Start::At(from))]).expect("readable");
            for (offset, value) in (0..).zip(expected).skip(from as usize) {
                let record = tail.blocking_next().expect("it does not end").expect("no trouble");
                assert_eq!((record.offset, &record.value[..]), (offset, value));
            }
            assert_at_end(&mut tail);
        }
    }

    /// Kafka may have it whole, and others may have read it.
    fn assert_not_read_past(damaged: &[u8]) {
        let (broker, log) = connected();
        let append = |value| block_on(log.append(Topic::Requests, 3, Bytes::from_static(value))).expect("appended");
        append(b"first");
        produce(&broker, "t.requests", 3, damaged);
        append(b"second");
        let mut tail = log.read_from(&[(Topic::Requests, 3, Start::At(0))]).expect("readable");
        let record = next(&mut tail).expect("no trouble");
        assert_eq!((record.offset, &record.value[..]), (0, &b"first"[..]));
        for _ in 0..2 {
            let error = next(&mut tail).expect_err("the next one is damaged");
            assert!(matches!(error, LogError::Damaged { .. }), "{error}");
        }
    }

    #[test]
    fn nobody_reads_past_a_record_that_comes_damaged() {
        let mut damaged = mark();
        *damaged.last_mut().expect("not empty") ^= 1;
        assert_not_read_past(&damaged);
    }

    #[test]
    fn nobody_reads_past_a_batch_whose_version_comes_damaged() {
        let (broker, log) = connected();
        let mut damaged = mark();
        // Its offset and its version.
        (damaged[7], damaged[16]) = (1, 3);
        // The broker looks only at the first batch of a request, and counts no other: the next one takes that offset.
        produce(&broker, "t.requests", 3, &[mark(), damaged].concat());
        produce(&broker, "t.requests", 3, &mark());
        block_on(log.append(Topic::Requests, 3, Bytes::from_static(b"behind"))).expect("appended");
        let mut tail = log.read_from(&[(Topic::Requests, 3, Start::At(0))]).expect("readable");
        let error = loop {
            match next(&mut tail) {
                Ok(record) => assert_eq!(record.offset, 0),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, LogError::Damaged { .. }), "{error}");
    }

    #[test]
    fn nobody_reads_past_a_batch_that_cannot_be_unpacked() {
        const SNAPPY: u8 = 2;
        assert_not_read_past(&mark_packed_by(SNAPPY));
    }

    /// Nothing more is at hand.
    fn assert_at_end(tail: &mut Tail) {
        std::thread::sleep(3 * STOP_SEEN);
        assert!(tail.try_next().is_none());
    }

    /// Of partitions 0 to 2, of which librdkafka does not read 1; it looks every second.
    fn forgetful(log: &KafkaLog) -> Reader {
        let starts = [0, 1, 2].map(|partition| (Topic::Requests, partition, Start::At(0)));
        let mut reader = reader(&log.cluster, &starts).expect("readable");
        reader.look_every = Duration::from_secs(1);
        // Like one that it has stopped for a reason of its own, which nothing tells either.
        let mut forgotten = TopicPartitionList::new();
        forgotten.add_partition(log.cluster.name(Topic::Requests), 1);
        reader.consumer.pause(&forgotten).expect("it can pause");
        reader
    }

    #[test]
    fn a_partition_that_librdkafka_has_forgotten_is_read_on() {
        let (_broker, log) = connected();
        let mut tail = Tail::polled(Box::new(forgetful(&log)));
        for (partition, value) in [(1, "first"), (1, "second"), (0, "other")] {
            block_on(log.append(Topic::Requests, partition, Bytes::from(value))).expect("appended");
        }
        let mut read = Vec::new();
        while read.len() < 3 {
            let record = tail.blocking_next().expect("it does not end").expect("no trouble");
            read.push((record.partition, String::from_utf8(record.value.to_vec()).expect("text")));
        }
        // Partitions have no order among them.
        read.sort_by_key(|(partition, _)| *partition);
        assert_eq!(read, [(0, "other".into()), (1, "first".into()), (1, "second".into())]);
    }

    #[test]
    fn steady_records_of_one_partition_hide_nothing_of_the_others() {
        let (broker, log) = connected();
        let mut tail = Tail::polled(Box::new(forgetful(&log)));
        let append = |partition| block_on(log.append(Topic::Requests, partition, Bytes::new())).expect("appended");
        append(1);
        produce(&broker, "t.requests", 2, &mark());
        let deadline = Instant::now() + SURELY;
        let mut awaited = vec![1, 2];
        while !awaited.is_empty() {
            assert!(Instant::now() < deadline, "nothing has come of {awaited:?}");
            // Not waited for: its report may take as long as a tail needs to be idle.
            drop(log.append(Topic::Requests, 0, Bytes::new()));
            std::thread::sleep(Duration::from_millis(10));
            while let Some(item) = tail.try_next() {
                let record = item.expect("no trouble");
                awaited.retain(|partition| *partition != record.partition);
            }
        }
    }

    /// As of a topic that was made anew, of which librdkafka neither reads nor says anything.
    #[test]
    fn a_log_that_ends_before_a_silent_partition_is_told() {
        let (_broker, log) = connected();
        let mut reader = forgetful(&log);
        reader.next.insert((Topic::Requests, 1), Next { offset: 5, last: None, again: false });
        let cut = next(&mut Tail::polled(Box::new(reader))).expect_err("there is no offset 5");
        assert!(matches!(cut, LogError::OutOfRange { partition: 1, offset: 5, next: 0, .. }), "{cut}");
    }

    #[test]
    fn a_tail_outlasts_an_outage_while_it_asks_what_is_out_of_range() {
        let (broker, log) = mocked();
        let mut reader = reader(&log.cluster, &[(Topic::Requests, 0, Start::At(0))]).expect("readable");
        let hasty = KafkaSettings { timeout: Duration::from_secs(2), ..log.cluster.settings.clone() };
        reader.cluster = Arc::new(Cluster { embedded: true, ..Cluster::new(hasty) });
        let not_leader = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION;
        broker.request_errors(RDKafkaApiKey::ListOffsets, &[not_leader; 1000]);
        reader.next.insert((Topic::Requests, 0), Next { offset: 5, last: None, again: false });
        reader.assign().expect("it can be assigned");
        let mut tail = Tail::polled(Box::new(reader));
        let outage = next(&mut tail).expect_err("nobody tells the offsets");
        assert!(matches!(outage, LogError::Unreachable { .. }), "{outage}");
        broker.clear_request_errors(RDKafkaApiKey::ListOffsets);
        let cut = next_but_outages(&mut tail).expect_err("there is no offset 5");
        assert!(matches!(cut, LogError::OutOfRange { offset: 5, next: 0, .. }), "{cut}");
    }

    struct Unused;

    impl Sink for Unused {
        fn take(&mut self, item: Result<Record, LogError>) -> ControlFlow<()> {
            panic!("nothing is read, but there is {item:?}");
        }

        fn rest(&mut self) -> ControlFlow<()> {
            ControlFlow::Continue(())
        }
    }

    #[test]
    fn a_look_that_is_not_answered_is_not_waited_for_and_outlives_no_tail_for_long() {
        let (broker, log) = connected();
        let mut reader = reader(&log.cluster, &[(Topic::Requests, 0, Start::End)]).expect("readable");
        reader.look_every = Duration::ZERO;
        broker.round_trip(10 * SURELY).expect("it can be slow");
        // Had it waited for two in vain, it would begin anew, which a tail that was dropped ends at.
        let (_, dropped) = watch::channel(());
        for _ in 0..3 {
            assert!(reader.look_for_stalled(&mut Unused, &dropped).is_continue());
        }
        drop(reader);
        assert_only_holder(&log, SURELY);
    }
}
