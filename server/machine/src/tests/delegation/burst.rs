//! Flushes, time slices and reads without a recall.

use super::*;
use proto::message::{Burst, Envelope, Extension, PathLookup};

impl World {
    fn burst(&mut self, client: &mut Client, step: Burst) -> Vec<Effect> {
        let op = if step == Burst::Acquire { Op::View(View::Getattr { ino: ROOT }) } else { Extension::CARRIER };
        self.send_extended(client, op, Extension::Burst(step))
    }
}

/// A writer whose time slice in the root has begun, and a second session.
fn bursting() -> (World, Client, Client) {
    let mut world = World::new();
    let (mut writer, other) = (world.open(DELEGABLE), world.open(DELEGABLE + 1));
    let effects = world.burst(&mut writer, Burst::Acquire);
    assert_eq!(reply_of(&effects, &writer).unwrap().delegated, [DIR_ROOT]);
    (world, writer, other)
}

#[test]
fn a_view_runs_after_its_own_flush_and_gets_no_lease() {
    let (mut world, mut writer, mut reader) = bursting();
    for number in [1, 2] {
        let effects = world.send(&mut reader, lookup(ROOT, "new"));
        assert_eq!((recalls(&effects, &writer), reply_of(&effects, &reader)), (vec![(number, vec![])], None));
    }
    assert!(world.effects(&reader.last).is_empty(), "a resent view asks for no further flush");
    world.restart();
    assert_eq!(replies(&world.send(&mut writer, confirm(1)), reader.id).len(), 1);
    let created = world.local(&mut writer, create(ROOT, "new", FileKind::File));
    let reply = reply_of(&world.send(&mut writer, confirm(2)), &reader).unwrap();
    assert_eq!((entry(reply.result), reply.granted), (entry(created), vec![]));
    assert_eq!(world.delegated_to(&writer), [DIR_ROOT]);
    world.assert_sound();
}

#[test]
fn a_guests_deferred_view_has_the_same_outcome_after_a_restart() {
    let outcome = |is_restarted| {
        let mut world = World::at_version(crate::MACHINE_VERSION);
        let [mut lender, mut writer, mut guest, mut creator] =
            [DELEGABLE, DELEGABLE + 1, 1, 9].map(|id| world.open(id));
        let dir = world.mkdir(&mut creator, ROOT, "d");
        world.send(&mut creator, Op::Session(SessionOp::Close));
        world.send_extended(&mut writer, Op::View(View::Getattr { ino: dir }), Extension::Burst(Burst::Acquire));
        assert_eq!(world.reply(&mut lender, lookup(ROOT, "nothing")).delegated, [DIR_ROOT]);

        let path = PathLookup::new(ROOT, vec![name("d"), name("new")], 0, None);
        let request = Request::bare(Acked::default(), world.now(), Extension::CARRIER);
        let body = Envelope::new(Request { lender: Some(lender.id), ..request }, Extension::Path(Box::new(path)));
        guest.number += 1;
        let Client { namespace, number, id, .. } = guest;
        let head = Head { kind: Kind::Request, namespace, epoch: world.epoch, sender: id.0, number };
        let effects = world.effects(&seal(&guest.key, &head, &to_server(), &body, &[]).expect("small").record);
        assert_eq!((recalls(&effects, &writer), reply_of(&effects, &guest)), (vec![(1, vec![])], None));
        if is_restarted {
            world.restart();
        }
        let effects = world.send(&mut writer, confirm(1));
        (reply_of(&effects, &guest).map(|reply| reply.result), recalls(&effects, &lender))
    };
    assert_eq!(outcome(true), outcome(false));
}

#[test]
fn a_holder_that_does_not_flush_is_recalled() {
    let (mut world, writer, mut reader) = bursting();
    world.send(&mut reader, lookup(ROOT, "new"));
    assert!(recalls(&world.pass_ms(1_500), &writer).contains(&(2, vec![DIR_ROOT])));
    assert_eq!(outcomes(&world.pass_ms(LEASE_MS), &reader)[0], (1, Err(Refusal::Again)));
    world.assert_sound();
}

#[test]
fn a_view_never_runs_after_a_later_change_of_its_session() {
    let (mut world, mut writer, mut reader, _, dir) = delegated_root();
    world.expect_queued(&mut reader, lookup(dir, "new"));
    world.send(&mut writer, confirm(1));
    world.burst(&mut writer, Burst::Renew { dir: ROOT });
    for flush in 2..=5 {
        assert_eq!(recalls(&world.send(&mut reader, lookup(ROOT, "d")), &writer), [(flush, vec![])]);
        world.mkfile(&mut reader, dir, &flush.to_string());
        let effects = world.send(&mut writer, confirm(flush));
        let expected =
            if flush < 5 { (Err(Refusal::Again), vec![]) } else { (Ok(Outcome::Waiting), vec![(6, vec![DIR_ROOT])]) };
        assert_eq!((replies(&effects, reader.id).remove(0).1.result, recalls(&effects, &writer)), expected);
    }
    world.assert_sound();
}

