//! Consumes `bulk` only while the client downloads, and moves away from other clients' traffic.
//!
//! Neither loses a reply: a partition is consumed as long as a request holds its [`Subscription`]. Only skipping
//! a [`Backlog`] does, and it cancels the subscription.

use super::backlog::Backlog;
use super::rebalance::{REQUEST_NUMBER, Rebalancer};
use super::{Inbox, open_consumer, reopen_consumer};
use crate::auth::Link;
use crate::chunks::{Demand, Subscription};
use proto::clock::monotonic_ms;
use proto::frame::{Frame, Kind};
use proto::log::{Consumer, LogError, PauseHandle, Record, Sink, SinkHandle, Topic};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// A consumer pauses this long after the last download, or sooner if other clients use its partition.
const IDLE_AFTER: Duration = Duration::from_secs(5);
const IDLE_AFTER_IF_SHARED: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes for other clients that cause an [`Event::Shared`].
const FOREIGN_BYTES: usize = 256 << 10;
const MAX_EVENTS: usize = 64;

/// Receives the downloads of a session and its shares until aborted. `first` reads the session's own partition;
/// without it, the first download opens a consumer.
pub(super) async fn receive(inbox: Arc<Inbox>, link: Arc<Link>, first: Option<Consumer>) {
    let receiver = Receiver { inbox, link, demand: Arc::default() };
    receiver.inbox.downloader.set_demand(Arc::clone(&receiver.demand));
    let partition = receiver.link.bulk_partition;
    let mut next = match first {
        Some(first) => receiver.start(first, partition, 0),
        None => {
            receiver.demand.wanted().await;
            receiver.open(partition, 0).await
        }
    };
    loop {
        while let Some(consumer) = next {
            let Some(idle) = receiver.run_until_idle(consumer).await else { break };
            next = receiver.pause_until_wanted(idle).await;
        }
        receiver.demand.withdraw();
        next = receiver.start(reopen_consumer(&receiver.inbox, Topic::Bulk, partition).await, partition, 0);
    }
}

/// Its methods return `None` if the consumer has failed.
struct Receiver {
    inbox: Arc<Inbox>,
    link: Arc<Link>,
    demand: Arc<Demand>,
}

struct BulkReader {
    subscription: Subscription,
    /// Closes when the Kafka consumer stops.
    events: mpsc::Receiver<Event>,
    pause: Option<PauseHandle>,
    _reading: SinkHandle,
}

enum Event {
    Shared,
    Backlog,
    RebalanceReply(Frame),
}

impl Receiver {
    async fn run_until_idle(&self, mut consumer: BulkReader) -> Option<BulkReader> {
        self.demand.offer(&consumer.subscription);
        let mut rebalancer = Rebalancer::default();
        // After a move, the previous consumer receives the replies that are still in flight.
        let mut draining: Option<BulkReader> = None;
        let mut skips = 0;
        let mut check_at = Instant::now() + IDLE_AFTER;
        loop {
            let event = timeout_at(check_at, consumer.events.recv()).await;
            let partition = consumer.subscription.partition();
            draining = draining.filter(|previous| previous.subscription.holders() > 1);
            match event {
                Ok(None) => return None,
                _ if draining.is_some() => {}
                Err(_) if self.demand.withdraw_if_idle(IDLE_AFTER) => return Some(consumer),
                Err(_) => {}
                Ok(Some(Event::Shared)) if self.demand.withdraw_if_idle(IDLE_AFTER_IF_SHARED) => return Some(consumer),
                Ok(Some(Event::Shared)) => {
                    rebalancer.request_if_due(self.inbox.context.config.log.as_ref(), &self.link, partition);
                }
                Ok(Some(Event::Backlog)) => {
                    tracing::debug!("skipping other clients' downloads on partition {partition}");
                    self.demand.withdraw();
                    consumer.subscription.cancel();
                    drop(consumer);
                    skips += 1;
                    consumer = self.open(partition, skips).await?;
                    rebalancer = Rebalancer::default();
                    self.demand.offer(&consumer.subscription);
                }
                Ok(Some(Event::RebalanceReply(frame))) => {
                    if let Some(target) = rebalancer.accept(&self.link, partition, &frame)
                        && let Some(moved) = self.open(target, skips).await
                    {
                        tracing::debug!("downloads move from partition {partition} to {target}");
                        self.demand.offer(&moved.subscription);
                        draining = Some(std::mem::replace(&mut consumer, moved));
                    }
                }
            }
            check_at = Instant::now() + if draining.is_some() { CHECK_INTERVAL / 10 } else { CHECK_INTERVAL };
        }
    }

