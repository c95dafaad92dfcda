//! A file is deleted or truncated at once, even if it has more extents than one record may free.

use super::audit::audit;
use super::*;
use crate::limits::{Limits, limits, set_limits};
use crate::rows::{NamespaceRow, decode, namespace_key, table};

const BATCH: usize = 8;
const EXTENTS: usize = 60;

fn world() -> (World, Client) {
    set_limits(Limits { cut_at_once: BATCH, ..limits() });
    let mut world = World::new();
    let c = world.open(1);
    (world, c)
}

/// A file with [`EXTENTS`] extents of 10 bytes, each in a record of its own.
fn large(world: &mut World, c: &mut Client) -> Ino {
    let ino = world.mkfile(c, ROOT, "f");
    for number in 0..EXTENTS {
        world.call_with(c, write(ino, number as u64 * 10, 10, 5), &[number as u8 + 1; 5]).unwrap();
    }
    ino
}

fn remove(world: &mut World, c: &mut Client, ino: Ino) {
    world.call(c, unlink(ROOT, "f")).unwrap();
    world.call(c, Op::Session(SessionOp::Release { inos: vec![ino] })).unwrap();
}

fn stored(world: &World) -> usize {
    world.kv.rows.keys().filter(|key| key[0] == table::EXTENT).count()
}

fn used(world: &World) -> u64 {
    decode::<NamespaceRow>(&world.kv.rows[&namespace_key(NAMESPACE)]).bytes_used
}

/// Ticks until `left` extents remain, and asserts that each tick frees a bounded number.
fn drain(world: &mut World, left: usize) {
    while stored(world) > left {
        let before = stored(world);
        world.tick(500);
        assert!(stored(world) < before && before - stored(world) <= 2 * BATCH);
        audit(world);
    }
    // A further tick finds that no orphans remain.
    world.pass_ms(1500);
    assert!(!world.machine.has_orphans);
    audit(world);
    world.assert_replayable();
}

fn shown(world: &mut World, c: &mut Client, ino: Ino) -> Vec<(u64, u32)> {
    match world.call(c, Op::View(View::Extents { ino, from: 0, limit: 100 })) {
        Ok(Outcome::Extents { extents, end: true, .. }) => extents.iter().map(|e| (e.offset, e.len)).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_removed_file_frees_its_quota_at_once() {
    let (mut world, mut c) = world();
    let ino = large(&mut world, &mut c);
    remove(&mut world, &mut c, ino);
    assert!(stored(&world) >= EXTENTS - 3 * BATCH);
    assert_eq!(used(&world), 0);
    audit(&world);

    // The inode number cannot be reused while it has orphaned extents.
    let mut again = create(ROOT, "g", FileKind::File);
    let Op::Upload(Upload::Create { new, .. }) = &mut again else { panic!("{again:?}") };
    new.ino = Some(ino);
    assert_eq!(world.call(&mut c, again), Err(Refusal::Exists));

    // The extents are freed even without a live session.
    world.call(&mut c, Op::Session(SessionOp::Close)).unwrap();
    world.restart();
    assert!(world.machine.needs_ticks());
    drain(&mut world, 0);
}

#[test]
fn a_truncated_file_does_not_show_its_orphaned_extents() {
    let (mut world, mut c) = world();
    let ino = large(&mut world, &mut c);
    let attr = world.entry(&mut c, truncate(ino, 0));
    assert_eq!((attr.allocated, used(&world), shown(&mut world, &mut c, ino)), (0, 0, vec![]));
    audit(&world);

    // Extending the file over the orphaned range does not have to free it first.
    let before = stored(&world);
    world.call(&mut c, truncate(ino, 600)).unwrap();
    assert!(before - stored(&world) <= BATCH);
    world.call_with(&mut c, write(ino, 105, 10, 5), &[99; 5]).unwrap();
    assert_eq!((shown(&mut world, &mut c, ino), used(&world)), (vec![(105, 10)], 10));
    audit(&world);
    drain(&mut world, 1);
    assert_eq!(shown(&mut world, &mut c, ino), [(105, 10)]);
    remove(&mut world, &mut c, ino);
    assert_eq!(stored(&world), 0);
    audit(&world);
}

#[test]
fn orphaned_extents_do_not_accumulate() {
    let (mut world, mut c) = world();
    for _ in 0..10 {
        let ino = large(&mut world, &mut c);
        assert!(stored(&world) <= EXTENTS + BATCH, "{}", stored(&world));
        remove(&mut world, &mut c, ino);
    }
    drain(&mut world, 0);
}

#[test]
fn unlinked_files_are_freed_in_batches() {
    let (mut world, mut c) = world();
    let mut d = world.open(2);
    let inos: Vec<Ino> = (0..5 * BATCH).map(|number| world.mkfile(&mut c, ROOT, &format!("{number}"))).collect();
    for ino in &inos {
        world.call(&mut d, Op::View(View::Extents { ino: *ino, from: 0, limit: 1 })).unwrap();
    }
    let inodes = |world: &World| world.kv.rows.keys().filter(|key| key[0] == table::INODE).count();
    for number in 0..inos.len() {
        world.send(&mut c, unlink(ROOT, &number.to_string()));
    }
    world.pass_ms(LEASE_MS);
    world.send(&mut c, Op::Session(SessionOp::Release { inos }));
    assert_eq!(inodes(&world), 1 + 5 * BATCH, "the other one has them open");
    world.send(&mut d, Op::Session(SessionOp::Close));
    while inodes(&world) > 1 {
        let before = inodes(&world);
        assert!(world.machine.needs_ticks());
        audit(&world);
        world.tick(500);
        assert!(inodes(&world) < before && before - inodes(&world) <= BATCH);
    }
    audit(&world);
    world.assert_replayable();
}

#[test]
fn a_session_over_the_open_file_limit_keeps_its_unlinked_files() {
    set_limits(Limits { opened: 4, ..limits() });
    let mut world = World::new();
    let mut c = world.open(1);
    let inos: Vec<Ino> = (0..10).map(|number| world.mkfile(&mut c, ROOT, &format!("{number}"))).collect();
    world.call(&mut c, unlink(ROOT, "0")).unwrap();
    world.call_with(&mut c, write(inos[0], 0, 10, 5), &[1; 5]).unwrap();
    audit(&world);
    // The successor keeps the file too, until it releases it.
    let ticket = world.ticket(2);
    let mut d = world.open_ticket(&ticket, &[c.id]);
    world.call_with(&mut d, write(inos[0], 10, 10, 5), &[2; 5]).unwrap();
    world.call(&mut d, Op::Session(SessionOp::Release { inos: vec![inos[0]] })).unwrap();
    assert_eq!(world.call(&mut d, Op::View(View::Getattr { ino: inos[0] })), Err(Refusal::Stale));
    audit(&world);
    world.assert_replayable();
}
