//! Replays that meet other sessions' delegations. Their programs have already continued, and rely on the order of
//! changes.

use super::waiting::directory_and_content_apart;
use super::*;

impl World {
    /// Sends a replayed change that must be queued.
    fn expect_queued_replay(&mut self, client: &mut Client, seen: Position, op: Op) {
        let effects = self.send_replay(client, seen, op, &[]);
        assert_eq!(reply_of(&effects, client).expect("told").result, Ok(Outcome::Waiting));
    }

    fn successor(&mut self, of: &Client) -> Client {
        let ticket = self.ticket(of.id.0[0] + 5);
        self.open_ticket(&ticket, &[of.id])
    }
}

fn are_done(effects: &[Effect], client: &Client) -> Vec<bool> {
    outcomes(effects, client).iter().map(|(_, result)| result.is_ok()).collect()
}

/// `rm -r` ran offline, while another client only read the tree.
#[test]
fn replayed_removals_keep_their_order_across_a_recall() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let outer = world.mkdir(&mut b, ROOT, "outer");
    let inner = world.mkdir(&mut b, outer, "inner");
    world.mkdir(&mut b, inner, "leaf");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut a, lookup(inner, "x")).delegated, [Lease::Dir(inner)]);
    let seen = world.last_position();
    for op in [rmdir(inner, "leaf"), rmdir(outer, "inner"), rmdir(ROOT, "outer"), create(ROOT, "new", FileKind::Dir)] {
        world.expect_queued_replay(&mut b, seen, op);
    }
    world.restart();
    assert_eq!(are_done(&world.send(&mut a, confirm(1)), &b), [true; 4]);
    world.assert_sound();
}

#[test]
fn later_requests_queue_behind_a_queued_replay() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let (theirs, own) = (world.mkdir(&mut b, ROOT, "theirs"), world.mkdir(&mut b, ROOT, "own"));
    let file = world.mkfile(&mut b, own, "f");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut a, lookup(theirs, "x")).delegated, [Lease::Dir(theirs)]);
    let seen = world.last_position();
    world.expect_queued_replay(&mut b, seen, link(file, theirs, "f"));
    world.expect_queued_replay(&mut b, seen, link(file, own, "g"));
    world.expect_queued(&mut b, lookup(own, "g"));
    world.expect_queued(&mut b, create(ROOT, "later", FileKind::File));
    // Cancelling a request in the middle unblocks none of the later requests.
    let cancel = Op::Session(SessionOp::Cancel { number: RequestNo(b.number - 2) });
    assert_eq!(are_done(&world.send(&mut b, cancel), &b), [false]);
    assert_eq!(are_done(&world.send(&mut a, confirm(1)), &b), [true, false, true], "the view is asked again");
    world.assert_sound();
}

/// Otherwise two programs would both have created the same name successfully.
#[test]
fn inherited_delegations_last_while_a_replay_is_queued() {
    let mut world = World::new();
    let (mut a, mut holder, mut rival) = (world.open(DELEGABLE), world.open(DELEGABLE + 1), world.open(1));
    let (theirs, own) = (world.mkdir(&mut rival, ROOT, "theirs"), world.mkdir(&mut rival, ROOT, "own"));
    let file = world.mkfile(&mut rival, ROOT, "f");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut holder, lookup(theirs, "x")).delegated, [Lease::Dir(theirs)]);
    assert_eq!(world.reply(&mut a, lookup(own, "x")).delegated, [Lease::Dir(own)]);
    let seen = world.last_position();
    let mut successor = world.successor(&a);
    world.expect_queued(&mut rival, create(own, "lock", FileKind::Dir));
    world.expect_queued_replay(&mut successor, seen, link(file, theirs, "f"));
    world.expect_queued_replay(&mut successor, seen, link(file, own, "lock"));
    world.send(&mut successor, confirm(1));
    world.send(&mut successor, undelegated());
    assert_eq!(world.delegated_to(&successor), [Lease::Dir(own)]);
    world.restart();
    let effects = world.send(&mut holder, confirm(1));
    assert_eq!(are_done(&effects, &successor), [true, true]);
    assert_eq!(outcomes(&effects, &rival), [(rival.number, Err(Refusal::Exists))]);
    world.assert_sound();
}

#[test]
fn two_successors_do_not_wait_for_each_other() {
    let mut world = World::new();
    let (mut a, mut b, mut creator) = (world.open(DELEGABLE), world.open(DELEGABLE + 1), world.open(1));
    let (of_a, of_b) = (world.mkdir(&mut creator, ROOT, "a"), world.mkdir(&mut creator, ROOT, "b"));
    world.pass_ms(10_000);
    for (client, dir) in [(&mut a, of_a), (&mut b, of_b)] {
        assert_eq!(world.reply(client, lookup(dir, "x")).delegated, [Lease::Dir(dir)]);
    }
    let seen = world.last_position();
    let (mut a, mut b) = (world.successor(&a), world.successor(&b));
    world.expect_queued_replay(&mut a, seen, create(of_b, "x", FileKind::File));
    world.expect_queued_replay(&mut b, seen, create(of_a, "x", FileKind::File));
    world.send(&mut a, confirm(1));
    let effects = world.send(&mut b, confirm(1));
    assert_eq!([are_done(&effects, &a), are_done(&effects, &b)], [[true]; 2]);
    world.assert_sound();
}

/// The holder may be silent, and can complete only locks locally.
#[test]
fn a_replay_does_not_wait_for_a_content_only_delegation() {
    let (mut world, a, ..) = directory_and_content_apart();
    let seen = world.last_position();
    let mut successor = world.successor(&a);
    let effects = world.send_replay(&mut successor, seen, rename((ROOT, "f"), (ROOT, "f~")), &[]);
    assert!(matches!(reply_of(&effects, &successor).expect("answered").result, Ok(Outcome::Renamed { .. })));
    world.assert_sound();
}
