//! The log of a process that has borrowed a login.
//!
//! With Kafka settings of its own, a guest sends only requests and replies through its host. Content takes its own
//! connections, and so does everything once the host has ended. Its session continues there.

use super::{Ask, ENDED, Event, HEARTBEAT, reason_of};
use crate::Loan;
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_kafka::KafkaLog;
use kfs_sys::socket::Channel;
use proto::log::{Appended, Consumer, LinkStatus, Log, LogError, Record, Start, Topic, block_on};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};

/// The host's connections are taken for dead if Kafka has not acknowledged the guest's first record after a heartbeat
/// and this many round trips. They can die unnoticed, as in a sleep.
const FIRST_ACK_ROUND_TRIPS: u32 = 4;

pub(super) struct Guest {
    relay: Arc<Relay>,
    own: Option<KafkaLog>,
    brokers: String,
    /// The home's partition of `reads`.
    partition: u32,
}

/// Receives the offset of an appended record.
type OffsetSender = oneshot::Sender<Result<u64, LogError>>;

struct Relay {
    channel: Channel,
    next_id: AtomicU64,
    /// `None` once the host has ended. The session's windows bound it.
    waiting: Mutex<Option<BTreeMap<u64, OffsetSender>>>,
    streams: Mutex<BTreeMap<u64, Stream>>,
    status: Mutex<LinkStatus>,
    first_ack: Mutex<FirstAck>,
    /// Why the host is gone.
    end: watch::Sender<Option<&'static str>>,
}

#[derive(Clone, Copy)]
enum FirstAck {
    /// It is due this long after the first append.
    Unsent(Duration),
    Due(Instant),
    /// It has arrived, or the guest has no connections of its own to turn to.
    Settled,
}

#[derive(Clone)]
struct Stream {
    topic: Topic,
    partition: u32,
    records: mpsc::Sender<Result<Record, LogError>>,
}

impl Guest {
    /// `None` if no thread can start. The guest gives up a host that sends nothing for `silence`.
    pub fn start(channel: Channel, own: Option<KafkaLog>, loan: &Loan, silence: Duration) -> Option<Guest> {
        let first_ack = Mutex::new(match own {
            Some(_) => FirstAck::Unsent(HEARTBEAT + FIRST_ACK_ROUND_TRIPS * loan.round_trip),
            None => FirstAck::Settled,
        });
        let (next_id, streams, status, end) = Default::default();
        let relay = Arc::new(Relay {
            channel,
            next_id,
            waiting: Mutex::new(Some(BTreeMap::new())),
            streams,
            status,
            first_ack,
            end,
        });
        let receiving = Arc::clone(&relay);
        std::thread::Builder::new().name("kfs-guest".to_owned()).spawn(move || receiving.receive(silence)).ok()?;
        Some(Guest { relay, own, brokers: loan.brokers.clone(), partition: loan.ticket.done.partition })
    }

    pub fn ended(&self) -> impl Future<Output = &'static str> + use<> {
        let mut end = self.relay.end.subscribe();
        async move { end.wait_for(Option::is_some).await.ok().and_then(|reason| *reason).unwrap_or(ENDED) }
    }

    /// The process's own connections, if this topic takes them.
    fn own(&self, topic: Topic) -> Option<&KafkaLog> {
        let own = self.own.as_ref()?;
        // The session has ended or is silent, and the host may be the cause.
        if topic == Topic::Auth {
            self.relay.close(ENDED);
        }
        (!matches!(topic, Topic::Requests | Topic::Replies) || !self.is_relayed()).then_some(own)
    }

    fn relay_append(&self, topic: Topic, partition: u32, value: &[u8], is_ordered: bool) -> Appended {
        self.relay.await_first_ack();
        let id = self.relay.next_id.fetch_add(1, Ordering::Relaxed);
        let (done, failure) =
            (self.relay.call(id, &Ask::Append { id, topic, partition, is_ordered }, value), self.failure());
        Box::pin(async move { done.await.unwrap_or(Err(failure)) })
    }

    /// `None` if the host has ended.
    fn relay_read(&self, topic: Topic, partition: u32) -> Option<Result<Consumer, LogError>> {
        let id = self.relay.next_id.fetch_add(1, Ordering::Relaxed);
        let capacity = if topic.is_bulk() { Consumer::QUEUE_BULK_RECORDS } else { Consumer::QUEUE_RECORDS };
        let (records, queue) = mpsc::channel(capacity);
        lock(&self.relay.streams).insert(id, Stream { topic, partition, records });
        let started = block_on(self.relay.call(id, &Ask::Read { id, topic, partition }, &[])).ok();
        if !matches!(started, Some(Ok(_))) {
            lock(&self.relay.streams).remove(&id);
        }
        Some(started?.map(|_| Consumer::queue(queue)))
    }

    fn failure(&self) -> LogError {
        LogError::Unreachable { brokers: self.brokers.clone(), reason: ENDED.to_owned() }
    }
}

