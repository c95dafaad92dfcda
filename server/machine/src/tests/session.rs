//! Sessions: admission, remembered results, opening once, replacing.

use super::*;
use crate::kv::Kv;
use crate::rows::table;

#[test]
fn numbers_are_admitted_in_order_and_once() {
    let mut world = World::new();
    let mut c = world.open(1);
    let first = world.sealed(&c, 1, create(ROOT, "a", FileKind::File), &[]);
    let second = world.sealed(&c, 2, create(ROOT, "b", FileKind::File), &[]);

    let gap = world.effects(&second);
    assert_eq!(replies(&gap, c.id)[0].1.result, Ok(Outcome::Gap { expected: RequestNo(1) }));
    let done = replies(&world.effects(&first), c.id).remove(0);
    assert!(done.1.result.is_ok());
    assert_eq!(replies(&world.effects(&first), c.id), [done]);
    assert!(replies(&world.effects(&second), c.id)[0].1.result.is_ok());

    let other = world.sealed(&c, 2, create(ROOT, "c", FileKind::File), &[]);
    assert_eq!(replies(&world.effects(&other), c.id)[0].1.result, Err(Refusal::NumberReused));
    c.number = 2;
    assert_eq!(world.call(&mut c, lookup(ROOT, "c")), Err(Refusal::NotFound));
}

/// The read would show a change that the client still applies on top of its earlier replies.
#[test]
fn a_resent_read_must_be_retried_after_a_later_change() {
    let mut world = World::new();
    let c = world.open(1);
    let view = world.sealed(&c, 1, lookup(ROOT, "a"), &[]);
    let shown = |world: &mut World, record: &Bytes| replies(&world.effects(record), c.id).remove(0).1.result;
    assert_eq!(shown(&mut world, &view), Err(Refusal::NotFound));
    assert_eq!(shown(&mut world, &view), Err(Refusal::NotFound));
    let change = world.sealed(&c, 2, create(ROOT, "a", FileKind::File), &[]);
    assert!(shown(&mut world, &change).is_ok());
    assert_eq!(shown(&mut world, &view), Err(Refusal::Again));
}

#[test]
fn acknowledged_replies_leave_the_cache() {
    let mut world = World::new();
    let mut c = world.open(1);
    world.mkfile(&mut c, ROOT, "a");
    let old = c.last.clone();
    let head = Head { kind: Kind::Request, namespace: NAMESPACE, epoch: world.epoch, sender: c.id.0, number: 2 };
    let acked = Acked { floor: RequestNo(1), also: vec![] };
    let request = Request::bare(acked, Time::default(), Op::Session(SessionOp::Renew));
    let record = seal(&c.key, &head, &to_server(), &request, &[]).unwrap().record;
    world.effects(&record);
    assert!(world.effects(&old).is_empty());
}

#[test]
fn an_open_is_valid_once_and_in_time() {
    let mut world = World::new();
    let ticket = world.ticket(1);
    let record = world.sealed_open(&ticket, &[]);
    let first = replies(&world.effects(&record), ticket.session);
    assert_eq!(replies(&world.effects(&record), ticket.session), first);
    let again = world.sealed_open(&ticket, &[]);
    assert!(world.apply(&again).skipped.is_some());

    world.pass_ms(60_500);
    // The session has expired, and its id is still known.
    assert!(matches!(world.effects(&record)[..], [Effect::SessionEnded { .. }]));
    world.pass_ms(61_000);
    assert!(!world.machine.needs_ticks());
    // The id is forgotten, but the ticket has expired.
    assert!(matches!(world.effects(&record)[..], [Effect::SessionEnded { .. }]));
}

#[test]
fn a_ticket_must_match_its_partition_epoch_and_namespace() {
    let mut world = World::new();
    let good = world.ticket(1);
    let wrong = [
        Ticket { partition: 5, ..good.clone() },
        Ticket { epoch: Epoch(7), ..good.clone() },
        Ticket { namespace: NamespaceId(0), ..good.clone() },
    ];
    for ticket in wrong {
        let record = world.sealed_open(&ticket, &[]);
        assert!(world.apply(&record).skipped.is_some());
    }
    assert!(!world.machine.needs_ticks());
}

#[test]
fn a_session_expires_without_requests() {
    let mut world = World::new();
    let mut c = world.open(1);
    for _ in 0..3 {
        world.pass_ms(50_000);
        assert!(world.call(&mut c, Op::Session(SessionOp::Renew)).is_ok());
    }
    let over = world.pass_ms(60_500);
    assert!(over.iter().any(|effect| matches!(effect, Effect::SessionOver { session } if *session == c.id)));
    let effects = world.send(&mut c, Op::Session(SessionOp::Renew));
    assert!(matches!(effects[..], [Effect::SessionEnded { session, .. }] if session == c.id));
}

