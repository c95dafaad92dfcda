//! Consumers that connect in the background before their partition is known, at most one for each topic.
//!
//! A thread owns each spare, and closes it if no reader takes it. Once it is offered, only the reader polls it.

use super::{Callbacks, Fetcher, Profile, config, serve_events};
use crate::connection::SETUP_TIMEOUT;
use crate::sockets::warm_up;
use crate::view::View;
use crate::view::cluster::Cluster;
use kfs_base::mutex::lock;
use proto::log::{Start, Topic};
use rdkafka::consumer::Consumer;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// No supervisor watches a spare, and its events pile up.
const LIFETIME: Duration = Duration::from_secs(20);
/// A reader that started at an older offset would first fetch other clients' replies.
const ENDS_LIFETIME: Duration = Duration::from_secs(3);

/// The next offset of some partitions.
type Ends = BTreeMap<u32, u64>;

#[derive(Default)]
pub struct Spares(Mutex<BTreeMap<Topic, Spare>>);

struct Spare {
    profile: Profile,
    opened: mpsc::Receiver<Weak<Fetcher>>,
    ends: Arc<OnceLock<(Instant, Ends)>>,
    owner: JoinHandle<()>,
    /// Dropping this sender ends the owning thread.
    _keep: mpsc::Sender<()>,
}

impl Spares {
    pub fn open(&self, cluster: &Cluster, topic: Topic) {
        let mut spares = lock(&self.0);
        if spares.get(&topic).is_some_and(|spare| !spare.owner.is_finished()) {
            return;
        }
        let profile = Profile::of(cluster, &[(topic, 0, Start::End)]);
        let (config, name) = (config(cluster, profile), cluster.name(topic).to_owned());
        let ((offer, opened), (_keep, kept)) = (mpsc::channel(), mpsc::channel());
        let view = cluster.view.clone();
        let ends = Arc::new(OnceLock::new());
        let wanted_ends = (topic == Topic::Replies && cluster.is_client).then(|| Arc::clone(&ends));
        let owner = warm_up::spawn(move || {
            let Ok(consumer) = Fetcher::open(&view, &config, Callbacks::default(), Some(&name)).map(Arc::new) else {
                return;
            };
            serve_events(&consumer);
            // `auth` is read right after the bootstrap, which connects to its leader.
            if offer.send(Arc::downgrade(&consumer)).is_ok() && topic != Topic::Auth {
                match wanted_ends {
                    Some(ends) => {
                        drop(ends.set((Instant::now(), query_ends(&view, &consumer, topic).unwrap_or_default())))
                    }
                    None => view.connect(consumer.client(), topic, None),
                }
            }
            let _ = kept.recv_timeout(LIFETIME);
        });
        spares.extend(owner.map(|owner| (topic, Spare { profile, opened, ends, owner, _keep })));
    }

    pub fn clear(&self) {
        lock(&self.0).clear();
    }

    /// The consumer may still be connecting. It comes with the recent offsets that it has found.
    pub(super) fn take(&self, topic: Topic, profile: Profile, within: Duration) -> Option<(Arc<Fetcher>, Ends)> {
        let spare = lock(&self.0).remove(&topic).filter(|spare| spare.profile == profile)?;
        let consumer = spare.opened.recv_timeout(within).ok()?.upgrade()?;
        let ends = spare.ends.get().filter(|(asked, _)| asked.elapsed() < ENDS_LIFETIME);
        Some((consumer, ends.map(|(_, ends)| ends.clone()).unwrap_or_default()))
    }
}

/// Asks the connected broker for the ends of the partitions that it leads, because the login may name one of them.
fn query_ends(view: &View, consumer: &Fetcher, topic: Topic) -> Option<Ends> {
    let query = || view.metadata(consumer.client(), topic, SETUP_TIMEOUT).ok();
    // The bootstrap connection has no id, and is closed after its query.
    let metadata = Some(query()?).filter(|metadata| metadata.orig_broker_id() >= 0).or_else(query)?;
    let (found, mut list) = (metadata.topics().first()?, TopicPartitionList::new());
    for partition in found.partitions().iter().filter(|partition| partition.leader() == metadata.orig_broker_id()) {
        list.add_partition_offset(found.name(), partition.id(), Offset::End).ok()?;
    }
    let list = (list.count() > 0).then(|| consumer.offsets_for_times(list, SETUP_TIMEOUT))?.ok()?;
    let ends = list.elements().into_iter().filter_map(|end| match (end.error(), end.offset()) {
        (Ok(()), Offset::Offset(offset)) => Some((end.partition() as u32, u64::try_from(offset).ok()?)),
        _ => None,
    });
    Some(ends.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{connected, next};
    use proto::log::{Log, block_on};

    #[test]
    fn a_reader_takes_the_spare_and_starts_at_the_current_end() {
        let (_broker, log) = connected();
        log.prepare_read(Topic::Replies);
        block_on(log.append(Topic::Replies, 3, "before".into())).unwrap();
        assert_eq!(lock(&log.spares.0).len(), 1);
        let mut records = log.read_from(&[(Topic::Replies, 3, Start::End)]).unwrap();
        assert!(lock(&log.spares.0).is_empty());
        block_on(log.append(Topic::Replies, 3, "after".into())).unwrap();
        assert_eq!(next(&mut records).unwrap().value, "after");
    }
}
