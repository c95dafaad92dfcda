//! Leases: invalidations, confirmations, held replies and expiry.

use super::super::rows::Transaction;
use super::*;

fn confirm(pushes: &[u64]) -> Op {
    Op::Session(SessionOp::Confirm { pushes: pushes.iter().map(|n| NotificationNo(*n)).collect() })
}

/// Two sessions, and a file that the second has looked up.
fn watched() -> (World, Client, Client, Ino) {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(1), world.open(2));
    let ino = world.mkfile(&mut a, ROOT, "f");
    assert_eq!(world.entry(&mut b, lookup(ROOT, "f")).ino, ino);
    (world, a, b, ino)
}

#[test]
fn the_reply_to_a_change_waits_for_its_invalidations() {
    let (mut world, mut a, mut b, ino) = watched();
    let effects = world.send(&mut a, create(ROOT, "g", FileKind::File));
    assert_eq!(notifications(&effects, &b), [(NotificationNo(1), Notification::Invalidate(vec![Lease::Dir(ROOT)]))]);
    assert!(reply_of(&effects, &a).is_none());
    // Resending the request does not release the reply.
    let again = a.last.clone();
    assert!(reply_of(&world.effects(&again), &a).is_none());
    // A third session cannot see the change yet, but its unrelated reply is not held.
    let mut c = world.open_ticket_held(3);
    assert!(reply_of(&world.send(&mut c, lookup(ROOT, "g")), &c).is_none());
    assert!(reply_of(&world.send(&mut c, Op::View(View::Statfs)), &c).is_some());
    // Replies to the invalidation's recipient are not held.
    assert!(reply_of(&world.send(&mut b, Op::View(View::Getattr { ino })), &b).is_some());

    let effects = world.send(&mut b, confirm(&[1]));
    assert_eq!(replies(&effects, a.id).len(), 1);
    let to_c: Vec<u64> = replies(&effects, c.id).iter().map(|(number, _)| number.0).collect();
    assert_eq!(to_c, [0, 1]);
    assert_eq!(replies(&world.effects(&again), a.id).len(), 1);
}

impl World {
    /// Opens a session whose reply is held.
    fn open_ticket_held(&mut self, id: u8) -> Client {
        let ticket = self.ticket(id);
        let last = self.sealed_open(&ticket, &[]);
        assert!(replies(&self.effects(&last), ticket.session).is_empty());
        Client { id: ticket.session, namespace: ticket.namespace, key: ticket.key, number: 0, last }
    }
}

#[test]
fn an_unconfirmed_invalidation_delays_replies_by_at_most_one_lease_period() {
    let (mut world, mut a, mut b, _) = watched();
    world.pass_ms(4_000);
    world.send(&mut a, create(ROOT, "g", FileKind::File));
    // Renewing the session does not extend the invalidation's deadline.
    world.send(&mut b, Op::Session(SessionOp::Renew));
    let effects = world.pass_ms(5_500);
    assert!(replies(&effects, a.id).is_empty());
    assert!(!notifications(&effects, &b).is_empty(), "sent again");
    let effects = world.pass_ms(500);
    assert_eq!(replies(&effects, a.id).len(), 1);
}

#[test]
fn a_session_that_ends_delays_nobody() {
    let (mut world, mut a, mut b, _) = watched();
    world.send(&mut a, create(ROOT, "g", FileKind::File));
    let effects = world.send(&mut b, Op::Session(SessionOp::Close));
    assert_eq!(replies(&effects, a.id).len(), 1);
}

#[test]
fn expired_leases_need_no_invalidation() {
    let (mut world, mut a, b, _) = watched();
    world.pass_ms(10_000);
    let effects = world.send(&mut a, create(ROOT, "g", FileKind::File));
    assert!(notifications(&effects, &b).is_empty());
    assert!(reply_of(&effects, &a).is_some());
}

#[test]
fn a_read_after_a_link_waits_for_the_directorys_invalidation() {
    let (mut world, mut a, mut b, ino) = watched();
    let mut c = world.open(3);
    let effects = world.send(&mut a, link(ino, ROOT, "g"));
    assert_eq!(notifications(&effects, &b).len(), 1);
    // `b` still caches the old attributes under the directory's lease.
    assert!(reply_of(&world.send(&mut c, Op::View(View::Getattr { ino })), &c).is_none());
    let effects = world.send(&mut b, confirm(&[1]));
    assert_eq!(entry(reply_of(&effects, &c).unwrap().result).nlink, 2);
}

