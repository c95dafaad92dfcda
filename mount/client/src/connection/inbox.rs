//! Receives replies and notifications from `replies`, and chunks from `bulk`.
//!
//! The consumer's thread handles each record itself, because a wake-up would add a tenth to a reply's latency.
//! Sessions share partitions, so the records of others are skipped by their header, before any cryptography. A record
//! that names this session and fails authentication is counted and skipped.

mod backlog;
mod bulk;
mod rebalance;
mod routes;

use crate::auth::Link;
use crate::chunks::Downloader;
use crate::context::ClientContext;
use crate::session::{Incoming, Session};
use crate::types::ConnectError;
use futures_util::future::try_join;
use kfs_base::mutex::lock;
use kfs_kafka::connection::Backoff;
use proto::frame::{Frame, Kind, frames};
use proto::log::{Consumer, LogError, Record, Sink, Start, Topic};
use proto::message::{NotificationBody, Refusal, Reply, Response, ShareInfo};
use proto::seal::{Context, Direction, Opened, open, open_reply};
use proto::{NotificationNo, RequestNo, SessionId, inline, task};
pub use routes::Tap;
use routes::{Route, Routes};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The delay before a failed consumer restarts.
const RESTART_DELAY: Duration = Duration::from_millis(250);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(8);

type ReaderTask = Pin<Box<dyn Future<Output = ()> + Send>>;

pub struct Inbox {
    context: Arc<ClientContext>,
    session: Arc<Session>,
    downloader: Arc<Downloader>,
    routes: Routes,
    readers: Mutex<Vec<JoinHandle<()>>>,
}

impl Inbox {
    pub fn new(context: Arc<ClientContext>, session: Arc<Session>, downloader: Arc<Downloader>) -> Inbox {
        Inbox { context, session, downloader, routes: Routes::default(), readers: Mutex::default() }
    }

    /// Prepares the readers of a new session. A share reads through its `home`.
    pub async fn subscribe(
        self: &Arc<Self>,
        link: &Arc<Link>,
        home: Option<&Arc<Inbox>>,
    ) -> Result<Vec<ReaderTask>, ConnectError> {
        if let Some(home) = home {
            return Ok(vec![Box::pin(Route::add(home, self, link).receive())]);
        }
        // Each of the three partitions may have another leader.
        self.context.config.log.prepare_append(Topic::Requests, Some(link.partition));
        let reply_records = open_consumer(self, Topic::Replies, link.replies_partition);
        let bulk = async {
            match self.context.config.log.expects_downloads() {
                true => open_consumer(self, Topic::Bulk, link.bulk_partition).await.map(Some),
                false => Ok(None),
            }
        };
        let (reply_records, bulk) = try_join(reply_records, bulk).await?;
        let replies = replies(Arc::clone(self), Arc::clone(link), reply_records);
        Ok(vec![Box::pin(replies), Box::pin(bulk::receive(Arc::clone(self), Arc::clone(link), bulk))])
    }

    /// Aborts the running readers and starts these.
    pub fn replace_readers(&self, new: Vec<ReaderTask>) {
        let mut readers = lock(&self.readers);
        readers.drain(..).for_each(|reader| reader.abort());
        readers.extend(new.into_iter().map(task::spawn));
    }

    /// Tells the shares which session's partitions this inbox reads.
    pub fn set_consumed_partitions(&self, link: Option<&Link>) {
        self.routes.set_consumed_partitions(link);
    }

    /// The partition of `replies` that this inbox reads.
    pub fn replies_partition(&self) -> Option<u32> {
        self.routes.replies_partition()
    }

    /// Passes the replies for another process's session to `tap`, or with `None` stops that.
    pub fn set_tap(&self, session: SessionId, tap: Option<Tap>) {
        self.routes.set_tap(session, tap);
    }

    fn receive_record(&self, link: &Link, record: Record) {
        let (partition, appended_ms, bytes) = (record.partition, record.append_time_ms, record.value.len());
        let Ok(frames) = frames(record.value) else { return };
        if frames[0].header().sender != link.session.0 {
            return;
        }
        self.context.traffic.down.add(proto::clock::monotonic_ms(), bytes);
        let awaited: Vec<Option<[u8; 32]>> = self.session.inspect(|core| {
            let number = |frame: &Frame| RequestNo(frame.header().number);
            frames.iter().map(|frame| core.status().awaited_hash(link.session, number(frame))).collect()
        });
        let messages =
            frames.iter().zip(awaited).filter_map(|(frame, hash)| self.decrypt_frame(link, partition, frame, hash));
        let messages: Vec<Incoming> = messages.collect();
        let steady_nanos = self.context.config.clock.steady_nanos();
        for outcome in messages.iter().filter_map(Incoming::outcome) {
            self.context.time.see(outcome, appended_ms, steady_nanos);
        }
        self.session.receive(link.session, messages);
    }

