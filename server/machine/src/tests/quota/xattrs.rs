//! Extended attributes count against the quota from machine version 5.

use super::super::audit::audit;
use super::*;

const NAME: &[u8] = b"user.a";

/// Sets an attribute that takes `bytes` of the quota.
fn set_xattr(ino: Ino, bytes: usize) -> Op {
    let value = value(&vec![0; bytes - NAME.len() - SealedValue::OVERHEAD_BYTES]);
    Op::Upload(Upload::SetXattr { ino, name: NAME.to_vec(), value, how: XattrHow::Set })
}

#[test]
fn only_growth_needs_quota() {
    let (mut world, mut a) = limited(1000);
    let (dir, file) = (world.mkdir(&mut a, ROOT, "d"), world.mkfile(&mut a, ROOT, "f"));
    world.entry(&mut a, set_xattr(dir, 600));
    assert_eq!(world.call(&mut a, set_xattr(file, 401)), Err(Refusal::QuotaExceeded));
    world.entry(&mut a, set_xattr(file, 400));
    world.entry(&mut a, set_xattr(file, 400));
    assert_eq!(world.call_with(&mut a, put(file, 0, 1, false), b"abcd"), Err(Refusal::QuotaExceeded));
    audit(&world);
    world.entry(&mut a, Op::Upload(Upload::RemoveXattr { ino: file, name: NAME.to_vec() }));
    assert_eq!(used(&mut world, &mut a).1, 600);
    world.call(&mut a, rmdir(ROOT, "d")).expect("deletes");
    assert_eq!(used(&mut world, &mut a).1, 0);
    audit(&world);
}

#[test]
fn the_upgrade_charges_in_steps_while_a_user_over_the_quota_reads_and_deletes() {
    let (mut world, mut a) = limited_at(4, 1000);
    let dirs = Vec::from_iter((0..1030).map(|number| world.mkdir(&mut a, ROOT, &number.to_string())));
    for dir in &dirs {
        world.entry(&mut a, set_xattr(*dir, 200));
    }
    assert_eq!(used(&mut world, &mut a).1, 0);
    audit(&world);

    world.upgrade_to(5);
    assert_eq!(used(&mut world, &mut a).1, 1024 * 200);
    // One pair on each side of the cursor.
    for number in [0, 1024] {
        world.call(&mut a, Op::View(View::Xattrs { ino: dirs[number] })).expect("reads");
        world.call(&mut a, rmdir(ROOT, &number.to_string())).expect("deletes");
        assert_eq!(world.call(&mut a, set_xattr(dirs[number + 1], 201)), Err(Refusal::QuotaExceeded));
        world.entry(&mut a, set_xattr(dirs[number + 1], 100));
    }
    audit(&world);
    world.restart();
    world.pass_ms(2000);
    assert_eq!(used(&mut world, &mut a).1, 1027 * 200);
    audit(&world);
    world.assert_replayable();
}

#[test]
fn calls_that_an_older_mount_has_completed_get_a_bounded_overdraft() {
    let (mut world, mut a) = limited(1000);
    for number in 0..130 {
        let op = set_xattr(world.mkdir(&mut a, ROOT, &number.to_string()), 64 << 10);
        let request = Request { local: true, ..Request::bare(Acked::default(), world.now(), op) };
        a.number += 1;
        world.effects(&world.sealed_request(&a, a.number, &request, &[]));
    }
    assert_eq!(used(&mut world, &mut a).1, 8 << 20);
    audit(&world);
}

#[test]
fn an_overdraft_stores_an_attribute_at_a_full_quota() {
    let (mut world, mut a) = limited(1000);
    let [full, dir] = ["full", "dir"].map(|name| world.mkdir(&mut a, ROOT, name));
    world.entry(&mut a, set_xattr(full, 1000));
    assert_eq!(world.call(&mut a, set_xattr(dir, 100)), Err(Refusal::QuotaExceeded));
    world.call_extended(&mut a, set_xattr(dir, 100), Extension::Overdraft).expect("overdraws");
    assert_eq!(used(&mut world, &mut a).1, 1100);
    audit(&world);
}
