//! Requests that wait for a recall: their order, their results and the queue's limits.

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
    // The leases of `b` expire, and `a` gets the delegations of `one` and `two`.
    world.pass_ms(10_000);
    for dir in [one, two] {
        assert_eq!(world.reply(&mut a, lookup(dir, "x")).delegated, [Lease::Dir(dir)]);
    }
    world.expect_queued(&mut b, link(file, one, "g"));
    let first = b.number;
    // The chmod touches no delegation, but names the same inode as the queued link.
    let effects = world.expect_queued(&mut b, chmod(file, 0o600));
    assert_eq!(recalls(&effects, &a), []);
    // A change to another inode does not wait.
    assert!(world.call(&mut b, create(own, "h", FileKind::File)).is_ok());
    // A second directory is recalled later, but returned first.
    world.expect_queued(&mut b, create(two, "h", FileKind::File));
    let third = b.number;
    let effects = world.send(&mut a, confirm(2));
    assert_eq!(outcomes(&effects, &b).iter().map(|(number, _)| *number).collect::<Vec<u64>>(), [third]);
    audit(&world);
    let effects = world.send(&mut a, confirm(1));
    let done: Vec<(u64, u32)> =
        outcomes(&effects, &b).into_iter().map(|(number, result)| (number, entry(result).mode)).collect();
    assert_eq!(done, [(first, 0o644), (first + 1, 0o600)]);
    world.assert_sound();
}

#[test]
fn a_resumed_request_can_wait_for_another_delegation() {
    let mut world = World::new();
    let mut creator = world.open(9);
    let (one, two) = (world.mkdir(&mut creator, ROOT, "one"), world.mkdir(&mut creator, ROOT, "two"));
    let file = world.mkfile(&mut creator, ROOT, "f");
    world.send(&mut creator, Op::Session(SessionOp::Close));
    let (mut a, mut b, mut c) = (world.open(DELEGABLE), world.open(1), world.open(DELEGABLE + 1));
    assert_eq!(world.reply(&mut a, lookup(one, "nothing")).delegated, [Lease::Dir(one)]);
    assert_eq!(world.reply(&mut c, lookup(two, "nothing")).delegated, [Lease::Dir(two)]);

    let effects = world.expect_queued(&mut b, link(file, one, "g"));
    assert_eq!(recalls(&effects, &a), [(1, vec![Lease::Dir(one)])]);
    // The second link queues behind the first without running, so it recalls nothing yet.
    let effects = world.expect_queued(&mut b, link(file, two, "g"));
    assert_eq!(recalls(&effects, &c), []);
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), 1);
    assert_eq!(recalls(&effects, &c), [(1, vec![Lease::Dir(two)])]);
    audit(&world);
    let effects = world.send(&mut c, confirm(1));
    let [(number, result)] = &outcomes(&effects, &b)[..] else { panic!("{effects:?}") };
    assert_eq!((*number, entry(result.clone()).nlink), (b.number, 3));
    world.assert_sound();
}

#[test]
fn many_ready_requests_resume_over_several_transactions() {
    set_limits(Limits { waited_at_once: 2, ..limits() });
    let (mut world, mut a, mut b, file, _) = delegated_root();
    for mode in [0o600, 0o640, 0o666] {
        world.expect_queued(&mut b, chmod(file, mode));
    }
    assert_eq!(outcomes(&world.send(&mut a, confirm(1)), &b).len(), 2);
    world.assert_sound();
    assert_eq!(outcomes(&world.tick(100), &b).len(), 1);
    world.assert_sound();
}

/// The reader has a long round trip.
#[test]
fn a_directory_stays_undelegated_for_a_slow_retry() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    world.expect_queued(&mut b, lookup(dir, "x"));
    assert_eq!(outcomes(&world.send(&mut a, confirm(1)), &b), [(b.number, Err(Refusal::Again))]);
    world.pass_ms(1_500);
    let made = world.reply(&mut a, create(dir, "x", FileKind::File));
    assert!(!made.delegated.contains(&Lease::Dir(dir)), "{made:?}");
    assert!(world.call(&mut b, lookup(dir, "x")).is_ok());
    world.assert_sound();
}

#[test]
fn an_awaited_directory_is_not_delegated() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    let mut c = world.open(DELEGABLE + 1);
    world.expect_queued(&mut b, lookup(dir, "nothing"));
    world.expect_queued(&mut b, rename((ROOT, "f"), (dir, "g")));
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), 1, "the view");
    world.pass_ms(1_000);
    // Only the root still blocks the rename, but it needs `dir` too.
    let reply = world.reply(&mut c, lookup(dir, "nothing"));
    assert_eq!((reply.granted, reply.delegated), (vec![Lease::Dir(dir)], vec![]));
    let effects = world.send(&mut a, confirm(2));
    let [(number, _)] = recalls(&effects, &c)[..] else { panic!("told") };
    assert_eq!(outcomes(&world.send(&mut c, confirm(number)), &b).len(), 1);
    world.assert_sound();
}

