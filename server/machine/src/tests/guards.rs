//! The guards of a job's changes.

use super::*;
use proto::message::{Assumptions, Guard};

impl World {
    pub(super) fn send_assuming(&mut self, client: &mut Client, op: Op, assumes: Assumptions) -> Vec<Effect> {
        let request = Request { assumes: Some(Box::new(assumes)), ..Request::bare(Acked::default(), self.now(), op) };
        client.number += 1;
        client.last = self.sealed_request(client, client.number, &request, b"x");
        self.effects(&client.last)
    }

    fn call_guarded(&mut self, client: &mut Client, op: Op, guard: &Guard) -> Result<Outcome, Refusal> {
        let effects = self.send_assuming(client, op, vec![guard.clone()].into());
        reply_of(&effects, client).expect("answered at once").result
    }
}

fn path(names: &[&str], ino: Ino) -> Guard {
    Guard::path(ROOT, names.iter().map(|text| name(text)).collect(), ino)
}

#[test]
fn a_change_is_refused_once_a_directory_on_its_path_has_moved() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let top = world.mkdir(client, ROOT, "top");
    let dir = world.mkdir(client, top, "dir");
    world.mkfile(client, dir, "file");
    let guard = &path(&["top", "dir"], dir);

    world.call(client, rename((ROOT, "top"), (ROOT, "saved"))).unwrap();
    assert_eq!(world.call_guarded(client, unlink(dir, "file"), guard), Err(Refusal::Moved));
    let other = world.mkdir(client, ROOT, "top");
    world.mkdir(client, other, "dir");
    assert_eq!(world.call_guarded(client, unlink(dir, "file"), guard), Err(Refusal::Moved));

    assert!(world.call_guarded(client, unlink(dir, "file"), &path(&["saved", "dir"], dir)).is_ok());
    world.call(client, rmdir(top, "dir")).unwrap();
    assert_eq!(world.call_guarded(client, unlink(dir, "file"), guard), Err(Refusal::Stale));
    world.assert_replayable();
}

#[test]
fn only_the_listed_version_of_a_file_is_deleted() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let guard_for = |listed: &Attr| Guard::content_and_mtime(ROOT, name("file"), listed);
    let delete = || unlink(ROOT, "file");

    let created = world.entry(client, create(ROOT, "file", FileKind::File));
    let written = entry(world.call_with(client, write(created.ino, 0, 1, 1), b"x"));
    assert_eq!(world.call_guarded(client, delete(), &guard_for(&created)), Err(Refusal::Conflict));

    let change = AttrChange { mtime: Some(Time { secs: 7, nanos: 0 }), ..AttrChange::default() };
    let touched = world.entry(client, Op::Upload(Upload::Setattr { ino: created.ino, change }));
    assert_eq!(world.call_guarded(client, delete(), &guard_for(&written)), Err(Refusal::Conflict));

    world.call(client, link(created.ino, ROOT, "other")).unwrap();
    assert!(world.call_guarded(client, delete(), &guard_for(&touched)).is_ok());
    assert_eq!(world.call_guarded(client, delete(), &guard_for(&touched)), Err(Refusal::NotFound));
    world.mkfile(client, ROOT, "file");
    assert_eq!(world.call_guarded(client, delete(), &guard_for(&touched)), Err(Refusal::Conflict));
}

#[test]
fn a_guard_waits_for_the_rename_that_a_mount_has_completed_and_survives_a_restart() {
    let mut world = World::new();
    let mount = &mut world.open(DELEGABLE);
    let job = &mut world.open(1);
    let dir = world.mkdir(job, ROOT, "dir");
    world.mkfile(job, dir, "file");
    world.pass_ms(2 * LEASE_MS);
    assert_eq!(world.reply(mount, lookup(ROOT, "nothing")).delegated, [Lease::Dir(ROOT)]);

    let effects = world.send_assuming(job, unlink(dir, "file"), vec![path(&["dir"], dir)].into());
    assert_eq!(reply_of(&effects, job).unwrap().result, Ok(Outcome::Waiting));
    world.restart();
    world.send(mount, rename((ROOT, "dir"), (ROOT, "saved")));
    let effects = world.pass_ms(2 * LEASE_MS);
    let refused = Notification::Outcome { number: RequestNo(job.number), result: Err(Refusal::Moved) };
    assert!(notifications(&effects, job).iter().any(|(_, notification)| *notification == refused));
    world.assert_replayable();
}

#[test]
fn a_guard_is_bounded_and_reveals_nothing_of_another_namespace() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let foreign = Ino::root(NamespaceId(32));
    for guard in [Guard::path(foreign, vec![name("a")], foreign), path(&["a"], foreign)] {
        assert_eq!(world.call_guarded(client, unlink(ROOT, "a"), &guard), Err(Refusal::NotPermitted));
    }
    let long = path(&["a"; Guard::MAX_NAMES + 1], ROOT);
    assert_eq!(world.call_guarded(client, unlink(ROOT, "a"), &long), Err(Refusal::Invalid));
    assert_eq!(world.call_guarded(client, lookup(ROOT, "a"), &path(&[], ROOT)), Err(Refusal::Invalid));
}

/// A server of the previous release ignores the field, and replicas must agree.
#[test]
fn guards_count_from_the_upgrade() {
    let mut world = World::at_version(8);
    let client = &mut world.open(1);
    let dir = world.mkdir(client, ROOT, "dir");
    let wrong = &path(&["other"], dir);
    assert!(world.call_guarded(client, chmod(dir, 0o700), wrong).is_ok());
    world.upgrade();
    assert_eq!(world.call_guarded(client, chmod(dir, 0o700), wrong), Err(Refusal::Moved));
}
