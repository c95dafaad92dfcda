//! The version-2 envelope and dump format.

use super::*;
use proto::message::{Envelope, Expected, Extension};

impl World {
    pub(super) fn send_extended(&mut self, client: &mut Client, op: Op, extension: Extension) -> Vec<Effect> {
        client.number += 1;
        let Client { namespace, number, id, .. } = *client;
        let head = Head { kind: Kind::Request, namespace, epoch: self.epoch, sender: id.0, number };
        let body = Envelope::new(Request::bare(Acked::default(), self.now(), op), extension);
        client.last = seal(&client.key, &head, &to_server(), &body, &[]).expect("small").record;
        self.effects(&client.last)
    }

    pub(super) fn call_extended(
        &mut self,
        client: &mut Client,
        op: Op,
        extension: Extension,
    ) -> Result<Outcome, Refusal> {
        let effects = self.send_extended(client, op, extension);
        reply_of(&effects, client).expect("answered at once").result
    }
}

#[test]
fn envelopes_and_the_new_dump_format_start_with_the_upgrade() {
    let mut world = World::at_version(1);
    let client = &mut world.open(1);
    assert_eq!(world.call_extended(client, Extension::CARRIER, Extension::Barrier), Err(Refusal::NotUnderstood));
    assert_eq!(world.machine.dump()[0], 2);
    world.upgrade_to(2);
    assert_eq!(world.machine.dump()[0], 3);
    world.upgrade();
    assert_eq!(world.machine.dump()[0], 4);
    world.restart();
    assert_eq!(world.call_extended(client, Extension::CARRIER, Extension::Barrier), Ok(Outcome::Done));
    assert_eq!(world.call_extended(client, unlink(ROOT, "a"), Extension::Barrier), Err(Refusal::Invalid));
    world.assert_replayable();
}

#[test]
fn a_checked_rename_replaces_only_the_expected_version() {
    let mut world = World::new();
    let client = &mut world.open(1);
    world.mkfile(client, ROOT, "new");
    let before = world.entry(client, create(ROOT, "file", FileKind::File));
    let after = entry(world.call_with(client, write(before.ino, 0, 1, 1), b"x"));
    let mut replace = |found| {
        world.call_extended(client, rename((ROOT, "new"), (ROOT, "file")), Extension::Checked(Expected::of(found)))
    };
    assert_eq!(replace(None), Err(Refusal::Conflict));
    assert_eq!(replace(Some(&before)), Err(Refusal::Conflict));
    assert!(replace(Some(&after)).is_ok());
}

#[test]
fn a_barrier_outwaits_a_dead_delegation_holder() {
    let mut world = World::new();
    let (holder, client) = (&mut world.open(DELEGABLE), &mut world.open(1));
    world.mkfile(holder, ROOT, "file");
    assert_eq!(world.call_extended(client, Extension::CARRIER, Extension::Barrier), Ok(Outcome::Waiting));
    world.restart();
    let done = Notification::Outcome { number: RequestNo(client.number), result: Ok(Outcome::Done) };
    assert!(notifications(&world.pass_ms(2 * LEASE_MS), client).iter().any(|(_, notification)| *notification == done));
}

#[test]
fn only_a_linked_tmpfile_survives_its_release() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let mut tmpfile = |kind| world.call_extended(client, create(ROOT, "ignored", kind), Extension::Tmpfile);
    assert_eq!(tmpfile(FileKind::Dir), Err(Refusal::Invalid));
    let (kept, dropped) = (entry(tmpfile(FileKind::File)).ino, entry(tmpfile(FileKind::File)).ino);
    world.restart();
    let link = Op::Upload(Upload::Link { ino: kept, dir: ROOT, name: name("kept") });
    assert_eq!(world.call(client, link.clone()), Err(Refusal::NotFound));
    let linked = entry(world.call_extended(client, link, Extension::Tmpfile));
    assert_eq!((linked.nlink, linked.parent), (1, Some(ROOT)));
    assert!(world.call(client, Op::Session(SessionOp::Release { inos: vec![kept, dropped] })).is_ok());
    assert_eq!(world.entry(client, Op::View(View::Getattr { ino: kept })), linked);
    assert_eq!(world.call(client, Op::View(View::Getattr { ino: dropped })), Err(Refusal::Stale));
    world.assert_replayable();
}

#[test]
fn a_file_linked_and_unlinked_in_one_request_is_freed_on_release() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let ino = entry(world.call_extended(client, create(ROOT, "ignored", FileKind::File), Extension::Tmpfile)).ino;
    entry(world.call_extended(client, link(ino, ROOT, "a"), Extension::Tmpfile));
    let time = world.now();
    let then = ["a", "b"].map(|name| BatchedChange { time, op: unlink(ROOT, name), payload_bytes: 0 }).into();
    let request = Request { local: true, then, ..Request::bare(Acked::default(), time, link(ino, ROOT, "b")) };
    client.number += 1;
    world.effects(&world.sealed_request(client, client.number, &request, &[]));
    assert_eq!(world.entry(client, Op::View(View::Getattr { ino })).nlink, 0, "it is still open");
    assert!(world.call(client, Op::Session(SessionOp::Release { inos: vec![ino] })).is_ok());
    assert_eq!(world.call(client, Op::View(View::Getattr { ino })), Err(Refusal::Stale));
}
