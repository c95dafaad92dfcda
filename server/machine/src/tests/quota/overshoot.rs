//! Allowances and the bounded overshoot of machine version 7.

use super::super::audit::audit;
use super::*;

const GIB: u64 = 1 << 30;

fn allowance(keep: u64, extra: u64) -> Op {
    Op::Session(SessionOp::Reserve { of: Resource::Bytes, keep, need: 0, extra, part: false })
}

fn whatever_is_left(need: u64) -> Op {
    Op::Session(SessionOp::Reserve { of: Resource::Bytes, keep: 0, need, extra: 0, part: true })
}

fn is_recalled(effects: &[Effect], client: &Client) -> bool {
    notifications(effects, client).iter().any(|(_, what)| *what == Notification::GiveBack(Resource::Bytes))
}

#[test]
fn an_allowance_is_half_of_the_free_quota_and_does_not_count_as_used() {
    let (mut world, mut a) = limited_at(7, 1000);
    assert_eq!(reserved(world.call(&mut a, allowance(0, 100))), (100, false));
    assert_eq!(reserved(world.call(&mut a, allowance(100, GIB))), (400, false));
    assert_eq!(reserved(world.call(&mut a, allowance(500, GIB))), (0, false));
    assert_eq!(used(&mut world, &mut a), (1000, 0));
}

#[test]
fn an_allowance_yields_to_an_unreserved_write_and_to_a_lower_quota() {
    let (mut world, mut a) = limited_at(7, 1000);
    let mut b = world.open(2);
    let file = world.mkfile(&mut b, ROOT, "b");
    world.call(&mut a, allowance(0, 400)).expect("reserves");
    assert!(!is_recalled(&world.send_with(&mut b, put(file, 0, 600, false), b"abcd"), &a));
    assert!(is_recalled(&world.send_with(&mut b, put(file, 600, 400, false), b"abcd"), &a));
    assert_eq!(used(&mut world, &mut b), (1000, 1000));

    set(&mut world, Some(2000), None);
    world.call(&mut b, allowance(0, 100)).expect("reserves");
    assert!(is_recalled(&set(&mut world, Some(1099), None), &b));
    world.assert_replayable();
}

#[test]
fn a_silent_session_blocks_nobody_and_its_writes_are_still_accepted() {
    let (mut world, mut laptop) = limited_at(7, 1000);
    let mut desktop = world.open(2);
    let file = world.mkfile(&mut laptop, ROOT, "a");
    world.call(&mut laptop, allowance(0, 500)).expect("reserves");
    assert_eq!(reserved(world.call(&mut desktop, reserve(0, 1000))), (0, true), "the laptop may still answer");
    assert_eq!(reserved(world.call(&mut desktop, whatever_is_left(2000))), (1000, false));
    world.tick(1000);
    assert_eq!(reserved(world.call(&mut desktop, reserve(0, 1000))), (1000, false));
    world.send_with(&mut desktop, put(file, 0, 1000, true), b"abcd");
    world.send_with(&mut laptop, put(file, 1000, 500, true), b"abcd");
    assert_eq!(used(&mut world, &mut desktop), (1000, 1500));
    assert_eq!(world.call_with(&mut laptop, put(file, 1500, 1, true), b"abcd"), Err(Refusal::QuotaExceeded));
    world.assert_replayable();
    audit(&world);
}

#[test]
fn no_number_of_sessions_or_claims_exceeds_the_overshoot() {
    for (quota, overshoot) in [(GIB / 2, GIB), (100 * GIB, 25 * GIB)] {
        let (mut world, _) = limited(quota);
        for number in 2..40 {
            let mut greedy = world.open(number);
            let claims = [allowance(0, u64::MAX), reserve(u64::MAX, u64::MAX), whatever_is_left(u64::MAX)];
            for claim in claims {
                world.call(&mut greedy, claim).expect("is answered");
                assert!(world.machine.activity().reserved_bytes <= quota + overshoot);
            }
        }
        assert_eq!(world.machine.activity().reserved_bytes, quota + overshoot);
    }
}

#[test]
fn a_session_that_ignores_a_new_quota_is_bounded_from_the_usage_at_that_time() {
    let mut world = World::at_version(7);
    let mut a = world.open(1);
    let file = world.mkfile(&mut a, ROOT, "a");
    let len = 1 << 19;
    world.call_with(&mut a, put(file, 0, 1 << 19, false), b"abcd").expect("is unlimited");
    set(&mut world, Some(1), None);
    let refusal = (1..100_000)
        .find_map(|number| world.call_with(&mut a, put(file, len + (number << 19), 1 << 19, true), b"abcd").err());
    assert_eq!(refusal, Some(Refusal::QuotaExceeded));
    assert_eq!(used(&mut world, &mut a).1, len + GIB);
}

#[test]
fn an_expired_reservation_is_renewed_only_as_far_as_it_fits() {
    let (mut world, mut a) = limited_at(7, 1000);
    assert!(!is_recalled(&world.send(&mut a, allowance(400, 0)), &a));
    assert_eq!(world.machine.activity().reserved_bytes, 400);
    assert!(is_recalled(&world.send(&mut a, allowance(1001, 0)), &a));
    assert_eq!(world.machine.activity().reserved_bytes, 1000);
}

#[test]
fn many_sleeping_mounts_leave_an_allowance_and_the_whole_quota() {
    const ALLOWANCE: u64 = 128 << 20;
    let (mut world, mut last) = limited_at(7, 3 * GIB);
    for number in 2..30 {
        let mut laptop = world.open(number);
        let (kept, _) = reserved(world.call(&mut laptop, allowance(0, ALLOWANCE)));
        let more = SessionOp::Reserve { of: Resource::Bytes, keep: kept, need: 1, extra: ALLOWANCE, part: false };
        world.call(&mut laptop, Op::Session(more)).expect("reserves");
    }
    assert!(reserved(world.call(&mut last, allowance(0, ALLOWANCE))).0 > 1 << 20);
    world.call(&mut last, reserve(0, 3 * GIB)).expect("recalls");
    assert_eq!(reserved(world.call(&mut last, whatever_is_left(3 * GIB))), (3 * GIB, false));
}

#[test]
fn a_session_without_its_equal_part_has_the_larger_allowances_recalled_once() {
    let (mut world, mut first) = limited(1200);
    assert_eq!(reserved(world.call(&mut first, allowance(0, GIB))).0, 600);
    let [mut second, mut third] = [2, 3].map(|number| world.open(number));
    assert!(!is_recalled(&world.send(&mut second, allowance(0, GIB)), &first), "300 is the equal part");
    let effects = world.send(&mut third, allowance(0, GIB));
    let sent = Vec::from_iter(notifications(&effects, &first).into_iter().map(|(_, what)| what));
    assert_eq!(sent, [Notification::GiveBack(Resource::Bytes), Notification::Limited(Resource::Bytes)]);
    assert!(!is_recalled(&effects, &second));
    assert!(notifications(&world.send(&mut third, allowance(150, GIB)), &first).is_empty());

    assert_eq!(reserved(world.call(&mut first, allowance(0, GIB))).0, 300);
    assert_eq!(reserved(world.call(&mut third, allowance(150, GIB))).0, 150);
    world.assert_replayable();
}
