//! Consumers that connect in the background before their partition is known, at most one for each topic.
//!
//! A thread owns each spare, and closes it if no reader takes it. Once it is offered, only the reader polls it.

use super::{Callbacks, Fetcher, Profile, config, serve_events};
use crate::sockets::warm_up;
use crate::view::cluster::Cluster;
use kfs_base::mutex::lock;
use proto::log::{Start, Topic};
use rdkafka::consumer::Consumer;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

/// No supervisor watches a spare, and its events pile up.
const LIFETIME: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct Spares(Mutex<BTreeMap<Topic, Spare>>);

struct Spare {
    profile: Profile,
    opened: mpsc::Receiver<Weak<Fetcher>>,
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
        let owner = warm_up::spawn(move || {
            let Ok(consumer) = Fetcher::open(&view, &config, Callbacks::default(), Some(&name)).map(Arc::new) else {
                return;
            };
            serve_events(&consumer);
            // `auth` is read right after the bootstrap, which connects to its leader.
            if offer.send(Arc::downgrade(&consumer)).is_ok() && topic != Topic::Auth {
                view.connect(consumer.client(), topic, None);
            }
            let _ = kept.recv_timeout(LIFETIME);
        });
        spares.extend(owner.map(|owner| (topic, Spare { profile, opened, owner, _keep })));
    }

    pub fn clear(&self) {
        lock(&self.0).clear();
    }

    /// The consumer may still be connecting.
    pub(super) fn take(&self, topic: Topic, profile: Profile, within: Duration) -> Option<Arc<Fetcher>> {
        let spare = lock(&self.0).remove(&topic).filter(|spare| spare.profile == profile)?;
        spare.opened.recv_timeout(within).ok()?.upgrade()
    }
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
