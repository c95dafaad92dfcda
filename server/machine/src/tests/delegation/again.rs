//! What is entered again and meets what others are delegated: its programs have gone on, and rely on its order.

use super::waiting::directory_and_content_apart;
use super::*;

impl World {
    /// The same for what is entered again.
    fn parks_again(&mut self, client: &mut Client, seen: Position, op: Op) {
        let effects = self.send_again(client, seen, op, &[]);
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

/// Others have only looked while `rm -r` was not heard.
#[test]
fn a_tree_is_removed_from_its_leaves_in_whichever_order_it_is_given_back() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let outer = world.mkdir(&mut b, ROOT, "outer");
    let inner = world.mkdir(&mut b, outer, "inner");
    world.mkdir(&mut b, inner, "leaf");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut a, lookup(inner, "x")).delegated, [Promise::Dir(inner)]);
    let seen = world.last_position();
    for op in [rmdir(inner, "leaf"), rmdir(outer, "inner"), rmdir(ROOT, "outer"), create(ROOT, "new", FileKind::Dir)] {
        world.parks_again(&mut b, seen, op);
    }
    world.restart();
    assert_eq!(are_done(&world.send(&mut a, confirm(1)), &b), [true; 4]);
    world.sound();
}

#[test]
fn a_mount_finds_what_it_has_made_and_nothing_overtakes_that() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let (theirs, own) = (world.mkdir(&mut b, ROOT, "theirs"), world.mkdir(&mut b, ROOT, "own"));
    let file = world.mkfile(&mut b, own, "f");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut a, lookup(theirs, "x")).delegated, [Promise::Dir(theirs)]);
    let seen = world.last_position();
    world.parks_again(&mut b, seen, link(file, theirs, "f"));
    world.parks_again(&mut b, seen, link(file, own, "g"));
    world.parks(&mut b, lookup(own, "g"));
    world.parks(&mut b, create(ROOT, "later", FileKind::File));
    // Whoever gives up in between lets nobody through.
    let cancel = Op::Session(SessionOp::Cancel { number: RequestNo(b.number - 2) });
    assert_eq!(are_done(&world.send(&mut b, cancel), &b), [false]);
    assert_eq!(are_done(&world.send(&mut a, confirm(1)), &b), [true, false, true], "the view is asked again");
    world.sound();
}

/// Two programs would else both have made one name.
#[test]
fn what_a_successor_has_inherited_is_not_given_back_while_something_waits_that_it_has_entered_again() {
    let mut world = World::new();
    let (mut a, mut holder, mut rival) = (world.open(DELEGABLE), world.open(DELEGABLE + 1), world.open(1));
    let (theirs, own) = (world.mkdir(&mut rival, ROOT, "theirs"), world.mkdir(&mut rival, ROOT, "own"));
    let file = world.mkfile(&mut rival, ROOT, "f");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut holder, lookup(theirs, "x")).delegated, [Promise::Dir(theirs)]);
    assert_eq!(world.reply(&mut a, lookup(own, "x")).delegated, [Promise::Dir(own)]);
    let seen = world.last_position();
    let mut back = world.successor(&a);
    world.parks(&mut rival, create(own, "lock", FileKind::Dir));
    world.parks_again(&mut back, seen, link(file, theirs, "f"));
    world.parks_again(&mut back, seen, link(file, own, "lock"));
    world.send(&mut back, confirm(1));
    world.send(&mut back, undelegated());
    assert_eq!(world.delegated_to(&back), [Promise::Dir(own)]);
    world.restart();
    let effects = world.send(&mut holder, confirm(1));
    assert_eq!(are_done(&effects, &back), [true, true]);
    assert_eq!(outcomes(&effects, &rival), [(rival.number, Err(Refusal::Exists))]);
    world.sound();
}

#[test]
fn two_successors_do_not_wait_for_each_other() {
    let mut world = World::new();
    let (mut a, mut b, mut maker) = (world.open(DELEGABLE), world.open(DELEGABLE + 1), world.open(1));
    let (of_a, of_b) = (world.mkdir(&mut maker, ROOT, "a"), world.mkdir(&mut maker, ROOT, "b"));
    world.pass_ms(10_000);
    for (client, dir) in [(&mut a, of_a), (&mut b, of_b)] {
        assert_eq!(world.reply(client, lookup(dir, "x")).delegated, [Promise::Dir(dir)]);
    }
    let seen = world.last_position();
    let (mut a, mut b) = (world.successor(&a), world.successor(&b));
    world.parks_again(&mut a, seen, create(of_b, "x", FileKind::File));
    world.parks_again(&mut b, seen, create(of_a, "x", FileKind::File));
    world.send(&mut a, confirm(1));
    let effects = world.send(&mut b, confirm(1));
    assert_eq!([are_done(&effects, &a), are_done(&effects, &b)], [[true]; 2]);
    world.sound();
}

/// It may be silent, and answers for nothing but locks.
#[test]
fn it_does_not_wait_for_who_has_nothing_but_a_files_content() {
    let (mut world, a, ..) = directory_and_content_apart();
    let seen = world.last_position();
    let mut back = world.successor(&a);
    let effects = world.send_again(&mut back, seen, rename((ROOT, "f"), (ROOT, "f~")), &[]);
    assert!(matches!(reply_of(&effects, &back).expect("answered").result, Ok(Outcome::Renamed { .. })));
    world.sound();
}
