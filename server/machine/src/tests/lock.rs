//! Locks: Linux range semantics, flock, waiting, cancellation, deadlocks and the end of a session.

mod courtesy;

use super::audit::audit;
use super::*;
use crate::locks::EXAMINED;
use LockMode::{Exclusive, Shared};
use proptest::prelude::*;
use proto::message::Activity;

const WHOLE: (u64, u64) = (0, LockRange::LAST);

fn owner(id: u64, kind: LockKind) -> LockOwner {
    LockOwner { id, kind }
}

fn process(id: u64) -> LockOwner {
    owner(id, LockKind::Process)
}

fn range((start, end): (u64, u64)) -> LockRange {
    LockRange { start, end }
}

fn lock(ino: Ino, owner: LockOwner, at: (u64, u64), mode: LockMode, wait: bool) -> Op {
    let lock = Lock { owner, pid: owner.id as u32 + 100, range: range(at), mode };
    Op::Lock(LockOp::Lock { ino, lock, wait })
}

fn unlock(ino: Ino, owner: LockOwner, at: (u64, u64)) -> Op {
    Op::Lock(LockOp::Unlock { ino, owner, range: range(at) })
}

fn cancel(number: u64) -> Op {
    Op::Session(SessionOp::Cancel { number: RequestNo(number) })
}

/// The results of queued requests that were sent to a client, with their request numbers.
fn outcomes(effects: &[Effect], client: &Client) -> Vec<(u64, Result<(), Refusal>)> {
    let outcome = |(_, notification)| match notification {
        Notification::Outcome { number, result: Ok(Outcome::Locked(_)) } => Some((number.0, Ok(()))),
        Notification::Outcome { number, result: Err(refusal) } => Some((number.0, Err(refusal))),
        _ => None,
    };
    notifications(effects, client).into_iter().filter_map(outcome).collect()
}

/// Two sessions, and a file.
fn two_sessions() -> (World, Client, Client, Ino) {
    let mut world = World::new();
    let (mut a, b) = (world.open(1), world.open(2));
    let ino = world.mkfile(&mut a, ROOT, "f");
    (world, a, b, ino)
}

impl World {
    fn lock_call(&mut self, client: &mut Client, op: Op) -> Result<(), Refusal> {
        match self.call(client, op)? {
            Outcome::Locked(_) | Outcome::Done => Ok(()),
            other => panic!("not about a lock: {other:?}"),
        }
    }

    /// Sends a request that must be queued, and returns its number.
    fn waits(&mut self, client: &mut Client, op: Op) -> u64 {
        assert_eq!(self.call(client, op), Ok(Outcome::Waiting));
        client.number
    }
}

#[test]
fn ranges_conflict_where_they_overlap_and_one_is_exclusive() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let (p, q) = (process(1), process(1));
    assert_eq!(world.lock_call(&mut a, lock(ino, p, (10, 19), Exclusive, false)), Ok(()));
    for (at, mode, result) in [
        ((0, 9), Exclusive, Ok(())),
        ((20, LockRange::LAST), Exclusive, Ok(())),
        ((19, 19), Shared, Err(Refusal::WouldBlock)),
        ((0, 10), Exclusive, Err(Refusal::WouldBlock)),
        (WHOLE, Shared, Err(Refusal::WouldBlock)),
    ] {
        assert_eq!(world.lock_call(&mut b, lock(ino, q, at, mode, false)), result, "{at:?} {mode:?}");
    }
    // `a` unlocks the middle of its range, and `b` locks it.
    assert_eq!(world.lock_call(&mut a, unlock(ino, p, (13, 15))), Ok(()));
    assert_eq!(world.lock_call(&mut b, lock(ino, q, (13, 15), Shared, false)), Ok(()));
    assert_eq!(world.lock_call(&mut b, lock(ino, q, (12, 12), Shared, false)), Err(Refusal::WouldBlock));
    assert_eq!(world.lock_call(&mut b, lock(ino, q, (16, 16), Shared, false)), Err(Refusal::WouldBlock));
    // Downgraded, so both may read.
    assert_eq!(world.lock_call(&mut a, lock(ino, p, (10, 19), Shared, false)), Ok(()));
    assert_eq!(world.lock_call(&mut b, lock(ino, q, (12, 16), Shared, false)), Ok(()));
    assert_eq!(world.lock_call(&mut a, lock(ino, p, (10, 19), Exclusive, false)), Err(Refusal::WouldBlock));
    audit(&world);
    world.assert_replayable();
}

