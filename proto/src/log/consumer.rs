//! A log consumer. Callers pull records with [`Consumer::next`], or have the polling thread push them with
//! [`Consumer::hand_to`], which saves a wake-up per record.

use super::{LogError, PauseHandle, Record, block_on, memory};
use std::ops::ControlFlow;
#[cfg(feature = "simulation")]
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, watch};

/// A record, or an error that occurred while fetching.
pub type Item = Result<Record, LogError>;

/// Records of some partitions, in order within each, until dropped.
///
/// A polling thread fills a bounded queue ([`Consumer::QUEUE_RECORDS`], [`Consumer::QUEUE_BULK_RECORDS`]), and stops fetching
/// while it is full. An outage yields one `Err`, and reading resumes afterwards. [`LogError::OutOfRange`] is the last
/// item, because only the caller can decide where to restart.
pub struct Consumer {
    source: Source,
}

enum Source {
    /// The polling thread starts with the first read.
    Idle(Box<dyn Poller>),
    /// Filled by a polling thread, which ends when this end is dropped.
    Queue(mpsc::Receiver<Item>),
    Memory(memory::Reader),
    #[cfg(feature = "simulation")]
    Truncatable(Truncatable),
    Ended,
}

/// A queue that simulates log truncation. Once `end` is set, it drops its records and yields only that error.
#[cfg(feature = "simulation")]
struct Truncatable {
    records: mpsc::Receiver<Item>,
    end: Arc<OnceLock<LogError>>,
    ended: bool,
}

#[cfg(feature = "simulation")]
impl Truncatable {
    async fn next(&mut self) -> Option<Item> {
        match self.end.get() {
            Some(_) => self.ends(),
            None => self.records.recv().await.filter(|_| self.end.get().is_none()).or_else(|| self.ends()),
        }
    }

    fn try_next(&mut self) -> Option<Item> {
        match self.end.get() {
            Some(_) => self.ends(),
            None => self.records.try_recv().ok(),
        }
    }

    fn ends(&mut self) -> Option<Item> {
        let first = !std::mem::replace(&mut self.ended, true);
        self.end.get().filter(|_| first).cloned().map(Err)
    }
}

/// A source of records that runs on its own thread.
pub trait Poller: Send {
    /// The capacity of the queue, for callers that pull records.
    fn queue(&self) -> usize;

    fn pause_handle(&mut self) -> PauseHandle;

    /// Reads until the sink breaks or `stop` is closed.
    fn run(self: Box<Self>, sink: &mut dyn Sink, stop: &watch::Receiver<()>);
}

/// Receives a consumer's items on its polling thread.
pub trait Sink: Send {
    /// Handles one item. Nothing is read during the call, and `Break` stops the consumer.
    fn take(&mut self, item: Item) -> ControlFlow<()>;

    /// The flush point: no item is ready, or [`Consumer::BATCH`] items have arrived since the last call.
    fn rest(&mut self) -> ControlFlow<()>;
}

/// The handle of a consumer that feeds a sink. Dropping it stops the consumer.
pub struct SinkHandle {
    /// Dropping this sender signals the stop.
    _stop: watch::Sender<()>,
    reading: Reading,
}

enum Reading {
    Thread(std::thread::JoinHandle<()>),
    /// A simulated consumer, which ends at its first poll after the stop signal.
    #[cfg(feature = "simulation")]
    Task,
}

impl SinkHandle {
    /// Stops the consumer and waits until its sink is dropped: the current item plus about 100 ms. The sink itself must
    /// not call this.
    pub fn end(self) {
        let SinkHandle { _stop: stop, reading } = self;
        drop(stop);
        match reading {
            // The panic hook has already reported a panic of that thread.
            Reading::Thread(thread) => drop(thread.join()),
            #[cfg(feature = "simulation")]
            Reading::Task => {}
        }
    }
}

impl Consumer {
    /// Records that may wait in the queue.
    pub const QUEUE_RECORDS: usize = 1024;

    /// The queue's capacity if any topic is a bulk topic, whose records have up to 1 MB.
    pub const QUEUE_BULK_RECORDS: usize = 16;

    /// The maximum number of items between two calls of [`Sink::rest`].
    pub const BATCH: usize = 64;

    pub fn polled(poller: Box<dyn Poller>) -> Self {
        Consumer { source: Source::Idle(poller) }
    }

    /// A consumer that reads from a channel.
    pub fn queue(records: mpsc::Receiver<Item>) -> Self {
        Consumer { source: Source::Queue(records) }
    }

    /// Like [`Self::queue`], but once `end` is set, that error is the next and last item. The caller then drops the
    /// sender.
    #[cfg(feature = "simulation")]
    pub fn cuttable(records: mpsc::Receiver<Item>, end: Arc<OnceLock<LogError>>) -> Self {
        Consumer { source: Source::Truncatable(Truncatable { records, end, ended: false }) }
    }

