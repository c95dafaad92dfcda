//! Reads content over several [lanes](crate::io::pool), each of which fetches one batch at a time.
//!
//! * Records are delivered in order, and only from the consumer's own partitions.
//! * Meanwhile the consumer's own client fetches nothing, and polls the end offsets instead.
//! * Anything unusual, such as an error, a transaction marker or a new leader epoch, closes all lanes. The consumer
//!   then continues at the same offsets, and deals with it as usual.

mod plan;

use super::{Fetcher, Fingerprint, Offsets, Reader, config, list_offsets, offsets_in, record_of, stall_check_timeout};
use crate::io::pool;
use crate::io::pool::{OPEN_TIMEOUT, Pool, SILENCE_LIMIT};
use crate::sockets::Direction;
use crate::sockets::client::{Callbacks, serve_events};
use crate::sockets::warm_up;
use crate::view::cluster::Cluster;
use crate::view::link::Channel;
use plan::{Plan, Slice};
use proto::log::{Sink, Topic};
use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaError;
use rdkafka::topic_partition_list::Offset;
use std::ops::ControlFlow;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const TICK: Duration = Duration::from_millis(2);
/// The least time between two queries for the end offsets.
const END_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Lanes are given up if known records stay undelivered for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(8);

/// A lane fetches one large batch, or the small ones that fit a default socket buffer. It fetches nothing further
/// while its queue holds a record.
const LANE_PROPERTIES: [(&str, &str); 3] =
    [("fetch.message.max.bytes", "65536"), ("queued.min.messages", "1"), ("fetch.queue.backoff.ms", "10")];

pub(super) struct Stripes {
    pool: Pool<Lane>,
    /// Present while the lanes are in use.
    active: Option<Active>,
}

struct Active {
    plan: Plan,
    ends: mpsc::Receiver<Result<Offsets, KafkaError>>,
    progressed_at: Instant,
}

struct Lane {
    fetcher: Fetcher,
    /// The end offsets that the lane has learnt and not yet passed on.
    ends: Offsets,
    fetching: Option<(Slice, Instant)>,
    /// Whether the previous tick saw a queued event.
    has_events: bool,
    has_error: bool,
}

/// Why the lanes cannot continue.
struct Irregular;

impl Stripes {
    pub fn new(cluster: &Cluster, is_bulk: bool) -> Stripes {
        Stripes { pool: Pool::new(cluster, Channel::new(Direction::Down, is_bulk)), active: None }
    }

    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }

    pub fn close(&mut self, has_failed: bool) {
        self.active = None;
        self.pool.close_all(has_failed);
    }
}

impl Reader {
    /// Whether the replies bring many small files. Lanes would only delay other replies.
    pub(super) fn reads_replies_of_job(&self) -> bool {
        self.next.keys().next().is_some_and(|(topic, _)| *topic == Topic::Replies) && self.stripes.pool.is_in_use()
    }

    /// Opens lanes if they would help, and changes to them once two are ready.
    pub(super) fn consider_lanes(&mut self) {
        self.maintain_lanes();
        let is_regular = !self.outage && self.deferred.is_empty() && !self.next.values().any(|next| next.is_verifying);
        if self.stripes.pool.lanes().len() < 2 || !is_regular {
            return;
        }
        let query = self.offset_query(Offset::End, stall_check_timeout(&self.cluster, self.profile));
        let (sender, ends) = mpsc::sync_channel(1);
        let poll_ends = move || {
            while sender.send(query()).is_ok() {
                std::thread::sleep(END_POLL_INTERVAL);
            }
        };
        if warm_up::spawn(poll_ends).is_some() {
            self.consumer.stop();
            let plan = Plan::new(self.next.iter().map(|(partition, next)| (*partition, next.offset)));
            self.stripes.active = Some(Active { plan, ends, progressed_at: Instant::now() });
        }
    }

    /// One tick of reading through the lanes.
    pub(super) fn read_lanes(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        let mut result = self.advance_lanes();
        while let Some(active) = &mut self.stripes.active
            && let Some((record, fingerprint)) = active.plan.pop()
        {
            // Records of one leader epoch belong to one history. Across epochs, the log may have been truncated.
            let last = self.next.get(&(record.topic, record.partition)).and_then(|next| next.last);
            if last.is_some_and(|last| last.epoch != fingerprint.epoch) {
                result = Err(Irregular);
                break;
            }
            if self.is_next(&record, fingerprint, sink)? {
                sink.take(Ok(record))?;
            }
            self.stripes.active.iter_mut().for_each(|active| active.progressed_at = Instant::now());
        }
        sink.rest()?;
        self.maintain_lanes();
        if result.is_ok() && self.stripes.pool.lanes().len() >= 2 {
            std::thread::sleep(TICK);
            return ControlFlow::Continue(());
        }
        self.stripes.close(result.is_err());
        // The client has missed any truncation meanwhile. Resuming compares the last record.
        if self.read_topics().into_iter().any(Topic::is_durable) {
            return self.resume_with_leaders(sink, stop);
        }
        self.restart_checks();
        self.assign_or_end(sink)
    }