#[test]
fn flocks_ignore_range_locks_but_ofd_and_process_locks_conflict() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    assert_eq!(world.lock_call(&mut a, lock(ino, owner(1, LockKind::Flock), WHOLE, Exclusive, false)), Ok(()));
    assert_eq!(world.lock_call(&mut b, lock(ino, process(1), WHOLE, Exclusive, false)), Ok(()));
    let open_file = lock(ino, owner(1, LockKind::OpenFile), (5, 5), Shared, false);
    assert_eq!(world.lock_call(&mut b, open_file.clone()), Err(Refusal::WouldBlock));
    let other_flock = lock(ino, owner(1, LockKind::Flock), WHOLE, Shared, false);
    assert_eq!(world.lock_call(&mut b, other_flock), Err(Refusal::WouldBlock));
    let part = lock(ino, owner(1, LockKind::Flock), (0, 5), Shared, false);
    assert_eq!(world.lock_call(&mut b, part), Err(Refusal::Invalid));
    assert_eq!(world.lock_call(&mut b, lock(ino, process(1), (9, 5), Shared, false)), Err(Refusal::Invalid));

    // A lock of unknown kind conflicts with both kinds, except within its own process.
    assert_eq!(world.lock_call(&mut b, unlock(ino, process(1), WHOLE)), Ok(()));
    assert_eq!(world.lock_call(&mut a, unlock(ino, owner(1, LockKind::Flock), WHOLE)), Ok(()));
    let unknown = owner(1, LockKind::Unknown);
    assert_eq!(world.lock_call(&mut a, lock(ino, unknown, WHOLE, Exclusive, false)), Ok(()));
    assert_eq!(world.lock_call(&mut b, open_file), Err(Refusal::WouldBlock));
    let flock = lock(ino, owner(1, LockKind::Flock), WHOLE, Shared, false);
    assert_eq!(world.lock_call(&mut b, flock.clone()), Err(Refusal::WouldBlock));
    assert_eq!(world.lock_call(&mut a, flock), Ok(()), "of the same process");
}

#[test]
fn converting_a_flock_releases_it_first() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let (one, other) = (owner(1, LockKind::Flock), owner(2, LockKind::Flock));
    assert_eq!(world.lock_call(&mut a, lock(ino, one, WHOLE, Shared, false)), Ok(()));
    assert_eq!(world.lock_call(&mut b, lock(ino, other, WHOLE, Shared, false)), Ok(()));
    assert_eq!(world.lock_call(&mut a, lock(ino, one, WHOLE, Exclusive, false)), Err(Refusal::WouldBlock));
    // As on Linux, the failed conversion has lost the shared lock.
    assert_eq!(world.lock_call(&mut b, lock(ino, other, WHOLE, Exclusive, false)), Ok(()));
}

#[test]
fn waiters_get_the_lock_in_order_of_arrival() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let mut c = world.open(3);
    assert_eq!(world.lock_call(&mut a, lock(ino, process(1), WHOLE, Exclusive, true)), Ok(()));
    let first = world.waits(&mut b, lock(ino, process(1), (0, 9), Exclusive, true));
    let second = world.waits(&mut c, lock(ino, process(1), (5, 5), Exclusive, true));
    let third = world.waits(&mut c, lock(ino, process(2), (20, 29), Exclusive, true));
    // A resend of a queued request gets `Waiting` again.
    let again = c.last.clone();
    assert_eq!(reply_of(&world.effects(&again), &c).unwrap().result, Ok(Outcome::Waiting));
    world.restart();

    let effects = world.send(&mut a, unlock(ino, process(1), WHOLE));
    assert_eq!(outcomes(&effects, &b), [(first, Ok(()))]);
    assert_eq!(outcomes(&effects, &c), [(third, Ok(()))], "what does not conflict does not wait for it");
    audit(&world);
    let effects = world.send(&mut b, unlock(ino, process(1), WHOLE));
    assert_eq!(outcomes(&effects, &c), [(second, Ok(()))]);
    audit(&world);
    world.assert_replayable();
}