#[test]
fn acquiring_waits_until_other_leases_are_gone() {
    let mut world = World::new();
    let (mut writer, mut reader) = (world.open(DELEGABLE), world.open(1));
    world.getattr(&mut reader, ROOT);
    let effects = world.burst(&mut writer, Burst::Acquire);
    assert_eq!((recalls(&effects, &reader), reply_of(&effects, &writer)), (vec![(1, vec![DIR_ROOT])], None));
    assert_eq!(reply_of(&world.send(&mut reader, confirm(1)), &writer).unwrap().delegated, [DIR_ROOT]);
    world.assert_sound();
}

#[test]
fn a_file_linked_in_two_directories_is_acquired_from_version_6() {
    let mut world = World::at_version(5);
    let (mut linker, mut reader) = (world.open(DELEGABLE), world.open(1));
    let (file, dir) = (world.mkfile(&mut reader, ROOT, "f"), world.mkdir(&mut reader, ROOT, "d"));
    world.entry(&mut reader, link(file, dir, "g"));
    let (getattr, acquire) = (Op::View(View::Getattr { ino: file }), Extension::Burst(Burst::Acquire));
    assert_eq!(world.call_extended(&mut linker, getattr.clone(), acquire.clone()), Err(Refusal::NotDirectory));
    assert_eq!(world.delegated_to(&linker), []);

    world.upgrade_to(6);
    let (effects, lease) = (world.send_extended(&mut linker, getattr, acquire), Lease::Inode(file));
    assert_eq!((recalls(&effects, &reader), reply_of(&effects, &linker)), (vec![(1, vec![lease])], None));
    assert_eq!(reply_of(&world.send(&mut reader, confirm(1)), &linker).unwrap().delegated, [lease]);
    let effects = world.expect_queued(&mut reader, lookup(dir, "g"));
    assert_eq!(recalls(&effects, &linker), [(1, vec![lease])]);
    world.assert_sound();
}

#[test]
fn a_second_burst_gets_the_directory_when_the_slice_is_yielded_or_expires() {
    for yields in [true, false] {
        let (mut world, mut first, mut second) = bursting();
        assert!(recalls(&world.burst(&mut second, Burst::Acquire), &first).is_empty());
        world.restart();
        let effects = if yields { world.burst(&mut first, Burst::Yield { dir: ROOT }) } else { world.pass_ms(1_500) };
        assert_eq!(recalls(&effects, &first), [(1, vec![DIR_ROOT])]);
        world.send(&mut first, confirm(1));
        assert_eq!(world.delegated_to(&second), [DIR_ROOT]);
        world.assert_sound();
    }
}

#[test]
fn a_change_outside_a_burst_recalls_at_once_and_keeps_the_directory_shared() {
    let (mut world, mut writer, mut other) = bursting();
    let effects = world.expect_queued(&mut other, create(ROOT, "new", FileKind::File));
    assert_eq!(recalls(&effects, &writer), [(1, vec![DIR_ROOT])]);
    world.send(&mut writer, confirm(1));
    let effects = world.burst(&mut writer, Burst::Acquire);
    assert_eq!(reply_of(&effects, &writer).unwrap().result, Err(Refusal::Conflict));
    world.assert_sound();
}

#[test]
fn the_extensions_need_version_3_and_fitting_requests() {
    let (mut world, _, mut client, ..) = delegated_root_in(World::at_version(2));
    let foreign = Extension::Burst(Burst::Renew { dir: Ino::root(NamespaceId(32)) });
    let misfits = [
        (unlink(ROOT, "f"), Extension::NoRecall),
        (unlink(ROOT, "f"), Extension::Burst(Burst::Acquire)),
        (Extension::CARRIER, foreign),
    ];
    for (op, extension) in misfits.clone() {
        assert_eq!(world.call_extended(&mut client, op, extension), Err(Refusal::NotUnderstood));
    }
    world.upgrade();
    for (op, extension) in misfits {
        assert_eq!(world.call_extended(&mut client, op, extension), Err(Refusal::Invalid));
    }
    let effects = world.send_extended(&mut client, lookup(ROOT, "f"), Extension::NoRecall);
    let reply = reply_of(&effects, &client).unwrap();
    assert_eq!((effects.len(), entry(reply.result).kind, reply.granted), (1, FileKind::File, vec![]));
}