#[test]
fn a_queued_request_ends_on_cancel_or_with_its_session() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    world.expect_queued(&mut b, chmod(file, 0o600));
    world.expect_queued(&mut b, chmod(file, 0o640));
    let first = b.number - 1;
    let effects = world.send(&mut b, Op::Session(SessionOp::Cancel { number: RequestNo(first) }));
    assert_eq!(outcomes(&effects, &b), [(first, Err(Refusal::Cancelled))]);
    audit(&world);
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(entry(outcomes(&effects, &b)[0].1.clone()).mode, 0o640);

    world.pass_ms(1_000);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).delegated, [DIR_ROOT]);
    world.expect_queued(&mut b, chmod(file, 0o666));
    world.send(&mut b, Op::Session(SessionOp::Close));
    audit(&world);
    world.send(&mut a, confirm(2));
    assert_eq!(world.getattr(&mut a, file).mode, 0o640);
    assert_eq!(world.machine.clients.queue.waits().bytes, 0);
    world.assert_sound();
}

#[test]
fn a_successor_learns_which_queued_changes_were_executed() {
    let (mut world, mut a, mut b, file, dir) = delegated_root();
    world.expect_queued(&mut b, chmod(file, 0o600));
    world.expect_queued(&mut b, create(dir, "g", FileKind::File));
    world.expect_queued(&mut b, Op::View(View::Getattr { ino: dir }));
    let (done, undone) = (b.number - 2, b.number - 1);
    // The first change runs, but its result stays unconfirmed. The second is dropped with the session.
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
    world.assert_sound();
}

#[test]
fn a_new_epoch_empties_the_queue_and_reports_unexecuted_changes() {
    let (mut world, _, mut b, ..) = delegated_root();
    world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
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
    world.assert_sound();
}

#[test]
fn queued_requests_survive_a_restart() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    world.restart();
    world.expect_queued_with(&mut b, write(file, 0, 3, 3), b"abc");
    world.expect_queued(&mut b, chmod(file, 0o600));
    world.restart();
    audit(&world);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).granted, []);
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), 2);
    world.restart();
    world.assert_sound();
}

#[test]
fn the_size_of_queued_changes_is_bounded() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    let payload = vec![1; 500_000];
    let mut waiting = 0;
    loop {
        let effects = world.send_with(&mut b, write(file, 0, 3, 3), &payload);
        match reply_of(&effects, &b).expect("answered").result {
            Ok(Outcome::Waiting) => waiting += 1,
            result => break assert_eq!(result, Err(Refusal::NotDelegated)),
        }
    }
    // A smaller write does not overtake the refused write.
    let smaller = world.send_with(&mut b, write(file, 0, 3, 3), b"abc");
    assert_eq!(reply_of(&smaller, &b).expect("answered").result, Err(Refusal::NotDelegated));
    assert!(waiting > 100 && world.machine.clients.queue.waits().bytes <= 64 << 20, "{waiting}");
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), waiting);
    assert_eq!(world.machine.clients.queue.waits().bytes, 0);
}

#[test]
fn a_long_queue_does_not_slow_unrelated_changes() {
    let (mut world, _, mut b, file, _) = delegated_root();
    let mut send_request = |ino: Ino| {
        b.number += 1;
        let record = world.sealed_request(&b, b.number, &full_batch(ino), &[]);
        reply_of(&world.effects(&record), &b).expect("answered at once").result
    };
    for _ in 0..500 {
        assert_eq!(send_request(file), Ok(Outcome::Waiting));
    }
    // Without an index, searching the queue would take most of a second for each of these requests.
    let absent = Ino::new(NAMESPACE, 999);
    for _ in 0..50 {
        assert_eq!(send_request(absent), Ok(Outcome::Each(vec![Err(Refusal::Stale); 1 + Request::MAX_THEN])));
    }
}

#[test]
fn a_large_result_is_resent_with_backoff() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    b.number += 1;
    let record = world.sealed_request(&b, b.number, &full_batch(file), &[]);
    assert_eq!(reply_of(&world.effects(&record), &b).expect("answered").result, Ok(Outcome::Waiting));
    let mut received = outcomes(&world.send(&mut a, confirm(1)), &b).len();
    for second in 0..40 {
        received += outcomes(&world.tick(1_000), &b).len();
        if second % 10 == 0 {
            world.send(&mut b, renew());
        }
    }
    assert!((7..=8).contains(&received), "{received} times");
}