#[test]
fn a_result_is_resent_until_it_is_confirmed() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    world.lock_call(&mut a, lock(ino, process(1), WHOLE, Exclusive, true)).unwrap();
    let number = world.waits(&mut b, lock(ino, process(1), WHOLE, Exclusive, true));
    world.send(&mut a, unlock(ino, process(1), WHOLE));
    // Wait longer than a lease, and longer than other notifications are kept.
    for _ in 0..3 {
        assert_eq!(outcomes(&world.pass_ms(2_000), &b).first(), Some(&(number, Ok(()))));
        world.pass_ms(25_000);
        world.send(&mut b, Op::Session(SessionOp::Renew));
    }
    let received = notifications(&world.send(&mut b, Op::Session(SessionOp::Repeat { from: NotificationNo(1) })), &b);
    assert_eq!(received.len(), 1);
    world.send(&mut b, Op::Session(SessionOp::Confirm { pushes: vec![received[0].0] }));
    assert_eq!(outcomes(&world.pass_ms(5_000), &b), []);
}

#[test]
fn a_lock_grant_waits_for_the_invalidations_of_earlier_writes() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let mut c = world.open(3);
    world.call(&mut c, Op::View(View::Extents { ino, from: 0, limit: 9 })).unwrap();
    world.lock_call(&mut a, lock(ino, process(1), WHOLE, Exclusive, true)).unwrap();
    let number = world.waits(&mut b, lock(ino, process(1), WHOLE, Exclusive, true));
    let effects = world.send_with(&mut a, write(ino, 0, 5, 5), &[1; 5]);
    let notification = notifications(&effects, &c)[0].0;
    let effects = world.send(&mut a, Op::Session(SessionOp::Close));
    assert_eq!(outcomes(&effects, &b), [], "the third session still believes the old content");
    world.restart();
    let effects = world.send(&mut c, Op::Session(SessionOp::Confirm { pushes: vec![notification] }));
    assert_eq!(outcomes(&effects, &b), [(number, Ok(()))]);
    world.assert_replayable();
}

#[test]
fn a_cancelled_request_gets_exactly_one_result() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    world.lock_call(&mut a, lock(ino, process(1), WHOLE, Exclusive, true)).unwrap();
    let number = world.waits(&mut b, lock(ino, process(1), WHOLE, Exclusive, true));
    let effects = world.send(&mut b, cancel(number));
    assert_eq!(outcomes(&effects, &b), [(number, Err(Refusal::Cancelled))]);
    assert_eq!(reply_of(&effects, &b).unwrap().result, Ok(Outcome::Done));
    let again = b.last.clone();
    assert_eq!(outcomes(&world.effects(&again), &b), []);
    // The cancelled request neither blocks others nor gets the lock.
    assert_eq!(outcomes(&world.send(&mut a, unlock(ino, process(1), WHOLE)), &b), []);
    assert_eq!(world.lock_call(&mut a, lock(ino, process(2), WHOLE, Exclusive, false)), Ok(()));
    // A cancellation after the grant has no effect.
    let number = world.waits(&mut b, lock(ino, process(1), WHOLE, Exclusive, true));
    assert_eq!(outcomes(&world.send(&mut a, unlock(ino, process(2), WHOLE)), &b), [(number, Ok(()))]);
    assert_eq!(outcomes(&world.send(&mut b, cancel(number)), &b), []);
    assert_eq!(world.lock_call(&mut a, lock(ino, process(2), WHOLE, Shared, false)), Err(Refusal::WouldBlock));
    audit(&world);
}

