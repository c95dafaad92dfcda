//! Simulates the election with delayed and lost appends, and servers that lag, pause, crash and restart. The tests
//! check the failover time, that every request gets a reply, and that exactly one server ends up active.

use super::reply_buffer::ReplyBuffer;
use super::*;
use proptest::prelude::*;
use proto::message::Progress;
use std::collections::BTreeSet;

const STEP_MS: u64 = 20;

#[derive(Clone, Debug)]
enum Record {
    Heartbeat { server: ServerId, incarnation: RunId, number: u64, answers: bool, answered: u64, applied: u64 },
    Request(u64),
}

/// The fault rates of a simulation.
#[derive(Clone, Copy, Debug)]
struct Faults {
    /// An append takes up to this long, and a server reads up to this late.
    delay_ms: u64,
    /// The percentage of appends that are lost.
    lost: u64,
    /// This and the following rates count faults per 1,000 steps.
    crash_active: u64,
    crash_any: u64,
    pause: u64,
    stall: u64,
}

struct Node {
    id: ServerId,
    incarnation: u8,
    /// `None` while the server is down.
    up: Option<RunningServer>,
    back_at_ms: u64,
    paused_until_ms: u64,
    /// Until this time the server applies no records, but still sends heartbeats.
    stalled_until_ms: u64,
    records_per_step: usize,
}

struct RunningServer {
    replica: Replica,
    reply_buffer: ReplyBuffer<u64>,
    known: BTreeMap<ServerId, Registered>,
    applied: usize,
    replied_to: u64,
    applied_at_heartbeat: Option<u64>,
    number: u64,
    poll_at_ms: u64,
    lag_ms: u64,
}

struct World {
    now_ms: u64,
    seed: u64,
    faults: Faults,
    log: Vec<(u64, Record)>,
    in_flight: Vec<(u64, Record)>,
    nodes: Vec<Node>,
    requests: u64,
    replied: BTreeSet<u64>,
    polls: u64,
    busy: bool,
    /// Since when servers have been running without an active one.
    vacant_since: Option<u64>,
    longest_vacancy_ms: u64,
}

impl World {
    fn new(servers: u8, seed: u64, faults: Faults) -> World {
        let node = |n: u8| Node {
            id: ServerId([n; 16]),
            incarnation: 0,
            up: None,
            back_at_ms: u64::from(n) * 30,
            paused_until_ms: 0,
            stalled_until_ms: 0,
            records_per_step: usize::MAX,
        };
        World {
            now_ms: 1_000_000,
            seed: seed | 1,
            faults,
            log: Vec::new(),
            in_flight: Vec::new(),
            nodes: (1..=servers).map(node).collect(),
            requests: 0,
            replied: BTreeSet::new(),
            polls: 0,
            busy: true,
            vacant_since: None,
            longest_vacancy_ms: 0,
        }
    }

    fn random(&mut self, below: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % below
    }

    fn append(&mut self, record: Record) {
        if self.random(100) < self.faults.lost {
            return;
        }
        let at = self.now_ms + self.random(self.faults.delay_ms + 1);
        self.in_flight.push((at, record));
    }

    fn active(&self) -> Vec<usize> {
        let is = |node: &Node| node.up.as_ref().is_some_and(|up| up.replica.is_answering());
        (0..self.nodes.len()).filter(|n| is(&self.nodes[*n])).collect()
    }

    fn crash(&mut self, n: usize) {
        self.nodes[n].up = None;
        self.nodes[n].back_at_ms = self.now_ms + 200 + self.random(8_000);
    }

    /// Starts a server. It replays the whole log, and buffers the replies that no heartbeat has reported as sent.
    fn start(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        node.incarnation += 1;
        let incarnation = RunId([node.incarnation; 16]);
        let (mut known, mut reply_buffer) = (BTreeMap::new(), ReplyBuffer::default());
        for (offset, (_, record)) in self.log.iter().enumerate() {
            apply(&mut known, &mut reply_buffer, offset as u64, record, None);
        }
        let replica = Replica::new(node.id, incarnation, ReplicaTiming::default(), &known, self.now_ms);
        node.up = Some(RunningServer {
            replica,
            reply_buffer,
            known,
            applied: self.log.len(),
            replied_to: 0,
            applied_at_heartbeat: None,
            number: 0,
            poll_at_ms: self.now_ms,
            lag_ms: 0,
        });
    }

