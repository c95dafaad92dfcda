//! Quotas and reservations of bytes and inodes.

mod overshoot;
mod replacement;
mod xattrs;

use super::*;
use crate::limits::{Limits, limits, set_limits};
use proto::message::{Extension, Quota, Resource, XattrHow};

/// The last version at which a reservation keeps other sessions from the quota. `overshoot` tests the later rules.
const LAST_EXCLUSIVE_VERSION: u32 = 6;

fn set(world: &mut World, bytes: Option<u64>, inodes: Option<u64>) -> Vec<Effect> {
    let decision = Position { epoch: Epoch(1), partition: 0, offset: world.log.len() as u64, index: 0 };
    let quota = Quota { bytes, inodes };
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision })
}

fn reserve(keep: u64, need: u64) -> Op {
    Op::Session(SessionOp::Reserve { of: Resource::Bytes, keep, need, extra: 0, part: false })
}

fn reserved(result: Result<Outcome, Refusal>) -> (u64, bool) {
    match result {
        Ok(Outcome::Reserved { amount, more }) => (amount, more),
        other => panic!("not reserved: {other:?}"),
    }
}

fn put(ino: Ino, offset: u64, len: u32, reserved: bool) -> Op {
    match write(ino, offset, len, 4) {
        Op::Upload(Upload::Write { ino, at, pieces, .. }) => Op::Upload(Upload::Write { ino, at, pieces, reserved }),
        other => other,
    }
}

fn used(world: &mut World, client: &mut Client) -> (u64, u64) {
    match world.call(client, Op::View(View::Statfs)) {
        Ok(Outcome::Statfs { bytes_total, bytes_used, .. }) => (bytes_total, bytes_used),
        other => panic!("{other:?}"),
    }
}

/// A fixture with a quota of `bytes`, and a session that knows of it.
fn limited(bytes: u64) -> (World, Client) {
    limited_at(MACHINE_VERSION, bytes)
}

fn limited_at(version: u32, bytes: u64) -> (World, Client) {
    let mut world = World::at_version(version);
    set(&mut world, Some(bytes), None);
    let client = world.open(1);
    (world, client)
}

#[test]
fn an_unreserved_write_over_the_quota_is_refused() {
    let (mut world, mut a) = limited(100);
    let file = world.mkfile(&mut a, ROOT, "a");
    world.call_with(&mut a, put(file, 0, 60, false), b"abcd").expect("fits");
    assert_eq!(world.call_with(&mut a, put(file, 60, 41, false), b"abcd"), Err(Refusal::QuotaExceeded));
    assert_eq!(used(&mut world, &mut a), (100, 60));
    world.call_with(&mut a, put(file, 40, 60, false), b"abcd").expect("adds 40 only");
    world.call_with(&mut a, put(file, 0, 100, false), b"abcd").expect("adds nothing");
    assert_eq!(world.call_with(&mut a, put(file, 1, 100, false), b"abcd"), Err(Refusal::QuotaExceeded));
    world.entry(&mut a, truncate(file, 10));
    assert_eq!(used(&mut world, &mut a), (100, 10), "what is cut off is free at once");
    world.assert_replayable();
}

#[test]
fn a_reservation_is_exclusive_and_is_spent_by_its_write() {
    let (mut world, mut a) = limited_at(LAST_EXCLUSIVE_VERSION, 100);
    let mut b = world.open(2);
    let file = world.mkfile(&mut a, ROOT, "a");
    assert_eq!(reserved(world.call(&mut a, reserve(0, 70))), (70, false));
    assert_eq!(used(&mut world, &mut b), (100, 70));
    assert_eq!(world.call_with(&mut b, put(file, 0, 31, false), b"abcd"), Err(Refusal::QuotaExceeded));
    assert_eq!(reserved(world.call(&mut b, reserve(0, 30))), (30, false));
    assert_eq!(world.machine.activity().reserved_bytes, 100);

    world.call_with(&mut a, put(file, 0, 70, true), b"abcd").expect("was reserved");
    assert_eq!(used(&mut world, &mut a), (100, 100));
    assert_eq!(world.machine.activity().reserved_bytes, 30);
    assert_eq!(world.call_with(&mut a, put(file, 70, 1, true), b"abcd"), Err(Refusal::QuotaExceeded));
    // An overwrite adds nothing, so its reservation becomes free.
    world.send_with(&mut b, put(file, 10, 30, true), b"abcd");
    assert_eq!(used(&mut world, &mut a), (100, 70));
    world.restart();
    assert_eq!(used(&mut world, &mut a), (100, 70));
    world.assert_replayable();
    super::audit::audit(&world);
}