    async fn pause_until_wanted(&self, mut consumer: BulkReader) -> Option<BulkReader> {
        let partition = consumer.subscription.partition();
        let Some(handle) = &consumer.pause else {
            drop(consumer);
            self.demand.wanted().await;
            return self.open(partition, 0).await;
        };
        handle.pause();
        loop {
            tokio::select! {
                biased;
                event = consumer.events.recv() => if event.is_none() {
                    // An idle client opens no connection to brokers that have just failed.
                    self.demand.wanted().await;
                    break;
                },
                () = self.demand.wanted() => break,
            }
        }
        if handle.resume().await { Some(consumer) } else { self.open(partition, 0).await }
    }

    async fn open(&self, partition: u32, skips: u32) -> Option<BulkReader> {
        let opened = open_consumer(&self.inbox, Topic::Bulk, partition).await;
        let records = opened.inspect_err(|error| tracing::debug!("cannot receive downloads: {error}")).ok()?;
        self.start(records, partition, skips)
    }

    fn start(&self, mut records: Consumer, partition: u32, skips: u32) -> Option<BulkReader> {
        let (sender, events) = mpsc::channel(MAX_EVENTS);
        let (inbox, link) = (Arc::clone(&self.inbox), Arc::clone(&self.link));
        let pause = records.pause_handle();
        let dispatcher = Dispatcher { inbox, link, events: sender, foreign_bytes: 0, backlog: Backlog::after(skips) };
        let reading = records.hand_to("kfs-content", dispatcher);
        let _reading = reading.inspect_err(|error| self.inbox.context.log_error(error)).ok()?;
        Some(BulkReader { subscription: Subscription::new(partition), events, pause, _reading })
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.demand.withdraw();
    }
}

/// Runs on the consumer's thread. Events that find the queue full are dropped; further traffic repeats them.
struct Dispatcher {
    inbox: Arc<Inbox>,
    link: Arc<Link>,
    events: mpsc::Sender<Event>,
    foreign_bytes: usize,
    backlog: Backlog,
}

impl Dispatcher {
    fn dispatch(&mut self, record: Record) {
        let share = self.inbox.routes.find(&record);
        let (inbox, link) = share.as_ref().map_or((&self.inbox, &self.link), |(inbox, link)| (inbox, link));
        let bytes = record.value.len();
        let is_own = |frame: &Frame| frame.header().sender == link.session.0 && frame.header().kind == Kind::Served;
        let own = Frame::parse(record.value.clone()).ok().filter(is_own);
        if self.backlog.should_skip(&record, own.is_some(), monotonic_ms()) {
            let _ = self.events.try_send(Event::Backlog);
        }
        match own {
            Some(frame) if frame.header().number == REQUEST_NUMBER => {
                let _ = self.events.try_send(Event::RebalanceReply(frame));
            }
            Some(frame) => inbox.downloader.receive(link, record.partition, &frame),
            None => self.foreign_bytes += bytes,
        }
        if self.foreign_bytes >= FOREIGN_BYTES {
            self.foreign_bytes = 0;
            let _ = self.events.try_send(Event::Shared);
        }
    }
}

impl Sink for Dispatcher {
    fn take(&mut self, item: Result<Record, LogError>) -> ControlFlow<()> {
        match item {
            Ok(record) => self.dispatch(record),
            Err(error) => {
                self.inbox.context.log_error(&error);
                // A recreated topic may lack the partition that the client has moved to.
                if matches!(error, LogError::OutOfRange { .. } | LogError::NoTopic { .. }) {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn rest(&mut self) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}