#[test]
fn a_successor_learns_what_was_applied() {
    let mut world = World::new();
    let mut c = world.open(1);
    world.mkfile(&mut c, ROOT, "a");
    assert_eq!(world.call(&mut c, create(ROOT, "a", FileKind::File)), Err(Refusal::Exists));
    let unknown = SessionId([77; 16]);
    let ticket = world.ticket(2);
    let record = world.sealed_open(&ticket, &[c.id, unknown]);
    let reply = replies(&world.effects(&record), ticket.session).remove(0).1;
    let Ok(Outcome::Opened { ended, .. }) = reply.result else { panic!() };
    assert_eq!((ended[0].known, ended[0].last), (true, RequestNo(2)));
    let results: Vec<bool> = ended[0].results.iter().map(|(_, reply)| reply.result.is_ok()).collect();
    assert_eq!(results, [true, false]);
    assert!(!ended[1].known);
    let effects = world.send(&mut c, Op::Session(SessionOp::Renew));
    assert!(matches!(effects[..], [Effect::SessionEnded { .. }]));

    // A session cannot name another user's sessions as predecessors.
    let stranger = Ticket { user: UserName::new("mallory").unwrap(), ..world.ticket(3) };
    let record = world.sealed_open(&stranger, &[c.id, ticket.session]);
    let reply = replies(&world.effects(&record), stranger.session).remove(0).1;
    let Ok(Outcome::Opened { ended, .. }) = reply.result else { panic!() };
    assert!(ended.iter().all(|ended| !ended.known));

    // The results stay available until the client sends `Forget`.
    let mut second = Client { id: ticket.session, number: 0, key: ticket.key.clone(), ..c.clone() };
    assert!(world.call(&mut second, Op::Session(SessionOp::Forget { ended: vec![c.id] })).is_ok());
    let third = world.ticket(4);
    let record = world.sealed_open(&third, &[c.id]);
    let reply = replies(&world.effects(&record), third.session).remove(0).1;
    let Ok(Outcome::Opened { ended, .. }) = reply.result else { panic!() };
    assert!(!ended[0].known);
}

#[test]
fn close_gets_a_reply_and_ends_the_session() {
    let mut world = World::new();
    let mut c = world.open(1);
    let effects = world.send(&mut c, Op::Session(SessionOp::Close));
    assert_eq!(reply_of(&effects, &c).unwrap().result, Ok(Outcome::Done));
    assert!(matches!(effects.last(), Some(Effect::SessionOver { .. })));
    assert_eq!(world.machine.sessions().count(), 0);
}

#[test]
fn log_time_is_moved_by_ticks_within_bounds() {
    let mut world = World::new();
    world.open(1);
    let start = world.machine.log_time();
    world.tick(500);
    assert_eq!(world.machine.log_time(), start.plus_ms(500));
    world.tick(60_000);
    assert_eq!(world.machine.log_time(), start.plus_ms(2_500));
    // A server's clock that runs ahead of the broker's is not believed.
    world.append_ms += 100;
    world.server_record(ServerRecord::Tick { elapsed_ms: 2_000, disk: DiskSpace::Enough });
    assert_eq!(world.machine.log_time(), start.plus_ms(2_600));
    // Setting the broker's clock back pauses log time, but does not reverse it.
    world.append_ms -= 10_000;
    world.server_record(ServerRecord::Tick { elapsed_ms: 2_000, disk: DiskSpace::Enough });
    assert_eq!(world.machine.log_time(), start.plus_ms(2_600));
}

#[test]
fn a_new_server_run_ends_the_previous_run() {
    let mut world = World::new();
    world.open(1);
    let late = world.sealed_server_record(ServerRecord::Tick { elapsed_ms: 500, disk: DiskSpace::Enough });
    let opening = |world: &mut World| {
        world.run = RunId([50; 16]);
        world.server_number = 0;
        let server = world.server;
        world.sealed_server_record(ServerRecord::Incarnation { server, supports: 1 })
    };
    let record = opening(&mut world);
    world.effects(&record);
    world.append_ms += 1000;
    assert!(world.apply(&late).skipped.is_some());
    assert!(world.apply(&record).skipped.is_some());
    let start = world.machine.log_time();
    world.tick(500);
    assert_eq!(world.machine.log_time(), start, "the first tick of an incarnation moves nothing");
    world.tick(500);
    assert_eq!(world.machine.log_time(), start.plus_ms(500));
}

#[test]
fn an_epoch_ends_every_session() {
    let mut world = World::new();
    let mut c = world.open(1);
    let before = world.mkfile(&mut c, ROOT, "a");
    let old = world.sealed(&c, 2, lookup(ROOT, "a"), &[]);
    world.begin_epoch(2);
    assert_eq!(world.apply(&old).skipped, Some("belongs to another epoch"));
    world.after_grace();
    let mut d = world.open(2);
    assert!(world.call(&mut d, lookup(ROOT, "a")).is_ok());
    assert_eq!(world.machine.epoch(), Epoch(2));

    // The new epoch skips the inode numbers that lost records may have used.
    let after = world.mkfile(&mut d, ROOT, "b");
    assert!(after.0 - before.0 > 1 << 20, "{before:?} {after:?}");
    assert_eq!(world.mkfile(&mut d, ROOT, "c").0, after.0 + 1);
}

