//! Lets the sessions of shares, and those that other processes have borrowed, use a home client's Kafka consumers.
//!
//! A share's ticket names the partitions that the home session reads. If a later home session reads others, the
//! share's session starts its own consumers.

use super::{Inbox, bulk, reopen_consumer, replies};
use crate::auth::Link;
use kfs_base::mutex::lock;
use proto::SessionId;
use proto::frame::session_of;
use proto::log::{Record, Topic};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::watch;

type Destination = (Weak<Inbox>, Arc<Link>);

/// Takes the replies for another process. It must not block.
pub type Tap = Arc<dyn Fn(Record) + Send + Sync>;

/// A home client's table of share sessions.
#[derive(Default)]
pub(super) struct Routes {
    sessions: Mutex<BTreeMap<SessionId, Destination>>,
    taps: Mutex<BTreeMap<SessionId, Tap>>,
    /// The partition of `replies` that the home client reads. Each download request names its partition of `bulk`.
    partition: watch::Sender<Option<u32>>,
}

impl Routes {
    pub fn set_consumed_partitions(&self, link: Option<&Link>) {
        self.partition.send_replace(link.map(|link| link.replies_partition));
    }

    /// The share session that a record is for.
    pub fn find(&self, record: &Record) -> Option<(Arc<Inbox>, Arc<Link>)> {
        let (inbox, link) = lock(&self.sessions).get(&session_of(&record.value)?)?.clone();
        Some((inbox.upgrade()?, link))
    }

    pub fn replies_partition(&self) -> Option<u32> {
        *self.partition.borrow()
    }

    pub fn set_tap(&self, session: SessionId, tap: Option<Tap>) {
        let mut taps = lock(&self.taps);
        match tap {
            Some(tap) => taps.insert(session, tap),
            None => taps.remove(&session),
        };
    }

    pub fn tap(&self, record: &Record) -> Option<Tap> {
        lock(&self.taps).get(&session_of(&record.value)?).cloned()
    }
}

/// An entry of [`Routes`], removed on drop.
pub(super) struct Route {
    home: Arc<Inbox>,
    share: Arc<Inbox>,
    link: Arc<Link>,
}

impl Route {
    pub fn add(home: &Arc<Inbox>, share: &Arc<Inbox>, link: &Arc<Link>) -> Route {
        lock(&home.routes.sessions).insert(link.session, (Arc::downgrade(share), Arc::clone(link)));
        Route { home: Arc::clone(home), share: Arc::clone(share), link: Arc::clone(link) }
    }

    /// Keeps the session's records coming until it is aborted.
    pub async fn receive(self) {
        let (inbox, link) = (Arc::clone(&self.share), Arc::clone(&self.link));
        let mut reading = self.home.routes.partition.subscribe();
        let mut demands = self.home.downloader.watch_demand();
        while *reading.borrow_and_update() == Some(link.replies_partition) {
            inbox.downloader.set_demand(Arc::clone(&demands.borrow_and_update()));
            tokio::select! {
                biased;
                _ = reading.changed() => {}
                _ = demands.changed() => {}
            }
        }
        // Downloads wait for the share's own consumer.
        inbox.downloader.set_demand(Arc::default());
        drop(self);
        let reply_records = reopen_consumer(&inbox, Topic::Replies, link.replies_partition).await;
        let bulk = reopen_consumer(&inbox, Topic::Bulk, link.bulk_partition).await;
        tokio::join!(
            replies(Arc::clone(&inbox), Arc::clone(&link), reply_records),
            bulk::receive(inbox, link, Some(bulk))
        );
    }
}

impl Drop for Route {
    fn drop(&mut self) {
        lock(&self.home.routes.sessions).remove(&self.link.session);
    }
}
