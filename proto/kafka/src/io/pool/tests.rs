//! Tests lanes with a fixed demand, behind a proxy that drops and refuses connections.

use super::View;
use crate::settings::properties::CONNECTION_LIMIT;
use crate::tests::{Broker, Proxy, TEST_TIMEOUT, next_ignoring_outages};
use crate::{KafkaLog, KafkaSettings};
use bytes::Bytes;
use proto::log::{Consumer, Log, Start, Topic, block_on};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The lanes that each pool wants, by the address of its broker.
static DEMANDS: Mutex<BTreeMap<String, usize>> = Mutex::new(BTreeMap::new());

/// Replaces the measured demand, because loopback never needs a lane.
pub fn fixed_lanes(view: &View) -> Option<usize> {
    DEMANDS.lock().unwrap().get(&view.settings.brokers).copied()
}

struct Setup {
    log: KafkaLog,
    consumer: Consumer,
    proxy: Proxy,
    _broker: Broker,
}

impl Setup {
    /// Starts a producer and a consumer of `partitions` partitions, which both want `lanes`.
    fn new(partitions: u32, lanes: usize, max_connections: usize) -> Setup {
        let (broker, proxy) = (Broker::new(1).unwrap(), Proxy::new());
        ["t.requests", "t.chunks"].iter().for_each(|topic| broker.create_topic(topic, 2, 1).unwrap());
        proxy.route_to(Some(&broker));
        let mut settings = KafkaSettings::new(format!("127.0.0.1:{}", proxy.port), "t");
        settings.properties.insert(CONNECTION_LIMIT.to_owned(), max_connections.to_string());
        let log = KafkaLog::connect(settings).unwrap();
        let starts = Vec::from_iter((0..partitions).map(|partition| (Topic::Chunks, partition, Start::At(0))));
        let mut consumer = log.read_from(&starts).unwrap();
        block_on(log.append_unordered(Topic::Chunks, 0, Bytes::new())).unwrap();
        assert_eq!(next_ignoring_outages(&mut consumer).unwrap().offset, 0);
        let setup = Setup { log, consumer, proxy, _broker: broker };
        setup.demand(lanes);
        setup
    }

    fn demand(&self, lanes: usize) {
        DEMANDS.lock().unwrap().insert(self.log.cluster.settings.brokers.clone(), lanes);
    }

    fn lanes(&self) -> [usize; 2] {
        let status = self.log.link_status();
        [status.extra_upload_connections, status.extra_download_connections]
    }

    fn wait_for_lanes(&self, is_reached: impl Fn([usize; 2]) -> bool) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while !is_reached(self.lanes()) {
            assert!(Instant::now() < deadline, "the lanes stay at {:?}", self.lanes());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Appends rounds of records, calls `fault` while each is in flight, and reads everything back. Returns the number
    /// of failed appends.
    fn transfer(&mut self, partitions: u32, random: &mut StdRng, fault: impl Fn(&Proxy, &mut StdRng)) -> usize {
        let (mut stored, mut failures, mut next) = (BTreeMap::new(), 0, [1, 0]);
        for _ in 0..8 {
            let append = |_| {
                let (partition, bytes) =
                    (random.random_range(0..partitions), [10, 900, 70_000][random.random_range(0..3)]);
                let value = Bytes::from(random.next_u64().to_le_bytes().repeat(bytes / 8));
                (partition, value.clone(), self.log.append_unordered(Topic::Chunks, partition, value))
            };
            let appends = Vec::from_iter((0..12).map(append));
            fault(&self.proxy, random);
            for (partition, value, appended) in appends {
                match block_on(appended) {
                    Ok(offset) => assert_eq!(stored.insert((partition, offset), value), None),
                    Err(_) => failures += 1,
                }
            }
            fault(&self.proxy, random);
            while !stored.is_empty() {
                let record = next_ignoring_outages(&mut self.consumer).unwrap();
                let next = &mut next[record.partition as usize];
                assert_eq!(record.offset, std::mem::replace(next, record.offset + 1), "a gap or a repeated record");
                // A retried append can leave a copy that was never acknowledged.
                assert!(stored.remove(&(record.partition, record.offset)).is_none_or(|value| value == record.value));
            }
        }
        failures
    }
}

#[test]
fn dropped_connections_lose_and_repeat_no_record() {
    let seeds = std::env::var("KFS_TEST_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        eprintln!("seed {seed}");
        let partitions = 1 + seed as u32 % 2;
        let mut setup = Setup::new(partitions, 4, 16);
        setup.wait_for_lanes(|lanes| lanes == [4, 4]);
        let failures = setup.transfer(partitions, &mut StdRng::seed_from_u64(seed), |proxy, random| {
            std::thread::sleep(Duration::from_micros(random.random_range(0..3000)));
            proxy.drop_one(random.next_u32() as usize);
        });
        assert_eq!(failures, 0);
    }
}

#[test]
fn refused_lanes_are_no_error() {
    let mut setup = Setup::new(1, 0, 16);
    setup.proxy.refuse_new();
    setup.demand(4);
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(setup.transfer(1, &mut StdRng::seed_from_u64(1), |_, _| {}), 0);
    assert_eq!(setup.lanes(), [0, 0]);
    assert!(crate::sockets::incidents::last_refusal().is_none());
}

#[test]
fn lanes_leave_connections_for_others_at_the_limit_of_a_broker() {
    const LIMIT: usize = 12;
    let mut setup = Setup::new(1, 0, 16);
    setup.proxy.limit_to(LIMIT);
    setup.demand(15);
    setup.wait_for_lanes(|_| setup.proxy.rejections() > 0 && setup.proxy.connections() <= LIMIT - 5);
    let neighbour = KafkaLog::connect(KafkaSettings::new(format!("localhost:{}", setup.proxy.port), "t")).unwrap();
    block_on(neighbour.append(Topic::Requests, 0, Bytes::new())).unwrap();
    assert_eq!(setup.transfer(1, &mut StdRng::seed_from_u64(1), |_, _| {}), 0);
    assert!(setup.lanes().iter().sum::<usize>() <= LIMIT - 8, "{:?}", setup.lanes());
}

#[test]
fn the_setting_limits_all_connections_together() {
    for (max_connections, expected) in [(1, [0, 0]), (11, [3, 3])] {
        let mut setup = Setup::new(1, 15, max_connections);
        setup.wait_for_lanes(|lanes| lanes == expected);
        assert_eq!(setup.transfer(1, &mut StdRng::seed_from_u64(1), |_, _| {}), 0);
        assert!(setup.proxy.connections() <= max_connections.max(3), "{}", setup.proxy.connections());
        setup.demand(0);
        setup.wait_for_lanes(|lanes| lanes == [0, 0] && setup.proxy.connections() <= 3);
    }
}
