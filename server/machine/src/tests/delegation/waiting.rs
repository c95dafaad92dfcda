//! Whoever waits for what another session is delegated: in which order they go on, how they end, and what is kept.

use super::*;
use crate::limits::{Limits, limits, set_limits};

#[test]
fn changes_of_one_session_to_one_inode_stay_in_order() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let (one, two) = (world.mkdir(&mut b, ROOT, "one"), world.mkdir(&mut b, ROOT, "two"));
    let own = world.mkdir(&mut b, ROOT, "own");
    let file = world.mkfile(&mut b, own, "f");
    world.send(&mut b, link(file, two, "f"));
    // Only what is in two is somebody else's; b has all the rest.
    world.pass_ms(10_000);
    for dir in [one, two] {
        assert_eq!(world.reply(&mut a, lookup(dir, "x")).delegated, [Promise::Dir(dir)]);
    }
    world.parks(&mut b, link(file, one, "g"));
    let first = b.number;
    // It has to do with nothing delegated, but with what the one before is about.
    let effects = world.parks(&mut b, chmod(file, 0o600));
    assert_eq!(recalls(&effects, &a), []);
    // The same of another inode does not wait.
    assert!(world.call(&mut b, create(own, "h", FileKind::File)).is_ok());
    // Another place, asked back later and given back earlier.
    world.parks(&mut b, create(two, "h", FileKind::File));
    let third = b.number;
    let effects = world.send(&mut a, confirm(2));
    assert_eq!(outcomes(&effects, &b).iter().map(|(number, _)| *number).collect::<Vec<u64>>(), [third]);
    audit(&world);
    let effects = world.send(&mut a, confirm(1));
    let done: Vec<(u64, u32)> =
        outcomes(&effects, &b).into_iter().map(|(number, result)| (number, entry(result).mode)).collect();
    assert_eq!(done, [(first, 0o644), (first + 1, 0o600)]);
    world.sound();
}

#[test]
fn what_is_freed_may_meet_something_else_and_waits_on() {
    let mut world = World::new();
    let mut maker = world.open(9);
    let (one, two) = (world.mkdir(&mut maker, ROOT, "one"), world.mkdir(&mut maker, ROOT, "two"));
    let file = world.mkfile(&mut maker, ROOT, "f");
    world.send(&mut maker, Op::Session(SessionOp::Close));
    let (mut a, mut b, mut c) = (world.open(DELEGABLE), world.open(1), world.open(DELEGABLE + 1));
    assert_eq!(world.reply(&mut a, lookup(one, "nothing")).delegated, [Promise::Dir(one)]);
    assert_eq!(world.reply(&mut c, lookup(two, "nothing")).delegated, [Promise::Dir(two)]);

    let effects = world.parks(&mut b, link(file, one, "g"));
    assert_eq!(recalls(&effects, &a), [(1, vec![Promise::Dir(one)])]);
    // It has not been looked at yet.
    let effects = world.parks(&mut b, link(file, two, "g"));
    assert_eq!(recalls(&effects, &c), []);
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), 1);
    assert_eq!(recalls(&effects, &c), [(1, vec![Promise::Dir(two)])]);
    audit(&world);
    let effects = world.send(&mut c, confirm(1));
    let [(number, result)] = &outcomes(&effects, &b)[..] else { panic!("{effects:?}") };
    assert_eq!((*number, entry(result.clone()).nlink), (b.number, 3));
    world.sound();
}

#[test]
fn where_many_are_free_some_go_on_in_later_turns() {
    set_limits(Limits { waited_at_once: 2, ..limits() });
    let (mut world, mut a, mut b, file, _) = alone();
    for mode in [0o600, 0o640, 0o666] {
        world.parks(&mut b, chmod(file, mode));
    }
    assert_eq!(outcomes(&world.send(&mut a, confirm(1)), &b).len(), 2);
    world.sound();
    assert_eq!(outcomes(&world.tick(100), &b).len(), 1);
    world.sound();
}

