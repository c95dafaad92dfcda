//! The network between a sync and the log: it delays records in both directions, and can stall.

use super::trace::{now_ms, sleep_ms};
use proto::log::altered::Altered;
use proto::log::{Consumer, Log};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use tokio::sync::{Mutex, mpsc, oneshot};

/// Whoever locks it keeps all syncs' requests from the server.
pub type Gate = Arc<Mutex<()>>;

#[derive(Clone)]
pub struct Link {
    log: Arc<dyn Log>,
    gate: Gate,
    latency_ms: i64,
    stalled_until_ms: Arc<AtomicI64>,
}

impl Link {
    pub fn new(log: Arc<dyn Log>, gate: Gate, latency_ms: i64) -> Link {
        Link { log, gate, latency_ms, stalled_until_ms: Arc::default() }
    }

    pub fn stall(&self, ms: i64) {
        self.stalled_until_ms.fetch_max(now_ms() + ms, Ordering::Relaxed);
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled_until_ms.load(Ordering::Relaxed) > now_ms()
    }

    /// The connection belongs to the calling process. A kill loses the records on their way.
    pub fn connect(&self) -> Arc<dyn Log> {
        let (sender, mut queue) = mpsc::unbounded_channel();
        let (up, down) = (self.clone(), self.clone());
        let log = Altered::new(Arc::clone(&self.log)).appends(move |_, topic, partition, value| {
            let (done, appended) = oneshot::channel();
            let _ = sender.send((now_ms(), topic, partition, value, done));
            Box::pin(async move {
                let Ok(result) = appended.await else { return std::future::pending().await };
                result
            })
        });
        proto::task::spawn(async move {
            while let Some((sent_ms, topic, partition, value, done)) = queue.recv().await {
                up.travel(sent_ms).await;
                let _open = up.gate.lock().await;
                let _ = done.send(up.log.append(topic, partition, value).await);
            }
        });
        Arc::new(log.reads(move |log, starts| Ok(down.clone().delay(log.read_from(starts)?))))
    }

    fn delay(self, mut tail: Consumer) -> Consumer {
        let (sender, records) = mpsc::channel(Consumer::QUEUE_RECORDS);
        proto::task::spawn(async move {
            while let Some(item) = tail.next().await {
                self.travel(item.as_ref().map_or(0, |record| record.append_time_ms)).await;
                if sender.send(item).await.is_err() {
                    break;
                }
            }
        });
        Consumer::queue(records)
    }

    async fn travel(&self, sent_ms: i64) {
        sleep_ms(sent_ms + self.latency_ms - now_ms()).await;
        sleep_ms(self.stalled_until_ms.load(Ordering::Relaxed) - now_ms()).await;
    }
}