    fn step(&mut self) {
        self.now_ms += STEP_MS;
        let now_ms = self.now_ms;
        if self.busy && self.random(3) == 0 {
            self.requests += 1;
            // Requests are never lost here, because clients retry them.
            let at = now_ms + self.random(self.faults.delay_ms + 1);
            self.in_flight.push((at, Record::Request(self.requests)));
        }
        let Faults { crash_active, crash_any, pause, stall, .. } = self.faults;
        if self.random(1000) < crash_active
            && let Some(n) = self.active().first().copied()
        {
            self.crash(n);
        }
        let n = self.random(self.nodes.len() as u64) as usize;
        if self.random(1000) < crash_any {
            self.crash(n);
        }
        if self.random(1000) < pause {
            self.nodes[n].paused_until_ms = now_ms + self.random(6_000);
        }
        if self.random(1000) < stall {
            self.nodes[n].stalled_until_ms = now_ms + self.random(20_000);
        }

        let mut arrived: Vec<_> = self.in_flight.extract_if(.., |(at, _)| *at <= now_ms).collect();
        arrived.sort_by_key(|(at, _)| *at);
        self.log.extend(arrived.into_iter().map(|(_, record)| (now_ms, record)));
        for n in 0..self.nodes.len() {
            self.run(n);
        }

        let up = self.nodes.iter().any(|node| node.up.is_some() && node.paused_until_ms <= now_ms);
        let answered = self.active().iter().any(|n| self.nodes[*n].paused_until_ms <= now_ms);
        if up && !answered {
            let since = *self.vacant_since.get_or_insert(now_ms);
            self.longest_vacancy_ms = self.longest_vacancy_ms.max(now_ms - since);
        } else {
            self.vacant_since = None;
        }
    }

    fn run(&mut self, n: usize) {
        let now_ms = self.now_ms;
        if self.nodes[n].up.is_none() {
            if self.nodes[n].back_at_ms <= now_ms {
                self.start(n);
            } else {
                return;
            }
        }
        if self.nodes[n].paused_until_ms > now_ms {
            return;
        }
        let lag_ms = self.random(self.faults.delay_ms + 1);
        let new_lag = self.random(20) == 0;
        let node = &mut self.nodes[n];
        let Some(up) = &mut node.up else { return };
        if new_lag {
            up.lag_ms = lag_ms;
        }
        let mut left = node.records_per_step;
        while node.stalled_until_ms <= now_ms
            && left > 0
            && let Some((at, record)) = self.log.get(up.applied)
            && at + up.lag_ms <= now_ms
        {
            let offset = up.applied as u64;
            up.applied += 1;
            left -= 1;
            let active = up.replica.is_answering().then_some(&mut self.replied);
            apply(&mut up.known, &mut up.reply_buffer, offset, record, active);
            let &Record::Heartbeat { server, incarnation, number, answers, applied, .. } = record else { continue };
            let (there, here) = (at_offset(applied), at_offset(offset + 1));
            match up.replica.heard(now_ms, AppliedHeartbeat { server, incarnation, number, answers, there, here }) {
                Some(RoleChange::Begin) => {
                    self.replied.extend(std::iter::from_fn(|| up.reply_buffer.pop().map(|(_, request)| request)));
                    up.applied_at_heartbeat = None;
                }
                Some(RoleChange::End { to }) => assert!(to < node.id, "the higher one yields"),
                None => {}
            }
        }
        let is_poll_due = up.poll_at_ms <= now_ms;
        if !is_poll_due {
            return;
        }
        self.polls += 1;
        let look = up.replica.look(now_ms, self.busy);
        assert!(look.next_ms > now_ms, "it does not spin");
        up.poll_at_ms = look.next_ms;
        if let Some(answers) = look.heartbeat {
            up.replica.sent(up.number);
            let other = up.replica.answering_other().and_then(|id| up.known.get(&id));
            if up.replica.is_answering() {
                if let Some(replied) = up.applied_at_heartbeat.replace(up.applied as u64) {
                    up.replied_to = replied;
                }
            } else if let Some(progress) = other.and_then(|other| other.progress.get(&0)) {
                up.replied_to = progress.answered;
            }
            let (server, number, answered, applied) = (node.id, up.number, up.replied_to, up.applied as u64);
            up.number += 1;
            let incarnation = RunId([node.incarnation; 16]);
            self.append(Record::Heartbeat { server, incarnation, number, answers, answered, applied });
        }
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.step();
        }
    }
}