#[test]
fn no_lease_is_granted_while_its_invalidation_is_unconfirmed() {
    let (mut world, mut a, mut b, ino) = watched();
    world.send(&mut a, create(ROOT, "g", FileKind::File));
    let effects = world.send(&mut b, lookup(ROOT, "f"));
    let reply = reply_of(&effects, &b).unwrap();
    assert!(!reply.granted.contains(&Lease::Dir(ROOT)));
    assert_eq!(reply.pushed, NotificationNo(1));
    world.send(&mut b, confirm(&[1]));
    let reply = reply_of(&world.send(&mut b, Op::View(View::Getattr { ino })), &b).unwrap();
    assert_eq!(reply.granted, [Lease::Dir(ROOT)]);
}

#[test]
fn lost_notifications_are_resent_on_request() {
    let (mut world, mut a, mut b, _) = watched();
    world.send(&mut a, create(ROOT, "g", FileKind::File));
    let effects = world.send(&mut b, Op::Session(SessionOp::Repeat { from: NotificationNo(1) }));
    assert_eq!(notifications(&effects, &b).len(), 1);
    let effects = world.send(&mut b, Op::Session(SessionOp::Repeat { from: NotificationNo(2) }));
    assert_eq!(notifications(&effects, &b).len(), 0);
}

#[test]
fn a_session_that_misses_deadlines_gets_no_leases_for_a_while() {
    let (mut world, mut a, mut b, ino) = watched();
    for i in 0..3 {
        let effects = world.send(&mut a, create(ROOT, &format!("g{i}"), FileKind::File));
        assert_eq!(notifications(&effects, &b).len(), 1, "{i}");
        world.pass_ms(10_000);
        world.send(&mut b, confirm(&[i + 1]));
        let reply = reply_of(&world.send(&mut b, lookup(ROOT, "f")), &b).unwrap();
        assert_eq!(reply.granted.is_empty(), i == 2);
        world.send(&mut a, Op::Session(SessionOp::Renew));
    }
    for _ in 0..3 {
        world.pass_ms(25_000);
        world.send(&mut b, Op::Session(SessionOp::Renew));
    }
    let reply = reply_of(&world.send(&mut b, Op::View(View::Getattr { ino })), &b).unwrap();
    assert!(!reply.granted.is_empty());
}

#[test]
fn a_successors_open_waits_for_its_predecessors_invalidations() {
    let (mut world, mut a, mut b, _) = watched();
    world.send(&mut a, create(ROOT, "g", FileKind::File));
    let ticket = world.ticket(3);
    let record = world.sealed_open(&ticket, &[a.id]);
    assert!(replies(&world.effects(&record), ticket.session).is_empty());
    let effects = world.send(&mut b, confirm(&[1]));
    assert_eq!(replies(&effects, ticket.session).len(), 1);
    assert!(replies(&effects, a.id).is_empty());
}

#[test]
fn leases_and_held_replies_survive_a_restart() {
    let (mut world, mut a, mut b, _) = watched();
    world.restart();
    world.send(&mut a, create(ROOT, "g", FileKind::File));
    world.restart();
    let effects = world.send(&mut b, confirm(&[1]));
    assert_eq!(replies(&effects, a.id).len(), 1);
    assert!(!world.machine.sessions().any(|peer| peer.session == SessionId([0; 16])));
}

#[test]
fn old_leases_are_evicted_in_batches() {
    let mut world = World::new();
    let b = world.open(2);
    let lease = |n: u64| Lease::Content(Ino::new(NAMESPACE, 1000 + n));
    let mut pushed = 0;
    for n in 0..68_000 {
        let mut txn = Transaction::new(&mut world.kv, &[0; 32], Position::default(), world.machine.log_time());
        world.machine.clients.sessions.grant(&mut txn, b.id, vec![lease(n)]);
        pushed += notifications(&txn.finish().1, &b).len();
    }
    // Each notification costs a round trip and a confirmation record.
    assert_eq!(pushed, 3);
}

#[test]
fn the_oldest_leases_are_evicted_at_the_limit() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(1), world.open(2));
    world.getattr(&mut b, ROOT);
    let many = (0..65_536).map(|n| Lease::Dir(Ino::new(NAMESPACE, 1000 + n))).collect();
    let mut txn = Transaction::new(&mut world.kv, &[0; 32], Position::default(), world.machine.log_time());
    assert_eq!(world.machine.clients.sessions.grant(&mut txn, b.id, many).len(), 65_536);
    let (_, effects) = txn.finish();
    let [(NotificationNo(1), Notification::Invalidate(leases))] = &notifications(&effects, &b)[..] else {
        panic!("one push: {effects:?}")
    };
    // A whole batch is evicted, so that evictions are rare.
    assert_eq!((leases[0], leases.len()), (Lease::Dir(ROOT), 1_025));

    // `b` relies on the evicted leases until it confirms.
    let effects = world.send(&mut a, create(ROOT, "g", FileKind::File));
    assert!(notifications(&effects, &b).is_empty() && reply_of(&effects, &a).is_none());
    let effects = world.send(&mut b, confirm(&[1]));
    assert!(reply_of(&effects, &a).is_some());
}