#[test]
fn a_clone_spends_a_reservation_from_version_6_even_if_the_quota_is_lowered() {
    let (mut world, mut a) = limited_at(5, 100);
    let (from, to) = (world.mkfile(&mut a, ROOT, "a"), world.mkfile(&mut a, ROOT, "b"));
    world.call_with(&mut a, put(from, 0, 30, false), b"abcd").expect("fits");
    assert_eq!(reserved(world.call(&mut a, reserve(0, 50))), (50, false));
    let from = proto::message::Range { ino: from, offset: 0, len: 30 };
    let clone = |to_offset| Op::Upload(Upload::Clone { from, to, to_offset });
    for op in [Extension::CARRIER, clone(0)] {
        assert_eq!(world.call_extended(&mut a, op, Extension::Reserved), Err(Refusal::NotUnderstood));
    }
    world.upgrade_to(6);
    world.call_extended(&mut a, Extension::CARRIER, Extension::Reserved).expect("is supported");
    assert_eq!(world.call_extended(&mut a, truncate(to, 1), Extension::Reserved), Err(Refusal::Invalid));
    assert_eq!(world.call(&mut a, clone(0)), Err(Refusal::QuotaExceeded), "a plain clone needs free quota");

    set(&mut world, Some(10), None);
    world.call_extended(&mut a, clone(0), Extension::Reserved).expect("was reserved");
    assert_eq!(world.machine.activity().reserved_bytes, 20);
    assert_eq!(world.call_extended(&mut a, clone(30), Extension::Reserved), Err(Refusal::QuotaExceeded));
    assert_eq!(used(&mut world, &mut a), (10, 60));
    world.assert_replayable();
}

#[test]
fn an_unused_reservation_is_recalled_when_another_session_needs_it() {
    let (mut world, mut a) = limited_at(LAST_EXCLUSIVE_VERSION, 100);
    let mut b = world.open(2);
    assert_eq!(reserved(world.call(&mut a, reserve(0, 90))), (90, false));
    let effects = world.send(&mut b, reserve(0, 20));
    assert_eq!(reserved(reply_of(&effects, &b).expect("answered").result), (0, true));
    assert_eq!(notifications(&effects, &a), [(NotificationNo(1), Notification::GiveBack(Resource::Bytes))]);
    let again = world.send(&mut b, reserve(0, 20));
    assert_eq!(notifications(&again, &a), [], "asked once as long as it has not confirmed");
    world.call(&mut a, Op::Session(SessionOp::Confirm { pushes: vec![NotificationNo(1)] })).expect("confirms");
    assert_eq!(reserved(world.call(&mut a, reserve(50, 0))), (0, false));
    assert_eq!(reserved(world.call(&mut b, reserve(0, 20))), (20, false));
    // A request that accepts a partial reservation gets the remaining quota.
    let part = Op::Session(SessionOp::Reserve { of: Resource::Bytes, keep: 20, need: 100, extra: 0, part: true });
    assert_eq!(reserved(world.call(&mut b, part)), (30, true));
    assert_eq!(used(&mut world, &mut a), (100, 100));
}

#[test]
fn an_extra_reservation_is_a_small_part_of_the_free_quota() {
    let (mut world, mut a) = limited(1000);
    let stream = Op::Session(SessionOp::Reserve { of: Resource::Bytes, keep: 0, need: 40, extra: 10_000, part: false });
    assert_eq!(reserved(world.call(&mut a, stream)), (100, false));
}

/// The log can contain a request twice.
#[test]
fn a_resent_request_reserves_once() {
    let (mut world, mut a) = limited_at(LAST_EXCLUSIVE_VERSION, 100);
    let effects = world.send(&mut a, reserve(0, 40));
    let record = a.last.clone();
    let again = world.effects(&record);
    assert_eq!(reply_of(&effects, &a), reply_of(&again, &a));
    assert_eq!(used(&mut world, &mut a), (100, 40));
}