/// From far away.
#[test]
fn who_asks_again_late_is_not_overtaken() {
    let (mut world, mut a, mut b, _, dir) = alone();
    world.parks(&mut b, lookup(dir, "x"));
    assert_eq!(outcomes(&world.send(&mut a, confirm(1)), &b), [(b.number, Err(Refusal::Again))]);
    world.pass_ms(1_500);
    let made = world.reply(&mut a, create(dir, "x", FileKind::File));
    assert!(!made.delegated.contains(&Promise::Dir(dir)), "{made:?}");
    assert!(world.call(&mut b, lookup(dir, "x")).is_ok());
    world.sound();
}

#[test]
fn what_somebody_waits_for_is_delegated_to_nobody() {
    let (mut world, mut a, mut b, _, dir) = alone();
    let mut c = world.open(DELEGABLE + 1);
    world.parks(&mut b, lookup(dir, "nothing"));
    world.parks(&mut b, rename((ROOT, "f"), (dir, "g")));
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), 1, "the view");
    world.pass_ms(1_000);
    // The rename waits for the root alone by now; but it has to do with this too.
    let reply = world.reply(&mut c, lookup(dir, "nothing"));
    assert_eq!((reply.granted, reply.delegated), (vec![Promise::Dir(dir)], vec![]));
    let effects = world.send(&mut a, confirm(2));
    let [(number, _)] = recalls(&effects, &c)[..] else { panic!("told") };
    assert_eq!(outcomes(&world.send(&mut c, confirm(number)), &b).len(), 1);
    world.sound();
}

#[test]
fn who_waits_may_give_up_and_ends_with_its_session() {
    let (mut world, mut a, mut b, file, _) = alone();
    world.parks(&mut b, chmod(file, 0o600));
    world.parks(&mut b, chmod(file, 0o640));
    let first = b.number - 1;
    let effects = world.send(&mut b, Op::Session(SessionOp::Cancel { number: RequestNo(first) }));
    assert_eq!(outcomes(&effects, &b), [(first, Err(Refusal::Cancelled))]);
    audit(&world);
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(entry(outcomes(&effects, &b)[0].1.clone()).mode, 0o640);

    world.pass_ms(1_000);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).delegated, [DIR_ROOT]);
    world.parks(&mut b, chmod(file, 0o666));
    world.send(&mut b, Op::Session(SessionOp::Close));
    audit(&world);
    world.send(&mut a, confirm(2));
    assert_eq!(world.getattr(&mut a, file).mode, 0o640);
    assert_eq!(world.machine.clients.queue.waits().bytes, 0);
    world.sound();
}

#[test]
fn a_successor_hears_what_has_been_executed_of_what_waited() {
    let (mut world, mut a, mut b, file, dir) = alone();
    world.parks(&mut b, chmod(file, 0o600));
    world.parks(&mut b, create(dir, "g", FileKind::File));
    world.parks(&mut b, Op::View(View::Getattr { ino: dir }));
    let (done, undone) = (b.number - 2, b.number - 1);
    // The first has been executed, and its session has not heard of it; the second goes with the session.
    world.send(&mut a, confirm(1));
    let ticket = world.ticket(3);
    let record = world.sealed_open(&ticket, &[b.id]);
    let effects = world.effects(&record);
    let opened = replies(&effects, ticket.session).remove(0).1;
    let Ok(Outcome::Opened { ended, .. }) = opened.result else { panic!("opened") };
    let results: Vec<_> = ended[0].results.iter().map(|(number, reply)| (number.0, reply.result.clone())).collect();
    let [(first, Ok(Outcome::Entry(attr))), (second, Err(Refusal::Again))] = &results[..] else {
        panic!("{results:?}");
    };
    assert_eq!((*first, attr.mode, *second), (done, 0o600, undone));
    world.sound();
}

#[test]
fn an_epoch_ends_it_all_and_a_successor_hears_what_was_not_executed() {
    let (mut world, _, mut b, ..) = alone();
    world.parks(&mut b, create(ROOT, "g", FileKind::File));
    let number = b.number;
    world.begin_epoch(2);
    world.after_grace();
    assert!(world.machine.clients.queue.waiting().is_empty() && world.machine.clients.queue.queued().is_empty());
    let ticket = world.ticket(3);
    let record = world.sealed_open(&ticket, &[b.id]);
    let opened = replies(&world.effects(&record), ticket.session).remove(0).1;
    let Ok(Outcome::Opened { ended, .. }) = opened.result else { panic!("opened") };
    let result = ended[0].results.iter().find(|(of, _)| of.0 == number).map(|(_, reply)| reply.result.clone());
    assert_eq!(result, Some(Err(Refusal::Again)));
    world.sound();
}