    pub(super) fn memory(reader: memory::Reader) -> Self {
        Consumer { source: Source::Memory(reader) }
    }

    /// `None` once reading has begun, and for a consumer that has no connections to keep.
    pub fn pause_handle(&mut self) -> Option<PauseHandle> {
        match &mut self.source {
            Source::Idle(poller) => Some(poller.pause_handle()),
            _ => None,
        }
    }

    /// The next record; `None` when there will be no more. Nothing is lost when
    /// the future is dropped before it is ready.
    pub async fn next(&mut self) -> Option<Item> {
        self.start();
        match &mut self.source {
            Source::Queue(records) => records.recv().await,
            Source::Memory(reader) => reader.next().await,
            #[cfg(feature = "simulation")]
            Source::Truncatable(queue) => queue.next().await,
            Source::Idle(_) | Source::Ended => None,
        }
    }

    /// The next record if one is there already.
    pub fn try_next(&mut self) -> Option<Item> {
        self.start();
        match &mut self.source {
            Source::Queue(records) => records.try_recv().ok(),
            Source::Memory(reader) => reader.try_next(),
            #[cfg(feature = "simulation")]
            Source::Truncatable(queue) => queue.try_next(),
            Source::Idle(_) | Source::Ended => None,
        }
    }

    /// The next record, waiting on this thread; for threads outside a runtime.
    pub fn blocking_next(&mut self) -> Option<Item> {
        // A ready item needs no blocking wait.
        self.try_next().or_else(|| block_on(self.next()))
    }

    /// Reads on a thread of its own, named `name`, which hands each item to the sink.
    ///
    /// # Errors
    /// [`LogError::Refused`] if the thread cannot be started.
    pub fn hand_to(self, name: &str, mut sink: impl Sink + 'static) -> Result<SinkHandle, LogError> {
        let (stop, stopped) = watch::channel(());
        #[cfg(feature = "simulation")]
        if crate::virtual_world::is_on() {
            crate::task::spawn(async move { self.pump(&mut sink, stopped).await });
            return Ok(SinkHandle { _stop: stop, reading: Reading::Task });
        }
        let thread = spawn(name, move || match self.source {
            Source::Idle(poller) => poller.run(&mut sink, &stopped),
            _ => block_on(self.pump(&mut sink, stopped)),
        })?;
        Ok(SinkHandle { _stop: stop, reading: Reading::Thread(thread) })
    }

    /// Feeds the sink from a channel or from the in-memory log.
    async fn pump(mut self, sink: &mut dyn Sink, mut stop: watch::Receiver<()>) {
        loop {
            let first = tokio::select! {
                biased;
                _ = stop.changed() => return,
                item = self.next() => item,
            };
            let mut next = first;
            let mut taken = 0;
            if next.is_none() {
                return;
            }
            while let Some(item) = next {
                if sink.take(item).is_break() {
                    return;
                }
                taken += 1;
                next = if taken < Self::BATCH { self.try_next() } else { None };
            }
            if sink.rest().is_break() {
                return;
            }
        }
    }

    /// Starts the polling thread, unless it is running.
    fn start(&mut self) {
        let Source::Idle(_) = &self.source else { return };
        let Source::Idle(poller) = std::mem::replace(&mut self.source, Source::Ended) else { return };
        let (sender, queue) = mpsc::channel(poller.queue());
        let refused = sender.clone();
        let filling = move || {
            // No stop signal is needed, because the sink breaks when the queue closes.
            let (_open, never) = watch::channel(());
            poller.run(&mut Queue(sender), &never);
        };
        if let Err(error) = spawn("kfs-tail", filling) {
            // The new queue cannot be full.
            let _ = refused.try_send(Err(error));
        }
        self.source = Source::Queue(queue);
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<std::thread::JoinHandle<()>, LogError> {
    let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(run);
    spawned.map_err(|error| LogError::Refused { tried: "start a consumer".to_owned(), reason: error.to_string() })
}

/// The sink that fills a consumer's queue.
struct Queue(mpsc::Sender<Item>);

impl Sink for Queue {
    fn take(&mut self, item: Item) -> ControlFlow<()> {
        let sent = match self.0.try_send(item) {
            Ok(()) => true,
            // Blocks until the queue has space or the consumer is dropped.
            Err(mpsc::error::TrySendError::Full(item)) => self.0.blocking_send(item).is_ok(),
            Err(mpsc::error::TrySendError::Closed(_)) => false,
        };
        if sent { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    fn rest(&mut self) -> ControlFlow<()> {
        if self.0.is_closed() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