#[test]
fn a_cycle_of_waiting_processes_is_refused() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let other = world.mkfile(&mut a, ROOT, "g");
    let (p, q, r) = (process(1), process(2), process(3));
    world.lock_call(&mut a, lock(ino, p, (0, 0), Exclusive, true)).unwrap();
    world.lock_call(&mut a, lock(ino, q, (1, 1), Exclusive, true)).unwrap();
    world.lock_call(&mut b, lock(other, r, (0, 0), Exclusive, true)).unwrap();
    let first = world.waits(&mut a, lock(ino, p, (1, 1), Exclusive, true));
    world.waits(&mut a, lock(other, q, (0, 0), Shared, true));
    // r waits for p, who waits for q, who waits for r: over two files and two mounts.
    assert_eq!(world.lock_call(&mut b, lock(ino, r, (0, 0), Exclusive, true)), Err(Refusal::Deadlock));
    assert_eq!(world.lock_call(&mut b, lock(ino, r, (0, 0), Exclusive, false)), Err(Refusal::WouldBlock));
    // As on Linux, deadlock detection ignores open file description locks.
    world.waits(&mut b, lock(ino, owner(3, LockKind::OpenFile), (0, 0), Exclusive, true));
    let effects = world.send(&mut b, unlock(other, r, WHOLE));
    assert_eq!(outcomes(&effects, &a).len(), 1);
    assert_eq!(outcomes(&world.send(&mut a, unlock(ino, q, (1, 1))), &a), [(first, Ok(()))]);
    audit(&world);
}

/// If the mount cannot tell flock(2) from other locks, an upgrade does not release the shared lock first.
#[test]
fn two_upgrades_of_locks_of_unknown_kind_do_not_deadlock() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let [p, q] = [1, 2].map(|number| owner(number, LockKind::Unknown));
    world.lock_call(&mut a, lock(ino, p, WHOLE, Shared, true)).unwrap();
    world.lock_call(&mut b, lock(ino, q, WHOLE, Shared, true)).unwrap();
    let waits = world.waits(&mut a, lock(ino, p, WHOLE, Exclusive, true));
    assert_eq!(world.lock_call(&mut b, lock(ino, q, WHOLE, Exclusive, true)), Err(Refusal::Deadlock));
    assert_eq!(outcomes(&world.send(&mut b, unlock(ino, q, WHOLE)), &a), [(waits, Ok(()))]);
    audit(&world);
}

/// Inode numbers can be guessed.
#[test]
fn a_lock_request_in_another_namespace_recalls_nothing() {
    let mut world = World::new();
    let mut a = world.open(DELEGABLE);
    let ino = world.mkfile(&mut a, ROOT, "f");
    world.call(&mut a, Op::View(View::Extents { ino, from: 0, limit: 1 })).unwrap();
    assert_eq!(world.machine.clients.sessions.delegated().holder(&Lease::Content(ino)), Some(a.id));
    let ticket = Ticket { namespace: NamespaceId(32), ..world.ticket(2) };
    let mut b = world.open_ticket(&ticket, &[]);
    let effects = world.send(&mut b, lock(ino, process(1), WHOLE, Exclusive, true));
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Push { .. })), "{effects:?}");
    assert!(reply_of(&effects, &b).expect("it is answered at once").result.is_err());
}

#[test]
fn a_grant_that_creates_a_deadlock_refuses_a_waiter() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let (p, q) = (process(1), process(2));
    world.lock_call(&mut a, lock(ino, p, (0, 0), Shared, true)).unwrap();
    world.lock_call(&mut b, lock(ino, q, (5, 5), Exclusive, true)).unwrap();
    // A thread of q waits for p. If p also waited for q, they would deadlock.
    let waiting = world.waits(&mut b, lock(ino, q, (0, 0), Exclusive, true));
    assert_eq!(world.lock_call(&mut a, lock(ino, p, (5, 5), Exclusive, true)), Err(Refusal::Deadlock));
    // p waits for a third process. q then locks a part of the range that p waits for.
    let mut c = world.open(3);
    world.lock_call(&mut c, lock(ino, process(3), (9, 9), Exclusive, true)).unwrap();
    let stuck = world.waits(&mut a, lock(ino, p, (8, 9), Exclusive, true));
    let effects = world.send(&mut b, lock(ino, q, (8, 8), Exclusive, true));
    assert!(reply_of(&effects, &b).unwrap().result.is_ok());
    assert_eq!(outcomes(&effects, &a), [(stuck, Err(Refusal::Deadlock))]);
    assert_eq!(outcomes(&world.send(&mut a, unlock(ino, p, WHOLE)), &b), [(waiting, Ok(()))]);
    audit(&world);
}