#[test]
fn a_restart_in_the_middle_changes_nothing() {
    let (mut world, mut a, mut b, file, _) = alone();
    world.restart();
    world.parks_with(&mut b, write(file, 0, 3, 3), b"abc");
    world.parks(&mut b, chmod(file, 0o600));
    world.restart();
    audit(&world);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).granted, []);
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), 2);
    world.restart();
    world.sound();
}

#[test]
fn no_more_wait_than_there_is_room_for() {
    let (mut world, mut a, mut b, file, _) = alone();
    let payload = vec![1; 500_000];
    let mut waiting = 0;
    loop {
        let effects = world.send_with(&mut b, write(file, 0, 3, 3), &payload);
        match reply_of(&effects, &b).expect("answered").result {
            Ok(Outcome::Waiting) => waiting += 1,
            result => break assert_eq!(result, Err(Refusal::NotDelegated)),
        }
    }
    // A smaller one does not overtake it.
    let smaller = world.send_with(&mut b, write(file, 0, 3, 3), b"abc");
    assert_eq!(reply_of(&smaller, &b).expect("answered").result, Err(Refusal::NotDelegated));
    assert!(waiting > 100 && world.machine.clients.queue.waits().bytes <= 64 << 20, "{waiting}");
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), waiting);
    assert_eq!(world.machine.clients.queue.waits().bytes, 0);
}

#[test]
fn many_changes_that_wait_cost_what_comes_behind_them_nothing() {
    let (mut world, _, mut b, file, _) = alone();
    let mut ask = |ino: Ino| {
        b.number += 1;
        let record = world.sealed_request(&b, b.number, &many(ino), &[]);
        reply_of(&world.effects(&record), &b).expect("answered at once").result
    };
    for _ in 0..500 {
        assert_eq!(ask(file), Ok(Outcome::Waiting));
    }
    // To look for its inodes in all that waits would take most of a second for each of these.
    let absent = Ino::new(NAMESPACE, 999);
    for _ in 0..50 {
        assert_eq!(ask(absent), Ok(Outcome::Each(vec![Err(Refusal::Stale); 1 + Request::MAX_THEN])));
    }
}

#[test]
fn a_large_outcome_is_told_until_it_is_confirmed_and_ever_more_rarely() {
    let (mut world, mut a, mut b, file, _) = alone();
    b.number += 1;
    let record = world.sealed_request(&b, b.number, &many(file), &[]);
    assert_eq!(reply_of(&world.effects(&record), &b).expect("answered").result, Ok(Outcome::Waiting));
    let mut told = outcomes(&world.send(&mut a, confirm(1)), &b).len();
    for second in 0..40 {
        told += outcomes(&world.tick(1_000), &b).len();
        if second % 10 == 0 {
            world.send(&mut b, renew());
        }
    }
    assert!((7..=8).contains(&told), "{told} times");
}

#[test]
fn a_walk_waits_for_nobody() {
    let (mut world, mut a, mut b, _, dir) = alone();
    let listed = |world: &mut World, client: &mut Client| -> (Vec<Ino>, Vec<Ino>) {
        match world.call(client, Op::View(View::Walk { dirs: vec![ROOT], limit: 1000 })) {
            Ok(Outcome::Listings { listings, busy }) => {
                (listings.iter().map(|listing| listing.dir.ino).collect(), busy)
            }
            other => panic!("{other:?}"),
        }
    };
    let (all, busy) = ((vec![ROOT, dir], vec![]), (vec![], vec![ROOT]));
    assert_eq!(listed(&mut world, &mut b), busy, "it is delegated to another session");
    assert!(world.delegated_to(&a).contains(&DIR_ROOT), "which is not asked for it");
    world.send(&mut a, Op::Session(SessionOp::Close));
    assert_eq!(listed(&mut world, &mut b), all);
    // A change of what another has been promised, and has not confirmed.
    let mut c = world.open(2);
    world.send(&mut c, create(dir, "new", FileKind::File));
    assert_eq!(listed(&mut world, &mut c), busy);
    world.send(&mut b, confirm(1));
    assert_eq!(listed(&mut world, &mut c), all);
    world.sound();
}

