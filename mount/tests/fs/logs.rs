//! Logs that are not always as they should be.

use proto::frame::{Kind, frames, join};
use proto::log::altered::Altered;
use proto::log::{Log, LogError, Topic};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// For an answer to be lost.
const WAIT: Duration = Duration::from_secs(30);

/// One that brings no record of a topic there while it is told so.
pub fn held(log: Arc<dyn Log>, topic: Topic, is_held: watch::Receiver<bool>) -> Arc<dyn Log> {
    Arc::new(Altered::held(log, move |of, _| of == topic, is_held))
}

/// One whose broker takes no record of a topic, for good.
pub fn refusing(log: Arc<dyn Log>, topic: Topic) -> Arc<dyn Log> {
    Arc::new(Altered::new(log).appends(move |log, of, partition, value| match of == topic {
        true => Box::pin(std::future::ready(Err(LogError::TooLarge { bytes: value.len() }))),
        false => log.append(of, partition, value),
    }))
}

/// One to which each record of a topic takes its time, one after the other.
pub fn slow(log: Arc<dyn Log>, topic: Topic, each: Duration) -> Arc<dyn Log> {
    let way: Arc<tokio::sync::Mutex<()>> = Arc::default();
    Arc::new(Altered::new(log).appends(move |log, of, partition, value| {
        if of != topic {
            return log.append(of, partition, value);
        }
        let (log, way) = (Arc::clone(log), Arc::clone(&way));
        Box::pin(async move {
            let _way = way.lock().await;
            tokio::time::sleep(each).await;
            log.append(of, partition, value).await
        })
    }))
}

/// Whether answers are taken and forgotten.
#[derive(Default)]
pub struct Losing {
    loses: AtomicBool,
    lost: AtomicUsize,
}

impl Losing {
    /// Loses every answer from now on until one has been.
    pub async fn loses_while(&self, work: impl Future<Output = ()>) {
        let before = self.lost.load(Ordering::SeqCst);
        self.loses.store(true, Ordering::SeqCst);
        work.await;
        let lost = async {
            while self.lost.load(Ordering::SeqCst) == before {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(WAIT, lost).await.expect("there is an answer to lose");
        self.loses.store(false, Ordering::SeqCst);
    }

    /// A log that does so.
    pub fn log(self: &Arc<Self>, log: Arc<dyn Log>) -> Arc<dyn Log> {
        let losing = Arc::clone(self);
        Arc::new(Altered::new(log).appends(move |log, of, partition, value| {
            if of != Topic::Replies || !losing.loses.load(Ordering::SeqCst) {
                return log.append(of, partition, value);
            }
            // A busy server puts answers and pushes into one record.
            let all = frames(value).expect("the server writes whole frames");
            let others = all.iter().filter(|frame| frame.header().kind != Kind::Answer);
            let kept: Vec<_> = others.map(|frame| frame.record().clone()).collect();
            losing.lost.fetch_add(all.len() - kept.len(), Ordering::SeqCst);
            if kept.is_empty() { Box::pin(async { Ok(0) }) } else { log.append(of, partition, join(&kept)) }
        }))
    }
}