fn apply(
    known: &mut BTreeMap<ServerId, Registered>,
    reply_buffer: &mut ReplyBuffer<u64>,
    offset: u64,
    record: &Record,
    active: Option<&mut BTreeSet<u64>>,
) {
    match record {
        Record::Heartbeat { server, incarnation, answers, answered, applied, .. } => {
            let progress = Progress { answered: *answered, applied: *applied, ..Progress::default() };
            let registered = Registered {
                incarnation: *incarnation,
                supports: 1,
                answers: *answers,
                heard_ms: 0,
                progressed_ms: 0,
                progress: BTreeMap::from([(0, progress)]),
                ended: false,
            };
            known.insert(*server, registered);
            if *answers {
                reply_buffer.answered(0, *answered);
            }
        }
        Record::Request(request) => match active {
            Some(replied) => drop(replied.insert(*request)),
            None => reply_buffer.keep(0, offset, 1, *request),
        },
    }
}

/// Offsets for this simulation, which uses only partition 0.
fn at_offset(next: u64) -> Offsets {
    std::array::from_fn(|partition| (partition == 0).then_some(next))
}

const NO_FAULTS: Faults = Faults { delay_ms: 40, lost: 0, crash_active: 0, crash_any: 0, pause: 0, stall: 0 };

#[test]
fn a_single_server_becomes_active_at_once_also_after_a_crash() {
    let mut world = World::new(1, 7, NO_FAULTS);
    world.run_for(300);
    assert_eq!(world.active(), [0]);
    world.crash(0);
    world.nodes[0].back_at_ms = world.now_ms + 100;
    world.run_for(500);
    assert_eq!(world.active(), [0]);
    assert_eq!(world.replied.len() as u64, world.requests - world.in_flight.len() as u64);
}

#[test]
fn the_active_server_stays_active_when_a_lower_id_joins() {
    let mut world = World::new(2, 7, NO_FAULTS);
    world.nodes[0].back_at_ms = u64::MAX;
    world.run_for(3_000);
    assert_eq!(world.active(), [1]);
    world.nodes[0].back_at_ms = 0;
    world.run_for(60_000);
    assert_eq!(world.active(), [1]);
}

#[test]
fn idle_servers_send_few_heartbeats_and_still_fail_over() {
    let mut world = World::new(2, 7, NO_FAULTS);
    world.busy = false;
    world.run_for(20_000);
    let before = world.log.len();
    world.run_for(100_000);
    assert!(world.log.len() - before <= 22, "{} in 100 s", world.log.len() - before);
    let n = world.active()[0];
    world.crash(n);
    world.nodes[n].back_at_ms = u64::MAX;
    world.run_for(13_000);
    assert_eq!(world.active(), [1 - n]);
}

#[test]
fn busy_servers_poll_no_more_often_than_needed() {
    let mut world = World::new(2, 7, NO_FAULTS);
    world.run_for(20_000);
    world.polls = 0;
    world.run_for(100_000);
    assert!(world.polls <= 1000, "{} looks of two servers in 100 s", world.polls);
}