/// The copy may turn out to be impossible.
#[test]
fn a_removal_that_is_entered_again_waits_for_all_before_it() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let (theirs, own) = (world.mkdir(&mut b, ROOT, "theirs"), world.mkdir(&mut b, ROOT, "own"));
    world.mkfile(&mut b, own, "f");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut a, lookup(theirs, "x")).delegated, [Promise::Dir(theirs)]);
    let seen = world.last_position();
    for op in [create(theirs, "f", FileKind::File), unlink(own, "f")] {
        let effects = world.send_again(&mut b, seen, op, &[]);
        assert_eq!(reply_of(&effects, &b).expect("told").result, Ok(Outcome::Waiting));
    }
    // It is as good as gone.
    world.parks(&mut b, lookup(own, "f"));
    world.restart();
    assert!(world.local(&mut a, create(theirs, "f", FileKind::File)).is_ok());
    let effects = world.send(&mut a, confirm(1));
    let ended = [Refusal::Exists, Refusal::NotWithoutEarlier, Refusal::Again].map(Err);
    assert_eq!(outcomes(&effects, &b), (b.number - 2..).zip(ended).collect::<Vec<_>>());
    world.sound();
}

/// One session is delegated the root, and another one still the content of a file there.
pub(super) fn directory_and_content_apart() -> (World, Client, Client, Ino) {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(DELEGABLE + 1));
    let file = world.mkfile(&mut b, ROOT, "f");
    world.parks(&mut a, lookup(ROOT, "nothing"));
    world.send(&mut b, confirm(1));
    world.send(&mut a, lookup(ROOT, "nothing"));
    world.pass_ms(1_000);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "nothing")).delegated, [DIR_ROOT]);
    assert_eq!(world.machine.clients.sessions.delegated().holder(&Promise::Content(file)), Some(b.id));
    (world, a, b, file)
}

/// An editor saves while the mount that has read the file last is silent. If that waited, the directory would be given back before it.
#[test]
fn what_was_answered_under_a_directory_is_not_overtaken_while_another_has_a_files_content() {
    let (mut world, mut a, _, file) = directory_and_content_apart();
    let mut c = world.open(1);
    let [(recall, _)] = recalls(&world.parks(&mut c, create(ROOT, "f~", FileKind::File)), &a)[..] else { panic!() };
    world.send_local(&mut a, rename((ROOT, "f"), (ROOT, "f~")));
    let effects = world.send(&mut a, confirm(recall));
    assert_eq!(outcomes(&effects, &c), [], "the name is taken, by a file whose content is another's");
    assert_eq!(world.call(&mut c, lookup(ROOT, "f")), Err(Refusal::NotFound));
    assert!(world.machine.clients.sessions.delegated().holder(&Promise::Content(file)).is_some());
    world.sound();
}

#[test]
fn what_was_answered_and_changes_anothers_content_is_done_at_once_and_asks_it_back() {
    let touch = |ino| {
        let change = AttrChange { mtime: Some(Time::from_millis(5)), ..AttrChange::default() };
        Op::Upload(Upload::Setattr { ino, change })
    };
    for change in [touch, |_| unlink(ROOT, "f")] {
        let (mut world, mut a, mut b, file) = directory_and_content_apart();
        let effects = world.send_local(&mut a, change(file));
        assert!(world.machine.clients.queue.waiting().is_empty());
        let (recall, leases) = recalls(&effects, &b).remove(0);
        assert!(leases.contains(&Promise::Content(file)));
        audit(&world);
        // It may have answered that before it heard.
        let locked = world.send_local(&mut b, try_lock(file));
        let effects = [locked, world.send(&mut b, confirm(recall))].concat();
        assert!(replies(&effects, b.id).iter().all(|(_, reply)| reply.result.is_ok()), "{effects:?}");
        let (_, reply) = replies(&effects, a.id).remove(0);
        assert!(reply.result.is_ok() && !reply.granted.contains(&Promise::Content(file)), "{reply:?}");
        world.sound();
    }
}