#[test]
fn a_walk_waits_for_nobody() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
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
    // `c` changes a directory, and its lease holder `b` has not confirmed the invalidation.
    let mut c = world.open(2);
    world.send(&mut c, create(dir, "new", FileKind::File));
    assert_eq!(listed(&mut world, &mut c), busy);
    world.send(&mut b, confirm(1));
    assert_eq!(listed(&mut world, &mut c), all);
    world.assert_sound();
}

/// The earlier change may be the file's copy, and may be refused.
#[test]
fn a_replayed_removal_waits_for_all_earlier_changes() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let (theirs, own) = (world.mkdir(&mut b, ROOT, "theirs"), world.mkdir(&mut b, ROOT, "own"));
    world.mkfile(&mut b, own, "f");
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut a, lookup(theirs, "x")).delegated, [Lease::Dir(theirs)]);
    let seen = world.last_position();
    for op in [create(theirs, "f", FileKind::File), unlink(own, "f")] {
        let effects = world.send_replay(&mut b, seen, op, &[]);
        assert_eq!(reply_of(&effects, &b).expect("told").result, Ok(Outcome::Waiting));
    }
    // A lookup waits too, because the client considers the file deleted.
    world.expect_queued(&mut b, lookup(own, "f"));
    world.restart();
    assert!(world.local(&mut a, create(theirs, "f", FileKind::File)).is_ok());
    let effects = world.send(&mut a, confirm(1));
    let ended = [Refusal::Exists, Refusal::NotWithoutEarlier, Refusal::Again].map(Err);
    assert_eq!(outcomes(&effects, &b), (b.number - 2..).zip(ended).collect::<Vec<_>>());
    world.assert_sound();
}

/// One session holds the root's delegation, and another still holds the content delegation of a file in it.
pub(super) fn directory_and_content_apart() -> (World, Client, Client, Ino) {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(DELEGABLE + 1));
    let file = world.mkfile(&mut b, ROOT, "f");
    world.expect_queued(&mut a, lookup(ROOT, "nothing"));
    world.send(&mut b, confirm(1));
    world.send(&mut a, lookup(ROOT, "nothing"));
    world.pass_ms(1_000);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "nothing")).delegated, [DIR_ROOT]);
    assert_eq!(world.machine.clients.sessions.delegated().holder(&Lease::Content(file)), Some(b.id));
    (world, a, b, file)
}

/// An editor saves while the mount that last read the file is silent. If the rename were queued, the directory would be
/// returned before it ran.
#[test]
fn a_local_rename_does_not_wait_for_a_content_delegation() {
    let (mut world, mut a, _, file) = directory_and_content_apart();
    let mut c = world.open(1);
    let [(recall, _)] = recalls(&world.expect_queued(&mut c, create(ROOT, "f~", FileKind::File)), &a)[..] else {
        panic!()
    };
    world.send_local(&mut a, rename((ROOT, "f"), (ROOT, "f~")));
    let effects = world.send(&mut a, confirm(recall));
    assert_eq!(outcomes(&effects, &c), [], "the name is taken, by a file whose content is another's");
    assert_eq!(world.call(&mut c, lookup(ROOT, "f")), Err(Refusal::NotFound));
    assert!(world.machine.clients.sessions.delegated().holder(&Lease::Content(file)).is_some());
    world.assert_sound();
}

#[test]
fn a_local_change_runs_at_once_and_recalls_a_content_delegation() {
    let touch = |ino| {
        let change = AttrChange { mtime: Some(Time::from_millis(5)), ..AttrChange::default() };
        Op::Upload(Upload::Setattr { ino, change })
    };
    for change in [touch, |_| unlink(ROOT, "f")] {
        let (mut world, mut a, mut b, file) = directory_and_content_apart();
        let effects = world.send_local(&mut a, change(file));
        assert!(world.machine.clients.queue.waiting().is_empty());
        let (recall, leases) = recalls(&effects, &b).remove(0);
        assert!(leases.contains(&Lease::Content(file)));
        audit(&world);
        // `b` may have granted this lock locally before the recall arrived.
        let locked = world.send_local(&mut b, try_lock(file));
        let effects = [locked, world.send(&mut b, confirm(recall))].concat();
        assert!(replies(&effects, b.id).iter().all(|(_, reply)| reply.result.is_ok()), "{effects:?}");
        let (_, reply) = replies(&effects, a.id).remove(0);
        assert!(reply.result.is_ok() && !reply.granted.contains(&Lease::Content(file)), "{reply:?}");
        world.assert_sound();
    }
}