    /// Decrypts a notification or an awaited reply.
    fn decrypt_frame(&self, link: &Link, partition: u32, frame: &Frame, awaited: Option<[u8; 32]>) -> Option<Incoming> {
        let context = |answers| Context { direction: Direction::ToClient, topic: Topic::Replies, partition, answers };
        let header = frame.header();
        let (announcement, no_request) = ShareInfo::ANNOUNCEMENT;
        match header.kind {
            Kind::Answer if header.number == announcement.0 => {
                open::<Reply>(&link.key, frame, &context(Some(no_request))).ok()?;
                self.context.notify_share_change();
                None
            }
            Kind::Answer => {
                let hash = awaited?;
                let context = context(Some(hash));
                let reply = match open_reply::<Reply>(&link.key, frame, &context) {
                    Ok(reply) => reply,
                    Err(error) => self.decrypt_session_end(link, frame, &context).or_else(|| {
                        self.context.skip_invalid_record(&error);
                        None
                    })?,
                };
                let payload = Response::decrypt_payload(&link.key, &reply, frame.payload());
                let payload = payload.inspect_err(|error| self.context.skip_invalid_record(error)).ok()?;
                self.context.counters.replies.fetch_add(1, Ordering::Relaxed);
                Some(Incoming::Reply { number: RequestNo(header.number), hash, reply, payload })
            }
            Kind::Push => match open::<NotificationBody>(&link.key, frame, &context(None)) {
                Ok(Opened { body, .. }) => {
                    self.context.counters.notifications.fetch_add(1, Ordering::Relaxed);
                    Some(Incoming::Notification(NotificationNo(header.number), body))
                }
                Err(error) => {
                    self.context.skip_invalid_record(&error);
                    None
                }
            },
            _ => None,
        }
    }

    /// A server without the session's key reports its end under the chunk key, which authenticates no other reply.
    fn decrypt_session_end(&self, link: &Link, frame: &Frame, context: &Context) -> Option<Reply> {
        let reply = open::<Reply>(&link.chunk_key, frame, context).ok()?.body;
        matches!(reply.result, Err(Refusal::SessionEnded)).then_some(reply)
    }
}

/// Opens a consumer at the end of a partition.
async fn open_consumer(inbox: &Arc<Inbox>, topic: Topic, partition: u32) -> Result<Consumer, ConnectError> {
    let log = Arc::clone(&inbox.context.config.log);
    task::offload(move || log.read_from(&[(topic, partition, Start::End)]))
        .await
        .map_err(|error| ConnectError::Protocol { reason: error.to_string() })?
        .map_err(ConnectError::Log)
}

/// Retries [`open_consumer`]. Sequence numbers reveal missed notifications, and unacknowledged requests are resent.
async fn reopen_consumer(inbox: &Arc<Inbox>, topic: Topic, partition: u32) -> Consumer {
    let mut backoff = Backoff::new(RESTART_DELAY, MAX_RESTART_DELAY, inbox.context.jitter_seed());
    loop {
        tokio::time::sleep(backoff.next_delay()).await;
        match open_consumer(inbox, topic, partition).await {
            Ok(records) => return records,
            Err(ConnectError::Log(error)) => inbox.context.log_error(&error),
            Err(_) => {}
        }
    }
}

/// Receives one session's replies and notifications until aborted. After a gap it resumes at the partition's end.
async fn replies(inbox: Arc<Inbox>, link: Arc<Link>, mut records: Consumer) {
    loop {
        let (running, stopped) = oneshot::channel();
        let sink = ReplyReader { inbox: Arc::clone(&inbox), link: Arc::clone(&link), routed: Vec::new(), running };
        match records.hand_to("kfs-replies", sink) {
            Ok(_reading) => {
                // Resolves when the consumer stops and drops the sender.
                let _ = stopped.await;
            }
            Err(error) => inbox.context.log_error(&error),
        }
        records = reopen_consumer(&inbox, Topic::Replies, link.replies_partition).await;
        // The gap may have held an announcement.
        inbox.context.notify_share_change();
    }
}

struct ReplyReader {
    inbox: Arc<Inbox>,
    link: Arc<Link>,
    /// The shares that got a record in the current batch.
    routed: Vec<Arc<Inbox>>,
    /// Dropped when the reading ends.
    #[expect(dead_code, reason = "dropping it is the signal")]
    running: oneshot::Sender<()>,
}

impl Sink for ReplyReader {
    fn take(&mut self, item: Result<Record, LogError>) -> ControlFlow<()> {
        match item {
            // The woken callers run on this thread.
            Ok(record) => match self.inbox.routes.find(&record) {
                Some((share, link)) => {
                    inline::run_woken(|| share.receive_record(&link, record));
                    self.routed.push(share);
                }
                None if let Some(tap) = self.inbox.routes.tap(&record) => tap(record),
                None => inline::run_woken(|| self.inbox.receive_record(&self.link, record)),
            },
            Err(error) => {
                self.inbox.context.log_error(&error);
                if matches!(error, LogError::OutOfRange { .. }) {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn rest(&mut self) -> ControlFlow<()> {
        // Confirmations are sent after each batch of records.
        self.inbox.session.flush();
        self.routed.dedup_by(|a, b| Arc::ptr_eq(a, b));
        self.routed.drain(..).for_each(|share| share.session.flush());
        ControlFlow::Continue(())
    }
}