#[test]
fn a_clean_stop_causes_an_immediate_failover() {
    let (a, b) = (ServerId([1; 16]), ServerId([2; 16]));
    let inc = RunId([1; 16]);
    let mut standby = Replica::new(b, inc, ReplicaTiming::default(), &BTreeMap::new(), 0);
    standby.heard(
        10,
        AppliedHeartbeat {
            server: a,
            incarnation: inc,
            number: 1,
            answers: true,
            there: at_offset(5),
            here: at_offset(7),
        },
    );
    standby.look(20, true);
    standby.sent(1);
    standby.ended(a);
    assert_eq!(standby.look(30, true).heartbeat, Some(true));
}

/// Two servers, of which the one with index `active` is active.
fn pair_with_active(active: usize) -> World {
    let mut world = World::new(2, 7, NO_FAULTS);
    world.nodes[1 - active].back_at_ms = 3_000 + world.now_ms;
    world.run_for(10_000);
    assert_eq!(world.active(), [active]);
    world
}

#[test]
fn a_standby_replaces_a_stalled_server() {
    for stalled in [0, 1] {
        let mut world = pair_with_active(stalled);
        world.nodes[stalled].stalled_until_ms = world.now_ms + 60_000;
        world.run_for(STALLED_MS + 4_000);
        assert!(world.active().contains(&(1 - stalled)));
        let requested = world.requests;
        world.run_for(30_000);
        assert!((requested..world.requests - 20).all(|n| world.replied.contains(&n)));
        world.run_for(20_000);
        assert_eq!(world.active().len(), 1, "it goes on, and one yields");
    }
}

/// The stalled standby reads no heartbeats and has the lower id, so it claims the role.
#[test]
fn the_claim_of_a_stalled_standby_is_ignored() {
    let mut world = pair_with_active(1);
    world.nodes[0].stalled_until_ms = world.now_ms + 40_000;
    for _ in 0..390 {
        world.run_for(100);
        assert_eq!(world.active(), [1]);
    }
}

/// The lagging server has the lower id, and catches up at about twice the rate of new records.
#[test]
fn the_claim_of_a_lagging_server_is_ignored() {
    for active in [0, 1] {
        let mut world = pair_with_active(active);
        world.nodes[0].stalled_until_ms = world.now_ms + 60_000;
        world.nodes[0].records_per_step = 1;
        world.run_for(60_000);
        let is_behind = |world: &World, ms| {
            let long_there = world.log.partition_point(|(at, _)| *at + ms < world.now_ms);
            world.nodes[0].up.as_ref().is_some_and(|up| up.applied < long_there)
        };
        assert!(is_behind(&world, 50_000));
        while is_behind(&world, STALLED_MS + 1_000) {
            world.run_for(100);
            assert!(world.active().contains(&1));
        }
        world.run_for(30_000);
        assert_eq!(world.active().len(), 1, "it has come, and one yields");
    }
}