#[test]
fn a_reservation_ends_on_close_and_passes_to_a_successor_on_expiry() {
    let (mut world, mut a) = limited_at(LAST_EXCLUSIVE_VERSION, 100);
    let mut other = world.open(2);
    let file = world.mkfile(&mut a, ROOT, "a");
    world.call(&mut other, reserve(0, 30)).expect("fits");
    world.call(&mut other, Op::Session(SessionOp::Close)).expect("closes");
    world.call(&mut a, reserve(0, 60)).expect("fits");
    // `a` expires, and another session reserves the remaining quota.
    world.pass_ms(61_000);
    let mut other = world.open(3);
    assert_eq!(used(&mut world, &mut other), (100, 60));
    assert_eq!(reserved(world.call(&mut other, reserve(0, 40))), (40, false));
    let mut successor = world.open_ticket(&world.ticket(4), &[a.id]);
    world.call_with(&mut successor, put(file, 0, 60, true), b"abcd").expect("was reserved by its predecessor");
    assert_eq!(used(&mut world, &mut other), (100, 100));
    world.restart();
    world.assert_replayable();
    super::audit::audit(&world);
}

#[test]
fn an_unclaimed_reservation_expires_with_the_uploads() {
    set_limits(Limits { quote_ms: 90_000, ..limits() });
    let (mut world, mut a) = limited_at(LAST_EXCLUSIVE_VERSION, 100);
    world.call(&mut a, reserve(0, 60)).expect("fits");
    let mut other = world.open(2);
    for (ms, left) in [(50_000, 60), (50_000, 60), (52_000, 0)] {
        world.pass_ms(ms);
        assert_eq!(used(&mut world, &mut other), (100, left));
    }
}

#[test]
fn a_session_needs_no_reservation_until_it_knows_the_quota() {
    let mut world = World::new();
    let mut a = world.open(1);
    let file = world.mkfile(&mut a, ROOT, "a");
    assert_eq!(reserved(world.call(&mut a, reserve(0, 1 << 40))), (1 << 40, false), "nothing is counted");
    let effects = set(&mut world, Some(100), None);
    assert_eq!(notifications(&effects, &a), [(NotificationNo(1), Notification::Limited(Resource::Bytes))]);
    world.call_with(&mut a, put(file, 0, 90, true), b"abcd").expect("was written before");
    // The mount has 50 more dirty bytes when it learns of the quota.
    assert_eq!(reserved(world.call(&mut a, reserve(50, 10))), (0, false));
    world.call_with(&mut a, put(file, 90, 50, true), b"abcd").expect("was written before");
    assert_eq!(world.call_with(&mut a, put(file, 140, 1, true), b"abcd"), Err(Refusal::QuotaExceeded));
    world.entry(&mut a, truncate(file, 0));
    assert_eq!(used(&mut world, &mut a), (100, 0));
    world.assert_replayable();
}

/// The predecessor expired before the quota was set, and its writes are in the journal.
#[test]
fn a_successor_needs_no_reservation_if_its_predecessor_missed_the_quota() {
    let mut world = World::new();
    let mut a = world.open(1);
    let file = world.mkfile(&mut a, ROOT, "a");
    world.pass_ms(61_000);
    set(&mut world, Some(100), None);
    let mut successor = world.open_ticket(&world.ticket(2), &[a.id]);
    world.call_with(&mut successor, put(file, 0, 300, true), b"abcd").expect("was written before");
    world.call(&mut successor, reserve(0, 0)).expect("heard of it");
    assert_eq!(world.call_with(&mut successor, put(file, 300, 1, true), b"abcd"), Err(Refusal::QuotaExceeded));
}

#[test]
fn removing_a_quota_resets_reservations() {
    let (mut world, mut a) = limited_at(LAST_EXCLUSIVE_VERSION, 100);
    let file = world.mkfile(&mut a, ROOT, "a");
    world.call(&mut a, reserve(0, 60)).expect("fits");
    set(&mut world, None, None);
    world.call_with(&mut a, put(file, 0, 500, true), b"abcd").expect("no quota");
    let effects = set(&mut world, Some(1000), None);
    assert_eq!(notifications(&effects, &a), [(NotificationNo(1), Notification::Limited(Resource::Bytes))]);
    assert_eq!(reserved(world.call(&mut a, reserve(60, 440))), (440, false));
    assert_eq!(used(&mut world, &mut a), (1000, 1000));
    let late = Position { epoch: Epoch(1), partition: 0, offset: 0, index: 0 };
    let quota = Quota { bytes: Some(1), inodes: None };
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision: late });
    assert_eq!(used(&mut world, &mut a), (1000, 1000), "an older decision that lands later is void");
}

