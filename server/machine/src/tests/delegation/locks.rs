//! Locks on files whose content is delegated.

use super::*;

fn wait_for_lock(ino: Ino) -> Op {
    let Op::Lock(LockOp::Lock { ino, lock, .. }) = try_lock(ino) else { unreachable!("it is a lock") };
    Op::Lock(LockOp::Lock { ino, lock, wait: true })
}

fn unlock(ino: Ino) -> Op {
    Op::Lock(LockOp::Unlock { ino, owner: LockOwner { id: 1, kind: LockKind::Process }, range: LockRange::WHOLE })
}

/// Reads a file's extent map, and returns whether that delegates its content.
fn has_content(world: &mut World, client: &mut Client, ino: Ino) -> bool {
    let looks = Op::View(View::Extents { ino, from: 0, limit: 10 });
    world.reply(client, looks).delegated.contains(&Lease::Content(ino))
}

#[test]
fn a_lock_request_waits_for_the_recall_and_then_for_the_lock() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    assert!(has_content(&mut world, &mut a, file));
    assert!(matches!(world.local(&mut a, try_lock(file)), Ok(Outcome::Locked(_))));
    let [tried, waits] = [try_lock(file), wait_for_lock(file)].map(|op| {
        world.expect_queued(&mut b, op);
        b.number
    });
    // The holder completes more lock operations before the recall arrives.
    assert_eq!(world.local(&mut a, unlock(file)), Ok(Outcome::Done));
    assert!(matches!(world.local(&mut a, try_lock(file)), Ok(Outcome::Locked(_))));
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b), [(tried, Err(Refusal::WouldBlock))]);
    audit(&world);
    assert!(!has_content(&mut world, &mut a, file), "others wait for its locks");
    let effects = world.send(&mut a, unlock(file));
    assert!(matches!(outcomes(&effects, &b)[..], [(number, Ok(Outcome::Locked(_)))] if number == waits));
    world.assert_sound();
}

#[test]
fn a_locked_file_is_not_delegated_to_another_session() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    assert!(world.reply(&mut b, try_lock(file)).result.is_ok());
    assert!(!has_content(&mut world, &mut a, file));
    assert_eq!(world.call(&mut b, unlock(file)), Ok(Outcome::Done));
    assert!(has_content(&mut world, &mut a, file));
    world.assert_sound();
}

#[test]
fn a_lock_request_cancelled_during_a_recall_gets_no_lock() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    assert!(has_content(&mut world, &mut a, file));
    world.expect_queued(&mut b, wait_for_lock(file));
    let number = RequestNo(b.number);
    let effects = world.send(&mut b, Op::Session(SessionOp::Cancel { number }));
    assert_eq!(outcomes(&effects, &b), [(number.0, Err(Refusal::Cancelled))]);
    world.send(&mut a, confirm(1));
    assert!(world.machine.clients.locks.files().is_empty());
    world.assert_sound();
}
