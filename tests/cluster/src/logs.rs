//! Log wrappers that inject faults.

use bytes::Bytes;
use proto::frame::{Kind, frames, join};
use proto::log::altered::Altered;
use proto::log::{Consumer, Log, LogError, Topic};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// How long to wait for a reply to drop.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A log whose consumers of `topic` get one record after each `record_delay`.
pub fn slow_reads(log: Arc<dyn Log>, topic: Topic, record_delay: Duration) -> Arc<dyn Log> {
    Arc::new(Altered::new(log).reads(move |log, starts| {
        let mut records = log.read_from(starts)?;
        if starts.iter().any(|start| start.0 != topic) {
            return Ok(records);
        }
        let (sender, delayed) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(record) = records.next().await {
                tokio::time::sleep(record_delay).await;
                sender.send(record).await.ok()?;
            }
            Some(())
        });
        Ok(Consumer::queue(delayed))
    }))
}

/// A log that holds back appends to `topic` while `is_held` is true.
pub fn held(log: Arc<dyn Log>, topic: Topic, is_held: watch::Receiver<bool>) -> Arc<dyn Log> {
    Arc::new(Altered::held(log, move |of, _| of == topic, is_held))
}

/// A log that permanently rejects appends to `topic`.
pub fn refusing(log: Arc<dyn Log>, topic: Topic) -> Arc<dyn Log> {
    Arc::new(Altered::new(log).appends(move |log, of, partition, value| match of == topic {
        true => Box::pin(std::future::ready(Err(LogError::TooLarge { bytes: value.len() }))),
        false => log.append(of, partition, value),
    }))
}

/// A log that appends to `topic` one record at a time, each after `record_delay`.
pub fn slow(log: Arc<dyn Log>, topic: Topic, record_delay: Duration) -> Arc<dyn Log> {
    let link: Arc<tokio::sync::Mutex<()>> = Arc::default();
    Arc::new(Altered::new(log).appends(move |log, of, partition, value| {
        if of != topic {
            return log.append(of, partition, value);
        }
        let (log, link) = (Arc::clone(log), Arc::clone(&link));
        Box::pin(async move {
            let _way = link.lock().await;
            tokio::time::sleep(record_delay).await;
            log.append(of, partition, value).await
        })
    }))
}

/// Controls and counts the dropping of server replies.
#[derive(Default)]
pub struct ReplyLoss {
    is_dropping: AtomicBool,
    lost: AtomicUsize,
}

impl ReplyLoss {
    /// Drops all replies until `work` has finished and at least one was dropped.
    pub async fn drop_replies_during(&self, work: impl Future<Output = ()>) {
        let before = self.lost.load(Ordering::SeqCst);
        self.is_dropping.store(true, Ordering::SeqCst);
        work.await;
        let lost = async {
            while self.lost.load(Ordering::SeqCst) == before {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, lost).await.expect("there is an answer to lose");
        self.is_dropping.store(false, Ordering::SeqCst);
    }

    /// Wraps the server's log, so that its replies can be dropped.
    pub fn log(self: &Arc<Self>, log: Arc<dyn Log>) -> Arc<dyn Log> {
        let reply_loss = Arc::clone(self);
        Arc::new(Altered::new(log).appends(move |log, of, partition, value| {
            if of != Topic::Replies || !reply_loss.is_dropping.load(Ordering::SeqCst) {
                return log.append(of, partition, value);
            }
            // A busy server puts replies and notifications into one record.
            let all = frames(value).expect("the server writes whole frames");
            let others = all.iter().filter(|frame| frame.header().kind != Kind::Answer);
            let kept: Vec<_> = others.map(|frame| frame.record().clone()).collect();
            reply_loss.lost.fetch_add(all.len() - kept.len(), Ordering::SeqCst);
            if kept.is_empty() { Box::pin(async { Ok(0) }) } else { log.append(of, partition, join(&kept)) }
        }))
    }
}

/// The link from the server to its clients. As with Kafka, each topic is fetched in batches, one at a time.
pub struct Downlink {
    bytes_per_second: AtomicU64,
    /// The bytes delivered since an instant.
    usage: Mutex<(u64, Instant)>,
    wire: tokio::sync::Mutex<()>,
}

impl Downlink {
    const ROUND_TRIP: Duration = Duration::from_millis(50);
    /// The topics take turns on the wire after this many bytes.
    const SEGMENT_BYTES: u64 = 16_000;

    /// Wraps the server's log.
    pub fn wrap(log: Arc<dyn Log>) -> (Arc<dyn Log>, Arc<Downlink>) {
        let usage = Mutex::new((0, Instant::now()));
        let link = Arc::new(Downlink { bytes_per_second: u64::MAX.into(), usage, wire: Default::default() });
        let [replies, bulk] = [Topic::Replies, Topic::Bulk].map(|topic| {
            let (sender, records) = mpsc::unbounded_channel();
            tokio::spawn(link.clone().deliver(log.clone(), topic, records));
            sender
        });
        let altered = Altered::new(log).appends(move |log, topic, partition, value| {
            let queue = match topic {
                Topic::Replies => &replies,
                Topic::Bulk => &bulk,
                _ => return log.append(topic, partition, value),
            };
            let _ = queue.send((partition, value));
            Box::pin(async { Ok(0) })
        });
        (Arc::new(altered), link)
    }

    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// The bytes delivered since the last call, and the round trips for which the link was idle.
    pub fn take_usage(&self) -> (u64, u64) {
        let (bytes, since) = std::mem::replace(&mut *self.usage.lock().unwrap(), (0, Instant::now()));
        (bytes, since.elapsed().saturating_sub(self.duration(bytes)).div_duration_f64(Downlink::ROUND_TRIP) as u64)
    }

    fn duration(&self, bytes: u64) -> Duration {
        Duration::from_millis(bytes * 1000 / self.bytes_per_second.load(Ordering::Relaxed))
    }

    async fn deliver(
        self: Arc<Self>,
        log: Arc<dyn Log>,
        topic: Topic,
        mut records: mpsc::UnboundedReceiver<(u32, Bytes)>,
    ) {
        while let Some(first) = records.recv().await {
            tokio::time::sleep(Downlink::ROUND_TRIP / 10).await;
            let batch = Vec::from_iter([first].into_iter().chain(std::iter::from_fn(|| records.try_recv().ok())));
            tokio::time::sleep(Downlink::ROUND_TRIP * 9 / 10).await;
            let bytes: u64 = batch.iter().map(|(_, value)| value.len() as u64).sum();
            for sent in (0..bytes).step_by(Downlink::SEGMENT_BYTES as usize) {
                let _turn = self.wire.lock().await;
                tokio::time::sleep(self.duration(Downlink::SEGMENT_BYTES.min(bytes - sent))).await;
            }
            self.usage.lock().unwrap().0 += bytes;
            batch.into_iter().for_each(|(partition, value)| drop(log.append(topic, partition, value)));
        }
    }
}
