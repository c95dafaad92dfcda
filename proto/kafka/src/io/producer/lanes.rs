//! Spreads the records that need no order over a producer's [lanes](crate::io::pool).
//!
//! A record that fails on a lane is sent again by the producer's own client, which alone reports errors.

use super::{Producer, Running};
use crate::io::pool::{Lane, OPEN_TIMEOUT, Pool, SILENCE_LIMIT};
use crate::sockets::Direction;
use crate::sockets::client::Callbacks;
use crate::sockets::native::Native;
use crate::view::cluster::Cluster;
use crate::view::link::Channel;
use kfs_base::mutex::lock;
use proto::log::Topic;
use rdkafka::producer::{Producer as _, PurgeConfig};
use std::sync::{Arc, Mutex};

/// Beyond this many records, sending them takes the producer's own client longer than reconnecting.
const MAX_FIRST_BACKLOG: i32 = 6;

pub(super) struct Lanes(Mutex<State>);

struct State {
    pool: Pool<Arc<Running>>,
    /// The partition of the latest record, to whose leader new lanes connect.
    target: Option<(Topic, u32)>,
}

impl Lanes {
    pub fn new(cluster: &Cluster, is_bulk: bool) -> Lanes {
        Lanes(Mutex::new(State { pool: Pool::new(cluster, Channel::new(Direction::Up, is_bulk)), target: None }))
    }

    /// The client with the fewest records in flight.
    pub fn choose(&self, first: Arc<Running>, topic: Topic, partition: u32) -> Arc<Running> {
        let mut state = lock(&self.0);
        state.target = Some((topic, partition));
        let clients = std::iter::once(&first).chain(&*state.pool.lanes());
        clients.min_by_key(|client| client.producer.in_flight_count()).unwrap_or(&first).clone()
    }

    /// Lets lanes open before the first record. If its partition has another leader, they connect again.
    pub fn expect(&self, topic: Topic) {
        lock(&self.0).target.get_or_insert((topic, 0));
    }

    /// Runs on the polling threads of the producer and of its lanes.
    pub fn maintain(&self, owner: &Arc<Producer>) {
        if lock(&self.0).target.is_none() {
            return;
        }
        let first = owner.current();
        let mut state = lock(&self.0);
        let Some((first, (topic, partition))) = first.zip(state.target) else { return state.pool.close_all(false) };
        let before = state.pool.lanes().len();
        state.pool.maintain(first.producer.callbacks(), || {
            let owner = owner.clone();
            move |callbacks| {
                let name = owner.view.settings.topic_name(topic);
                let lane = Running::open(&owner, callbacks, Some(&name)).ok()?;
                drop(owner);
                lane.producer.client().fetch_watermarks(&name, partition as i32, OPEN_TIMEOUT).ok()?;
                Some(Arc::new(lane))
            }
        });
        let has_grown = state.pool.lanes().len() > before && !state.pool.is_opening();
        // A purge would fail the requests that must keep their order.
        if has_grown && owner.is_bulk && first.producer.in_flight_count() > MAX_FIRST_BACKLOG {
            // The purged records are sent again, and so spread over the lanes. librdkafka reconnects if it was in the
            // middle of one, so a lane, which that would end, is never purged.
            first.producer.purge(PurgeConfig::default().queue().non_blocking());
        }
    }

    pub fn purge(&self) {
        lock(&self.0).pool.lanes().iter().for_each(|lane| super::purge(&lane.producer));
    }
}

impl Lane for Arc<Running> {
    fn callbacks(&self) -> &Callbacks {
        self.producer.callbacks()
    }

    fn has_failed(&self) -> bool {
        !Lane::callbacks(self).sockets.unresponsive(SILENCE_LIMIT).is_empty()
    }
}