#[test]
fn locks_and_waiters_end_with_their_session() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    let mut c = world.open(3);
    world.lock_call(&mut a, lock(ino, process(1), WHOLE, Exclusive, true)).unwrap();
    let first = world.waits(&mut b, lock(ino, process(1), WHOLE, Exclusive, true));
    let second = world.waits(&mut c, lock(ino, process(1), WHOLE, Exclusive, true));
    // A successor inherits no locks.
    let ticket = world.ticket(4);
    let open = world.sealed_open(&ticket, &[a.id]);
    assert_eq!(outcomes(&world.effects(&open), &b), [(first, Ok(()))]);
    let mut d = Client { id: ticket.session, namespace: NAMESPACE, key: ticket.key, number: 0, last: open };
    assert_eq!(world.lock_call(&mut d, lock(ino, process(1), WHOLE, Shared, false)), Err(Refusal::WouldBlock));
    // `b` is silent for a minute and expires.
    world.pass_ms(40_000);
    for client in [&mut c, &mut d] {
        world.send(client, Op::Session(SessionOp::Renew));
    }
    assert_eq!(outcomes(&world.pass_ms(25_000), &c)[0], (second, Ok(())));
    world.send(&mut c, Op::Session(SessionOp::Close));
    assert_eq!(world.lock_call(&mut d, lock(ino, process(1), WHOLE, Exclusive, false)), Ok(()));
    audit(&world);

    world.begin_epoch(2);
    assert!(world.machine.clients.locks.files().is_empty() && world.machine.clients.queue.queued().is_empty());
    audit(&world);
    world.assert_replayable();
}

#[test]
fn testing_a_lock_reports_the_conflicting_holder() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    world.lock_call(&mut a, lock(ino, process(1), (10, 19), Exclusive, true)).unwrap();
    let test = |owner, at, mode| {
        let lock = Lock { owner, pid: 9, range: range(at), mode };
        Op::Lock(LockOp::Test { ino, lock })
    };
    let holder = |pid| LockHolder { range: range((10, 19)), mode: Exclusive, pid };
    assert_eq!(world.call(&mut a, test(process(2), WHOLE, Shared)), Ok(Outcome::Holder(Some(holder(101)))));
    assert_eq!(world.call(&mut b, test(process(2), WHOLE, Shared)), Ok(Outcome::Holder(Some(holder(0)))));
    assert_eq!(world.call(&mut a, test(process(1), WHOLE, Exclusive)), Ok(Outcome::Holder(None)));
    assert_eq!(world.call(&mut b, test(process(2), (20, 30), Exclusive)), Ok(Outcome::Holder(None)));
}

#[test]
fn locks_and_waiters_per_file_are_bounded() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    for n in 0..4096 {
        assert_eq!(world.lock_call(&mut a, lock(ino, process(1), (2 * n, 2 * n), Shared, false)), Ok(()));
    }
    assert_eq!(world.lock_call(&mut a, lock(ino, process(1), (9999, 9999), Shared, false)), Err(Refusal::NoLocks));
    // Operations that stay within the limit still succeed.
    assert_eq!(world.lock_call(&mut a, lock(ino, process(1), (1, 1), Shared, false)), Ok(()));
    assert_eq!(world.lock_call(&mut a, unlock(ino, process(1), (1, 1))), Ok(()));
    assert_eq!(world.lock_call(&mut a, lock(ino, process(1), (0, 100), Exclusive, false)), Ok(()));
    for n in 0..50 {
        assert_eq!(world.lock_call(&mut a, lock(ino, process(1), (9000 + 2 * n, 9000 + 2 * n), Shared, false)), Ok(()));
    }
    assert_eq!(
        world.lock_call(&mut a, unlock(ino, process(1), (50, 50))),
        Err(Refusal::NoLocks),
        "one would become two"
    );
    for _ in 0..256 {
        world.waits(&mut b, lock(ino, process(1), (0, 0), Exclusive, true));
    }
    assert_eq!(world.lock_call(&mut b, lock(ino, process(1), (0, 0), Exclusive, true)), Err(Refusal::NoLocks));
    audit(&world);
}

/// A reference model: each owner's lock mode on each byte of a 16-byte file.
#[derive(Default)]
struct LockModel(Vec<[Option<LockMode>; 16]>);