#[test]
fn a_create_checks_the_inode_quota() {
    let mut world = World::new();
    set(&mut world, None, Some(3));
    let mut a = world.open(1);
    world.mkdir(&mut a, ROOT, "a");
    world.mkfile(&mut a, ROOT, "b");
    for kind in [FileKind::File, FileKind::Dir, FileKind::Fifo] {
        assert_eq!(world.call(&mut a, create(ROOT, "c", kind)), Err(Refusal::QuotaExceeded));
    }
    assert_eq!(world.call(&mut a, create(ROOT, "b", FileKind::File)), Err(Refusal::Exists));
    let b = world.getattr(&mut a, Ino(ROOT.0 + 2)).ino;
    world.entry(&mut a, link(b, ROOT, "c"));
    world.call(&mut a, rmdir(ROOT, "a")).expect("empty");
    world.mkfile(&mut a, ROOT, "d");
    match world.call(&mut a, Op::View(View::Statfs)) {
        Ok(Outcome::Statfs { inodes_total, inodes_used, .. }) => assert_eq!((inodes_total, inodes_used), (3, 3)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_copy_counts_what_it_adds() {
    let (mut world, mut a) = limited(100);
    let file = world.mkfile(&mut a, ROOT, "a");
    let copy = world.mkfile(&mut a, ROOT, "b");
    world.call_with(&mut a, put(file, 0, 60, false), b"abcd").expect("fits");
    let clone = |len| {
        let from = proto::message::Range { ino: file, offset: 0, len };
        Op::Upload(Upload::Clone { from, to: copy, to_offset: 0 })
    };
    assert_eq!(world.call(&mut a, clone(60)), Err(Refusal::QuotaExceeded));
    world.call(&mut a, clone(40)).expect("fits");
    world.call(&mut a, clone(40)).expect("adds nothing");
    assert_eq!(used(&mut world, &mut a), (100, 100));
}

/// The client counts the reservation as spent. Other sessions must not get that quota before the write runs.
#[test]
fn a_queued_write_keeps_its_reservation() {
    let mut world = World::new();
    set(&mut world, Some(100), None);
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    let file = world.mkfile(&mut a, ROOT, "a");
    world.call(&mut a, reserve(0, 0)).expect("has heard");
    assert_eq!(reserved(world.call(&mut b, reserve(0, 60))), (60, false));
    let effects = world.send_with(&mut b, put(file, 0, 60, true), b"abcd");
    assert_eq!(reply_of(&effects, &b).expect("answered").result, Ok(Outcome::Waiting));
    assert_eq!(reserved(world.call(&mut b, reserve(0, 0))), (0, false));
    assert_eq!(
        reserved(world.call(
            &mut a,
            Op::Session(SessionOp::Reserve { of: Resource::Bytes, keep: 0, need: 90, extra: 0, part: true })
        ))
        .0,
        40
    );
    let effects =
        world.send(&mut a, Op::Session(SessionOp::Confirm { pushes: vec![NotificationNo(1), NotificationNo(2)] }));
    let written = notifications(&effects, &b).into_iter().find_map(|(_, notification)| match notification {
        Notification::Outcome { result, .. } => Some(result),
        _ => None,
    });
    assert!(matches!(written, Some(Ok(Outcome::Entry(_)))), "{written:?}");
    world.assert_replayable();
}

/// The successor replays the refused changes, which either had a reservation or needed none.
#[test]
fn a_fenced_session_keeps_its_reservation() {
    for knows_quota in [false, true] {
        let mut world = World::new();
        let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
        let file = world.mkfile(&mut a, ROOT, "a");
        if knows_quota {
            set(&mut world, Some(100), None);
            assert_eq!(reserved(world.call(&mut a, reserve(0, 60))), (60, false));
        }
        // `a` is silent during a recall, so its delegation is revoked.
        world.send(&mut b, create(ROOT, "b", FileKind::File));
        world.pass_ms(10_000);
        if !knows_quota {
            set(&mut world, Some(100), None);
        }
        let effects = world.send_local(&mut a, create(ROOT, "x", FileKind::File));
        assert_eq!(reply_of(&effects, &a).expect("answered").result, Err(Refusal::NotDelegated));
        assert_eq!(world.call_with(&mut a, put(file, 0, 60, true), b"abcd"), Err(Refusal::NotDelegated));
        // `a` now knows of the quota, and believes that it has spent its reservation.
        world.call(&mut a, reserve(0, 0)).expect("nothing to keep");
        let other = world.mkfile(&mut b, ROOT, "c");
        let rest = if knows_quota { 40 } else { 100 };
        assert_eq!(reserved(world.call(&mut b, reserve(0, rest))), (rest, false));
        world.send_with(&mut b, put(other, 0, rest as u32, true), b"abcd");

        let mut successor = world.open_ticket(&world.ticket(4), &[a.id]);
        world.send_with(&mut successor, put(file, 0, 60, true), b"abcd");
        assert_eq!(used(&mut world, &mut b), (100, 60 + rest), "its writer was told so");
        assert_eq!(world.machine.activity().reserved_bytes, 0);
        world.call(&mut successor, reserve(0, 0)).expect("nothing to keep");
        let more = world.call_with(&mut successor, put(file, 60, 1, true), b"abcd");
        assert_eq!(more, Err(Refusal::QuotaExceeded));
        world.restart();
        world.assert_replayable();
        super::audit::audit(&world);
    }
}

fn reserve_inodes(keep: u64, need: u64) -> Op {
    Op::Session(SessionOp::Reserve { of: Resource::Inodes, keep, need, extra: 0, part: false })
}

fn make(dir: Ino, at: &str) -> Op {
    match create(dir, at, FileKind::File) {
        Op::Upload(Upload::Create { dir, name, new }) => {
            Op::Upload(Upload::Create { dir, name, new: NewInode { reserved: true, ..new } })
        }
        other => other,
    }
}

fn inodes(world: &mut World, client: &mut Client) -> (u64, u64) {
    match world.call(client, Op::View(View::Statfs)) {
        Ok(Outcome::Statfs { inodes_total, inodes_used, .. }) => (inodes_total, inodes_used),
        other => panic!("{other:?}"),
    }
}

/// A fixture with a quota of `inodes`, and two sessions that know of it.
fn with_inode_quota(inodes: u64) -> (World, Client, Client) {
    let mut world = World::at_version(LAST_EXCLUSIVE_VERSION);
    set(&mut world, None, Some(inodes));
    let (a, b) = (world.open(DELEGABLE), world.open(1));
    (world, a, b)
}

#[test]
fn an_inode_reservation_is_exclusive_and_is_spent_by_a_create() {
    let (mut world, mut a, mut b) = with_inode_quota(4);
    assert_eq!(reserved(world.call(&mut a, reserve_inodes(0, 2))), (2, false));
    assert_eq!(inodes(&mut world, &mut b), (4, 3));
    world.mkfile(&mut a, ROOT, "b");
    assert_eq!(world.call(&mut a, create(ROOT, "c", FileKind::File)), Err(Refusal::QuotaExceeded), "says no reserve");
    assert_eq!(reserved(world.call(&mut b, reserve_inodes(0, 1))), (0, true));

    world.entry(&mut a, make(ROOT, "d"));
    assert_eq!(inodes(&mut world, &mut b), (4, 4));
    // A create spends its reservation even if it is refused.
    assert_eq!(world.call(&mut a, make(ROOT, "d")), Err(Refusal::Exists));
    assert_eq!(inodes(&mut world, &mut b), (4, 3));
    assert_eq!(reserved(world.call(&mut b, reserve_inodes(0, 1))), (1, false));
    assert_eq!(world.call(&mut a, make(ROOT, "e")), Err(Refusal::QuotaExceeded), "nothing is left of what it had");
    world.restart();
    assert_eq!(inodes(&mut world, &mut b), (4, 4));
    world.assert_replayable();
    super::audit::audit(&world);
}

#[test]
fn byte_and_inode_reservations_are_independent() {
    let mut world = World::at_version(LAST_EXCLUSIVE_VERSION);
    set(&mut world, Some(100), Some(10));
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    assert_eq!(reserved(world.call(&mut a, reserve_inodes(0, 9))), (9, false));
    assert_eq!(reserved(world.call(&mut a, reserve(0, 100))), (100, false));
    let effects = world.send(&mut b, reserve_inodes(0, 1));
    assert_eq!(notifications(&effects, &a), [(NotificationNo(1), Notification::GiveBack(Resource::Inodes))]);
    let effects = world.send(&mut b, reserve(0, 1));
    assert_eq!(notifications(&effects, &a), [(NotificationNo(2), Notification::GiveBack(Resource::Bytes))]);
    assert_eq!(reserved(world.call(&mut a, reserve_inodes(4, 0))), (0, false));
    assert_eq!((inodes(&mut world, &mut b), used(&mut world, &mut b)), ((10, 5), (100, 100)));
    // Removing the inode quota drops its reservations, and keeps those of bytes.
    set(&mut world, Some(100), None);
    assert_eq!((inodes(&mut world, &mut b).1, used(&mut world, &mut b)), (1, (100, 100)));
    world.assert_replayable();
    super::audit::audit(&world);
}

/// Other sessions must not get the reserved inode before the create runs, so that it cannot be refused.
#[test]
fn a_queued_create_keeps_its_reservation() {
    let (mut world, mut a, mut b) = with_inode_quota(5);
    world.mkfile(&mut a, ROOT, "a");
    assert_eq!(reserved(world.call(&mut b, reserve_inodes(0, 2))), (2, false));
    let effects = world.send(&mut b, make(ROOT, "b"));
    assert_eq!(reply_of(&effects, &b).expect("answered").result, Ok(Outcome::Waiting));
    // The unused inode is returned, but the queued create's inode stays reserved.
    assert_eq!(reserved(world.call(&mut b, reserve_inodes(0, 0))), (0, false));
    assert_eq!(reserved(world.call(&mut a, reserve_inodes(0, 2))), (2, false));
    assert_eq!(reserved(world.call(&mut a, reserve_inodes(2, 1))).0, 0);
    let effects = world.send(&mut a, Op::Session(SessionOp::Confirm { pushes: vec![NotificationNo(1)] }));
    let made = notifications(&effects, &b).into_iter().find_map(|(_, notification)| match notification {
        Notification::Outcome { result, .. } => Some(result),
        _ => None,
    });
    assert!(matches!(made, Some(Ok(Outcome::Entry(_)))), "{made:?}");
    assert_eq!(inodes(&mut world, &mut b), (5, 5));
    world.assert_replayable();
}

#[test]
fn a_successor_inherits_an_inode_reservation() {
    let (mut world, mut a, mut other) = with_inode_quota(3);
    assert_eq!(reserved(world.call(&mut a, reserve_inodes(0, 2))), (2, false));
    world.pass_ms(61_000);
    let mut successor = world.open_ticket(&world.ticket(4), &[a.id]);
    let effects = world.send(&mut other, create(ROOT, "x", FileKind::File));
    assert!(reply_of(&effects, &other).is_none(), "that session is over as well");
    let mut other = world.open(5);
    assert_eq!(world.call(&mut other, create(ROOT, "x", FileKind::File)), Err(Refusal::QuotaExceeded));
    world.entry(&mut successor, make(ROOT, "a"));
    world.entry(&mut successor, make(ROOT, "b"));
    assert_eq!(inodes(&mut world, &mut other), (3, 3));
    world.assert_replayable();
    super::audit::audit(&world);
}

/// Only a tick can report that the disk has space again.
#[test]
fn an_idle_partition_needs_ticks_while_the_disk_is_full() {
    let mut world = World::new();
    for (disk, needs_ticks) in [(DiskSpace::Full, true), (DiskSpace::Short, false)] {
        world.append_ms += 500;
        world.server_record(ServerRecord::Tick { elapsed_ms: 500, disk });
        assert_eq!(world.machine.needs_ticks(), needs_ticks);
    }
}

#[test]
fn an_exhausted_disk_accepts_only_deletions() {
    let mut world = World::at_version(6);
    let mut a = world.open(1);
    let ino = world.mkfile(&mut a, ROOT, "a");
    world.append_ms += 500;
    world.server_record(ServerRecord::Tick { elapsed_ms: 500, disk: DiskSpace::Full });
    world.call(&mut a, rename((ROOT, "a"), (ROOT, "b"))).expect("a full disk still renames");
    world.apply_account_record(&crate::AccountRecord::Exhausted { is_exhausted: true });
    assert_eq!(world.call(&mut a, rename((ROOT, "b"), (ROOT, "c"))), Err(Refusal::NoSpace));
    world.apply_account_record(&crate::AccountRecord::Exhausted { is_exhausted: false });
    world.call(&mut a, rename((ROOT, "b"), (ROOT, "c"))).expect("renames again");
    world.apply_account_record(&crate::AccountRecord::Exhausted { is_exhausted: true });
    let change = proto::message::AttrChange { size: Some(0), ..Default::default() };
    world.call(&mut a, Op::Upload(Upload::Setattr { ino, change })).expect("truncates");
    world.call(&mut a, unlink(ROOT, "c")).expect("deletes");
    world.append_ms += 500;
    world.server_record(ServerRecord::Tick { elapsed_ms: 500, disk: DiskSpace::Enough });
    assert!(!crate::is_marked_exhausted(&mut world.kv));
}

#[test]
fn a_full_disk_accepts_only_acknowledged_writes() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(1), world.open(2));
    let file = world.mkfile(&mut a, ROOT, "a");
    let disk = |world: &mut World, disk| {
        world.append_ms += 500;
        world.server_record(ServerRecord::Tick { elapsed_ms: 500, disk })
    };
    let effects = disk(&mut world, DiskSpace::Full);
    let expected = [Notification::Limited(Resource::Bytes), Notification::Limited(Resource::Inodes)];
    let received: Vec<Notification> =
        notifications(&effects, &a).into_iter().map(|(_, notification)| notification).collect();
    assert_eq!(received, expected);
    assert!(notifications(&disk(&mut world, DiskSpace::Full), &a).is_empty(), "once");

    // The mount acknowledged these bytes before it learned of the full disk.
    assert_eq!(reserved(world.call(&mut a, reserve(60, 0))), (0, false));
    world.call_with(&mut a, put(file, 0, 60, true), b"abcd").expect("was written before");
    for op in [reserve(0, 1), put(file, 0, 1, false), put(file, 60, 1, true)] {
        assert_eq!(world.call_with(&mut a, op, b"abcd"), Err(Refusal::NoSpace));
    }
    let inode = || Op::Session(SessionOp::Reserve { of: Resource::Inodes, keep: 0, need: 1, extra: 9, part: true });
    assert_eq!(world.call(&mut b, inode()), Err(Refusal::NoSpace));
    assert_eq!(world.call(&mut b, create(ROOT, "b", FileKind::File)), Err(Refusal::NoSpace));
    // A new session is limited from the start, and removing a quota does not lift the limit.
    let mut late = world.open_ticket(&world.ticket(4), &[]);
    set(&mut world, Some(100), None);
    set(&mut world, None, None);
    assert_eq!(world.call(&mut late, create(ROOT, "c", FileKind::File)), Err(Refusal::NoSpace));
    let there = world.kv.rows.len();
    world.send(&mut a, unlink(ROOT, "a"));
    assert_ne!(world.kv.rows.len(), there, "that makes room");

    disk(&mut world, DiskSpace::Short);
    assert_eq!(reserved(world.call(&mut a, reserve(0, 1000))), (1000, false));
    assert_eq!(reserved(world.call(&mut late, inode())), (10, false));
    world.assert_replayable();
}

#[test]
fn from_version_3_a_full_disk_refuses_links_and_extended_attributes() {
    for (version, refusal) in [(2, None), (3, Some(Refusal::NoSpace))] {
        let mut world = World::at_version(version);
        let mut client = world.open(1);
        let ino = world.mkfile(&mut client, ROOT, "a");
        for _ in 0..2 {
            world.append_ms += 500;
            world.server_record(ServerRecord::Tick { elapsed_ms: 500, disk: DiskSpace::Full });
        }
        let set = Upload::SetXattr { ino, name: b"user.a".to_vec(), value: value(b"v"), how: XattrHow::Set };
        for op in [link(ino, ROOT, "b"), Op::Upload(set)] {
            assert_eq!(world.call(&mut client, op).err(), refusal);
        }
        world.call(&mut client, rename((ROOT, "a"), (ROOT, "c"))).expect("takes no space");
    }
}