    /// Collects the finished fetches, and starts new ones.
    fn advance_lanes(&mut self) -> Result<(), Irregular> {
        let Stripes { pool, active: Some(Active { plan, ends, progressed_at }) } = &mut self.stripes else {
            return Ok(());
        };
        // A lost connection shows in the query for the end offsets.
        drop(self.consumer.poll(Duration::ZERO));
        if !plan.has_backlog() {
            *progressed_at = Instant::now();
        } else if !self.profile.is_bulk() {
            pool.note_backlog();
        }
        for found in ends.try_iter().take(1) {
            found.map_err(|_| Irregular)?.into_iter().for_each(|(partition, end)| plan.note_end(partition, end));
        }
        for lane in pool.lanes() {
            lane.collect(&self.cluster, plan)?;
        }
        let mut taken = Vec::from_iter(pool.lanes().iter().filter_map(|lane| Some(lane.fetching.clone()?.0)));
        for lane in pool.lanes().iter_mut().filter(|lane| lane.fetching.is_none() && !lane.has_error) {
            let Some(slice) = plan.free_slice(&taken) else { break };
            let (topic, partition) = slice.partition;
            lane.fetcher.start(self.cluster.name(topic), partition, slice.offsets.start).map_err(|_| Irregular)?;
            lane.fetching = Some((slice.clone(), Instant::now()));
            taken.push(slice);
        }
        if progressed_at.elapsed() < PROGRESS_TIMEOUT { Ok(()) } else { Err(Irregular) }
    }

    fn maintain_lanes(&mut self) {
        self.stripes.pool.maintain(self.consumer.context(), || {
            let (cluster, profile) = (self.cluster.clone(), self.profile.for_lane());
            let partitions = Vec::from_iter(self.next.keys().copied());
            move |callbacks| Lane::open(&cluster, profile, &partitions, callbacks)
        });
    }
}

impl Lane {
    fn open(
        cluster: &Cluster,
        profile: super::Profile,
        partitions: &[(Topic, u32)],
        callbacks: Callbacks,
    ) -> Option<Lane> {
        let mut config = config(cluster, profile);
        for (key, value) in LANE_PROPERTIES {
            crate::settings::properties::replace(&mut config, key, value);
        }
        let fetcher =
            Fetcher::open(&cluster.view, &config, callbacks, Some(cluster.name(partitions.first()?.0))).ok()?;
        serve_events(&fetcher);
        let list = list_offsets(cluster, &fetcher, partitions, Offset::End, OPEN_TIMEOUT).ok()?;
        serve_events(&fetcher);
        let ends = offsets_in(cluster, &list, partitions);
        Some(Lane { fetcher, ends, fetching: None, has_events: false, has_error: false })
    }

    /// Passes on the records of a finished fetch, and makes the lane free.
    fn collect(&mut self, cluster: &Cluster, plan: &mut Plan) -> Result<(), Irregular> {
        std::mem::take(&mut self.ends).into_iter().for_each(|(partition, end)| plan.note_end(partition, end));
        // Events stay queued for one tick. librdkafka must see them there, or it would fetch the following batch too.
        if !std::mem::replace(&mut self.has_events, self.fetcher.queued_events() > 0) {
            return Ok(());
        }
        let events = (0..self.fetcher.queued_events()).filter_map(|_| self.fetcher.poll(Duration::ZERO));
        let records = events.map(|event| event.ok().and_then(|message| record_of(cluster, &message)));
        let records: Option<Vec<_>> = records.collect();
        (self.has_events, self.has_error) = (false, self.has_error || records.is_none());
        let Some(records) = records.filter(|records| !records.is_empty()) else { return Ok(()) };
        let (Slice { partition, offsets }, _) = self.fetching.take().ok_or(Irregular)?;
        plan.note_end(partition, self.fetcher.known_end(cluster.name(partition.0), partition.1));
        self.fetcher.stop();
        // A gap is a transaction marker.
        let is_gapless = records.iter().zip(offsets.start..).all(|((record, _), offset)| record.offset == offset);
        is_gapless.then(|| plan.add(records)).ok_or(Irregular)
    }
}

impl pool::Lane for Lane {
    fn callbacks(&self) -> &Callbacks {
        self.fetcher.context()
    }

    fn has_failed(&self) -> bool {
        // A waiting fetch gets an empty reply twice a second.
        let is_silent = |(_, since): &(Slice, Instant)| {
            let heard_at = self.fetcher.sockets().latest_reply().map_or(*since, |(at, _)| at.max(*since));
            heard_at.elapsed() >= SILENCE_LIMIT && self.fetcher.queued_events() == 0
        };
        self.has_error || self.fetching.as_ref().is_some_and(is_silent)
    }
}