impl Log for Guest {
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        match self.own(topic) {
            Some(own) => own.append(topic, partition, value),
            None => self.relay_append(topic, partition, &value, true),
        }
    }

    fn append_unordered(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        match self.own(topic) {
            Some(own) => own.append_unordered(topic, partition, value),
            None => self.relay_append(topic, partition, &value, false),
        }
    }

    fn hurry(&self, topic: Topic) {
        self.own(topic).map_or_else(|| self.relay.tell(&Ask::Hurry(topic)), |own| own.hurry(topic));
    }

    fn abort_appends(&self, topic: Topic) {
        self.own(topic).map_or_else(|| self.relay.tell(&Ask::Abort(topic)), |own| own.abort_appends(topic));
    }

    fn prepare_append(&self, topic: Topic, partition: Option<u32>) {
        self.own(topic).inspect(|own| own.prepare_append(topic, partition));
    }

    fn prepare_transfer(&self, topic: Topic, bytes: u64) {
        match self.own(topic) {
            Some(own) => own.prepare_transfer(topic, bytes),
            None => self.relay.tell(&Ask::Transfer(topic, bytes)),
        }
    }

    fn expects_downloads(&self) -> bool {
        false
    }

    fn is_relayed(&self) -> bool {
        self.relay.end.borrow().is_none()
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        let &[(topic, partition, Start::End)] = starts else { return Err(unsupported()) };
        if topic == Topic::Bulk {
            self.prepare_append(Topic::Reads, Some(self.partition));
        }
        if self.own(topic).is_none()
            && let Some(started) = self.relay_read(topic, partition)
        {
            return started;
        }
        self.own.as_ref().ok_or_else(|| self.failure())?.read_from(starts)
    }

    fn bounds(&self, _: Topic, _: u32) -> Result<(u64, u64), LogError> {
        Err(unsupported())
    }

    fn link_status(&self) -> LinkStatus {
        let host = *lock(&self.relay.status);
        match &self.own {
            Some(own) if self.is_relayed() => {
                let own = own.link_status();
                let extra_request_connections = own.extra_request_connections.max(host.extra_request_connections);
                LinkStatus { since_disruption: host.since_disruption, extra_request_connections, ..own }
            }
            Some(own) => own.link_status(),
            None => host,
        }
    }

    fn trim(&self, _: Topic, _: u32, _: u64) -> Result<(), LogError> {
        Err(unsupported())
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.relay.close(ENDED);
    }
}

impl Relay {
    /// The result's sender is dropped if the host ends.
    fn call(&self, id: u64, ask: &Ask, payload: &[u8]) -> oneshot::Receiver<Result<u64, LogError>> {
        let (sender, result) = oneshot::channel();
        if let Some(waiting) = &mut *lock(&self.waiting) {
            waiting.insert(id, sender);
        }
        if self.channel.send_with(ask, payload).is_err() {
            self.close(ENDED);
        }
        result
    }

    /// The receiving thread notices a broken connection.
    fn tell(&self, ask: &Ask) {
        let _ = self.channel.send(ask);
    }

    fn await_first_ack(&self) {
        let mut first_ack = lock(&self.first_ack);
        if let FirstAck::Unsent(limit) = *first_ack {
            *first_ack = FirstAck::Due(Instant::now() + limit);
        }
    }

    fn receive(&self, silence: Duration) {
        loop {
            let first_ack = *lock(&self.first_ack);
            if let FirstAck::Due(due) = first_ack
                && !self.channel.await_input(due.saturating_duration_since(Instant::now()))
            {
                return self.close(ENDED);
            }
            match self.channel.receive_with(Some(silence)) {
                Ok((event, payload)) => self.handle(event, payload),
                Err(error) => return self.close(reason_of(&error)),
            }
        }
    }

    fn handle(&self, event: Event, payload: Vec<u8>) {
        let stream = |id| lock(&self.streams).get(&id).cloned();
        match event {
            Event::Alive(status) => {
                *lock(&self.status) = status;
                let dropped =
                    Vec::from_iter(lock(&self.streams).extract_if(.., |_, stream| stream.records.is_closed()));
                dropped.into_iter().for_each(|(id, _)| self.tell(&Ask::Stop { id }));
            }
            Event::Done { id, result } => {
                if result.is_ok() && stream(id).is_none() {
                    *lock(&self.first_ack) = FirstAck::Settled;
                }
                let sender = lock(&self.waiting).as_mut().and_then(|waiting| waiting.remove(&id));
                drop(sender.map(|sender| sender.send(result)));
            }
            Event::Record { id, offset, append_time_ms } => {
                let Some(Stream { topic, partition, records }) = stream(id) else { return };
                let _ = records.blocking_send(Ok(Record {
                    topic,
                    partition,
                    offset,
                    append_time_ms,
                    value: payload.into(),
                }));
            }
            Event::Failed { id, error } => drop(stream(id).map(|stream| stream.records.blocking_send(Err(error)))),
        }
    }

    /// Fails the waiting appends and ends the streams. The session then resends and reopens them.
    fn close(&self, reason: &'static str) {
        self.end.send_modify(|end| *end = end.or(Some(reason)));
        self.channel.hang_up();
        lock(&self.waiting).take();
        lock(&self.streams).clear();
    }
}

fn unsupported() -> LogError {
    LogError::Refused { tried: "serve a borrowed login".to_owned(), reason: "only servers make this call".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_live_host_whose_connections_are_dead_is_given_up() {
        for is_acknowledged in [false, true] {
            let (near, far) = UnixStream::pair().unwrap();
            let host = Channel::new(far);
            let (next_id, waiting, streams, status, end) = Default::default();
            let first_ack = Mutex::new(FirstAck::Unsent(Duration::ZERO));
            let relay = Relay { channel: Channel::new(near), next_id, waiting, streams, status, first_ack, end };
            relay.await_first_ack();
            host.send(&Event::Alive(LinkStatus::default())).unwrap();
            if is_acknowledged {
                host.send(&Event::Done { id: 0, result: Ok(0) }).unwrap();
            }
            relay.receive(Duration::from_millis(100));
            let reason = if is_acknowledged { super::super::TIMED_OUT } else { ENDED };
            assert_eq!(*relay.end.borrow(), Some(reason));
        }
    }
}
