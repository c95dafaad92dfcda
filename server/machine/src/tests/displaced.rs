//! Writes to open files after a `Checked` removal.

use super::audit::audit;
use super::*;
use proto::message::{Expected, Extension};

fn remove_checked(world: &mut World, client: &mut Client, dir: Ino, name: &str) -> Ino {
    let file = world.entry(client, create(dir, name, FileKind::File));
    world.call_extended(client, unlink(dir, name), Extension::Checked(Expected::of(Some(&file)))).unwrap();
    file.ino
}

#[test]
fn only_files_edited_after_a_checked_removal_return() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let outer = world.mkdir(client, ROOT, "outer");
    let dir = world.mkdir(client, outer, "inner");
    let long = "é".repeat(127);
    let [unchanged, edited @ ..] = ["a", "a", "a", &long].map(|name| remove_checked(&mut world, client, dir, name));
    let unlinked = world.mkfile(client, dir, "b");
    world.call(client, unlink(dir, "b")).unwrap();
    world.call(client, rmdir(outer, "inner")).unwrap();
    for ino in edited.into_iter().chain([unlinked]) {
        world.call_with(client, write(ino, 0, 1, 1), b"x").unwrap();
    }
    world.send(client, Op::Session(SessionOp::Close));
    audit(&world);
    world.restart();
    world.pass_ms(1500);

    let client = &mut world.open(2);
    for ino in edited {
        let attr = world.getattr(client, ino);
        assert_eq!((attr.nlink, attr.size, attr.parent, attr.mode), (1, 1, Some(outer), 0o600));
    }
    for ino in [unchanged, unlinked] {
        assert_eq!(world.call(client, Op::View(View::Getattr { ino })), Err(Refusal::Stale));
    }
    assert!(world.machine.clients.open_files.state().displaced.is_empty());
    audit(&world);
    world.assert_replayable();
}

#[test]
fn a_conflict_link_waits_for_delegations_and_ignores_a_late_release() {
    let mut world = World::new();
    let client = &mut world.open(DELEGABLE);
    let ino = remove_checked(&mut world, client, ROOT, "file");
    world.call_with(client, write(ino, 0, 1, 1), b"x").unwrap();
    let recalls = notifications(&world.pass_ms(1000), client).into_iter().map(|(number, _)| number).collect();
    assert_eq!(world.getattr(client, ino).nlink, 0);
    world.send(client, Op::Session(SessionOp::Confirm { pushes: recalls }));
    world.pass_ms(500);
    world.send(client, Op::Session(SessionOp::Release { inos: vec![ino] }));
    assert_eq!(world.getattr(client, ino).nlink, 1);
    assert!(world.machine.clients.sessions.live()[&client.id].opened.contains(&ino));
    audit(&world);
}