#[derive(Clone, Debug)]
struct Step {
    who: usize,
    at: (u64, u64),
    mode: Option<LockMode>,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let at = (0..16_u64, 0..16_u64).prop_map(|(a, b)| (a.min(b), a.max(b)));
    let mode = prop_oneof![Just(None), Just(Some(Shared)), Just(Some(Exclusive))];
    let step = (0..3_usize, at, mode).prop_map(|(who, at, mode)| Step { who, at, mode });
    prop::collection::vec(step, 1..60)
}

impl LockModel {
    /// Applies the step unless it conflicts. Returns whether it did.
    fn try_apply(&mut self, step: &Step) -> bool {
        let bytes = step.at.0 as usize..=step.at.1 as usize;
        let others = self.0.iter().enumerate().filter(|(who, _)| *who != step.who);
        let in_the_way = others.flat_map(|(_, has)| &has[bytes.clone()]).any(|held| match (step.mode, held) {
            (None, _) | (_, None) => false,
            (Some(wants), Some(has)) => wants == Exclusive || *has == Exclusive,
        });
        if !in_the_way {
            self.0[step.who][bytes].fill(step.mode);
        }
        !in_the_way
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn range_locks_match_a_per_byte_model(steps in steps()) {
        let (mut world, a, b, ino) = two_sessions();
        let mut clients = [a.clone(), a, b];
        let mut model = LockModel(vec![[None; 16]; 3]);
        for step in steps {
            let of = process(step.who as u64);
            let op = match step.mode {
                Some(mode) => lock(ino, of, step.at, mode, false),
                None => unlock(ino, of, step.at),
            };
            // The first two are processes of one session.
            let client = &mut clients[step.who.max(1)];
            let done = world.lock_call(client, op);
            let expected = if model.try_apply(&step) { Ok(()) } else { Err(Refusal::WouldBlock) };
            prop_assert_eq!(done, expected, "{:?}", step);
        }
        // Adjacent ranges with the same owner and mode must be merged.
        let runs = model.0.iter().map(|has| (0..16).filter(|at| has[*at].is_some() && (*at == 0 || has[at - 1] != has[*at])).count());
        let held = world.machine.clients.locks.files().get(&ino).map_or(0, |file| file.held().len());
        prop_assert_eq!(held, runs.sum::<usize>());
        audit(&world);
    }
}

#[test]
fn activity_counts_sessions_locks_and_waiters() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    for at in [(0, 9), (20, 29)] {
        world.lock_call(&mut a, lock(ino, process(1), at, Exclusive, false)).expect("free");
    }
    world.waits(&mut b, lock(ino, process(2), WHOLE, Exclusive, true));
    let busy = Activity { sessions: 2, locks: 2, waiting: 1, reserved_bytes: 0 };
    assert_eq!(world.machine.activity(), busy);
    world.restart();
    assert_eq!(world.machine.activity(), busy);
    world.call(&mut a, Op::Session(SessionOp::Close)).expect("closes");
    assert_eq!(world.machine.activity(), Activity { sessions: 1, locks: 1, waiting: 0, reserved_bytes: 0 });
}

#[test]
fn deadlock_detection_scales_to_many_owners() {
    let (mut world, mut a, mut b, ino) = two_sessions();
    for number in 0..4 {
        let other = world.mkfile(&mut a, ROOT, &format!("other {number}"));
        assert_eq!(world.lock_call(&mut b, lock(other, process(1), WHOLE, Exclusive, false)), Ok(()));
        for id in 0..250 {
            world.waits(&mut a, lock(other, process(10_000 + id), WHOLE, Shared, true));
        }
    }
    for id in 0..2000 {
        assert_eq!(world.lock_call(&mut a, lock(ino, process(id), WHOLE, Shared, false)), Ok(()));
    }
    for id in 0..300 {
        EXAMINED.set(0);
        let wanted = world.call(&mut b, lock(ino, process(id), WHOLE, Exclusive, true));
        assert_eq!(wanted, if id < 256 { Ok(Outcome::Waiting) } else { Err(Refusal::NoLocks) });
        // Each of the 2,000 locks and 1,000 waiters once. A search per blocking owner would see two million.
        assert!(EXAMINED.get() <= 3000, "{}", EXAMINED.get());
    }
}