/// Clients do not learn of a new epoch at once, and rely on their leases until those expire.
#[test]
fn opens_wait_until_the_previous_epochs_leases_expire() {
    let mut world = World::new();
    let c = world.open(1);
    world.begin_epoch(2);
    world.tick(0);
    let ticket = world.ticket(2);
    let open = world.sealed_open(&ticket, &[c.id]);
    assert!(replies(&world.effects(&open), ticket.session).is_empty());
    assert!(world.machine.needs_ticks());
    let early = world.pass_ms(LEASE_MS - 500);
    assert!(replies(&early, ticket.session).is_empty());
    assert!(replies(&world.effects(&open), ticket.session).is_empty(), "it is asked for again");
    let in_time = world.pass_ms(500);
    assert_eq!(replies(&in_time, ticket.session).len(), 1);
    assert!(!replies(&world.effects(&open), ticket.session).is_empty(), "it is told again from here on");
    // After the grace period, sessions open without delay.
    world.open(3);
    world.assert_replayable();
}

/// Invalidations that are unconfirmed at the start of an epoch will never be confirmed.
#[test]
fn a_new_epoch_drops_held_replies() {
    for ids in [[1, 2], [2, 1]] {
        let mut world = World::new();
        let [mut holder, mut c] = ids.map(|id| world.open(id));
        assert!(world.call(&mut holder, lookup(ROOT, "a")).is_err());
        c.number = 1;
        let change = world.sealed(&c, 1, create(ROOT, "a", FileKind::File), &[]);
        assert!(replies(&world.effects(&change), c.id).is_empty(), "the holder is told first");
        assert!(replies(&world.begin_epoch(2), c.id).is_empty());
        let ticket = world.ticket(3);
        let open = world.sealed_open(&ticket, &[c.id]);
        world.effects(&open);
        let received = [world.tick(0), world.pass_ms(LEASE_MS)].concat();
        let (_, opened) = replies(&received, ticket.session).remove(0);
        let Ok(Outcome::Opened { ended, .. }) = opened.result else { panic!("{opened:?}") };
        assert!(ended[0].results[0].1.result.is_ok(), "the change took effect");
        world.assert_replayable();
    }
}

/// The state may lack recent sessions, unless the log is volatile and so stopped together with its server.
#[test]
fn only_a_volatile_log_that_had_no_sessions_begins_an_epoch_without_waiting() {
    for volatile in [false, true] {
        let mut world = World::new();
        let record = world.epoch_record(2, None, volatile);
        world.server_record(record);
        let ticket = world.ticket(1);
        let open = world.sealed_open(&ticket, &[]);
        assert_eq!(replies(&world.effects(&open), ticket.session).is_empty(), !volatile);
    }
}

/// Counts the rows that are read.
struct Counted<'a> {
    rows: &'a mut MemoryKv,
    reads: usize,
}

impl Kv for Counted<'_> {
    fn get(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        self.reads += 1;
        self.rows.get(key)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.rows.put(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.rows.delete(key);
    }

    fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.rows.scan(from, to, visit);
    }
}

#[test]
fn a_successor_costs_little_however_much_was_open() {
    let mut world = World::new();
    let mut c = world.open(1);
    for number in 0..500 {
        world.mkfile(&mut c, ROOT, &format!("f{number}"));
    }
    let ticket = world.ticket(2);
    let record = world.sealed_open(&ticket, &[c.id]);
    let mut kv = Counted { rows: &mut world.kv, reads: 0 };
    world.machine.apply(&mut kv, world.log.len() as u64, world.append_ms, &record).unwrap();
    assert!(kv.reads < 100, "{} rows were read", kv.reads);
    assert_eq!(world.machine.clients.sessions.live()[&ticket.session].opened.len(), 500);
}

#[test]
fn a_closed_session_leaves_little() {
    let mut world = World::new();
    let (mut c, mut d) = (world.open(1), world.open(2));
    let inos: Vec<Ino> = (0..500).map(|number| world.mkfile(&mut c, ROOT, &format!("f{number}"))).collect();
    for ino in inos {
        world.call(&mut d, Op::View(View::Extents { ino, from: 0, limit: 1 })).unwrap();
    }
    world.call(&mut d, Op::Session(SessionOp::Close)).unwrap();
    let left = world.kv.rows.iter().find(|(key, _)| key[0] == table::ENDED).expect("it is remembered");
    assert!(left.1.len() < 1000, "{} bytes", left.1.len());
}