/// Both servers read heartbeats, but the active one, which has the lower id, reads no other partition.
#[test]
fn a_server_that_lags_in_one_partition_yields_to_a_higher_id() {
    let [me, other] = [1, 2].map(|id| ServerId([id; 16]));
    let incarnation = RunId([1; 16]);
    for reads in [true, false] {
        let mut replica = Replica::new(me, incarnation, ReplicaTiming::default(), &BTreeMap::new(), 0);
        replica.role = Role::Answering;
        let yields_at = (1..100).find(|number| {
            let [mut there, mut here] = [*number, number + 1].map(at_offset);
            (there[3], here[3]) = (Some(*number), Some(if reads { number - 1 } else { 0 }));
            replica.look(number * 500, true);
            replica.heard(
                number * 500,
                AppliedHeartbeat { server: other, incarnation, number: *number, answers: true, there, here },
            ) == Some(RoleChange::End { to: other })
        });
        assert_eq!(yields_at, (!reads).then_some(1 + STALLED_MS / 500));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    /// If only the active server crashes and no append is lost, no client needs to retry.
    #[test]
    fn a_failover_loses_no_reply(seed: u64, servers in 2..4_u8, delay_ms in 0..120_u64) {
        let faults = Faults { crash_active: 3, delay_ms, ..NO_FAULTS };
        let mut world = World::new(servers, seed, faults);
        world.run_for(60_000);
        world.faults = Faults { crash_active: 0, ..faults };
        world.run_for(15_000);
        world.busy = false;
        world.run_for(1_000);
        prop_assert_eq!(world.active().len(), 1);
        let missing: Vec<u64> = (1..=world.requests).filter(|n| !world.replied.contains(n)).collect();
        prop_assert!(missing.is_empty(), "never said: {:?}", missing);
    }

    /// Bounds the time without an active server after a single crash.
    #[test]
    fn a_failover_takes_at_most_the_timeout_and_one_heartbeat(seed: u64, delay_ms in 0..60_u64, after in 0..3_000_u64) {
        let mut world = World::new(3, seed, Faults { delay_ms, ..NO_FAULTS });
        world.run_for(5_000 + after);
        world.longest_vacancy_ms = 0;
        let first = world.active()[0];
        world.crash(first);
        world.nodes[first].back_at_ms = u64::MAX;
        world.run_for(10_000);
        prop_assert_eq!(world.active().len(), 1);
        let bound = 2_000 + 500 + 3 * (delay_ms + STEP_MS);
        prop_assert!(world.longest_vacancy_ms <= bound, "{} ms", world.longest_vacancy_ms);
    }

    /// After all kinds of faults together, one server is active and replies to new requests.
    #[test]
    fn exactly_one_server_is_active_after_any_faults(seed: u64, servers in 2..4_u8, delay_ms in 0..900_u64) {
        let faults = Faults { delay_ms, lost: 20, crash_active: 2, crash_any: 4, pause: 6, stall: 1 };
        let mut world = World::new(servers, seed, faults);
        world.run_for(60_000);
        world.faults = Faults { delay_ms: delay_ms.min(200), ..NO_FAULTS };
        world.nodes.iter_mut().for_each(|node| node.stalled_until_ms = 0);
        world.run_for(20_000);
        let active = world.active();
        prop_assert_eq!(active.len(), 1, "{:?}", active);
        let requested = world.requests;
        world.run_for(5_000);
        prop_assert_eq!(world.active(), active);
        world.busy = false;
        world.run_for(1_000);
        prop_assert!((requested + 50..=world.requests).all(|n| world.replied.contains(&n)));
    }
}

#[test]
fn a_server_that_is_only_registered_replaces_nobody() {
    let [me, other] = [1, 2].map(|id| ServerId([id; 16]));
    let incarnation = RunId([1; 16]);
    let dead = Registered {
        incarnation,
        supports: 1,
        answers: false,
        heard_ms: 0,
        progressed_ms: 0,
        progress: BTreeMap::new(),
        ended: false,
    };
    let mut replica = Replica::new(me, incarnation, ReplicaTiming::default(), &BTreeMap::from([(other, dead)]), 0);
    replica.role = Role::Answering;
    replica.look(0, true);
    assert!(!replica.can_be_replaced());
    replica.heard(
        100,
        AppliedHeartbeat {
            server: other,
            incarnation,
            number: 1,
            answers: false,
            there: at_offset(1),
            here: at_offset(2),
        },
    );
    assert!(replica.can_be_replaced());
}

#[test]
fn a_resigned_server_claims_again_if_no_standby_does() {
    let mut replica = Replica::new(ServerId([1; 16]), RunId([1; 16]), ReplicaTiming::default(), &BTreeMap::new(), 0);
    replica.role = Role::Answering;
    replica.resign();
    for now_ms in (0..5_000).step_by(500) {
        assert_eq!(replica.look(now_ms, true).heartbeat, Some(false));
        assert!(replica.has_resigned());
    }
    assert_eq!(replica.look(5_000, true).heartbeat, Some(true));
    assert!(!replica.has_resigned());
}
