//! Log wrappers that inject faults.

use proto::frame::{Kind, frames, join};
use proto::log::altered::Altered;
use proto::log::{Log, LogError, Topic};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// How long to wait for a reply to drop.
const TIMEOUT: Duration = Duration::from_secs(30);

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
