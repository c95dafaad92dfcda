//! Writes to a new file invalidate its directory only after another session has seen the file.

use super::*;

/// `other` holds the directory's lease, and `show` runs before the creator's write. Returns whether that invalidates it.
fn write_invalidates(is_upgraded: bool, show: impl FnOnce(Ino) -> Op) -> bool {
    let mut world = if is_upgraded { World::new() } else { World::at_version(1) };
    let (mut creator, mut other) = (world.open(1), world.open(2));
    let ino = world.mkfile(&mut creator, ROOT, "new");
    let mut effects = world.send(&mut other, show(ino));
    for (number, _) in notifications(&effects, &creator) {
        effects = world.send(&mut creator, Op::Session(SessionOp::Confirm { pushes: vec![number] }));
    }
    assert!(reply_of(&effects, &other).unwrap().granted.contains(&Lease::Dir(ROOT)));
    world.restart();
    let effects = world.send_with(&mut creator, write(ino, 0, 1, 1), b"x");
    let is_invalidated = !notifications(&effects, &other).is_empty();
    assert_eq!(reply_of(&effects, &creator).is_none(), is_invalidated);
    world.assert_replayable();
    is_invalidated
}

#[test]
fn a_write_to_an_unseen_file_invalidates_nothing_from_version_2() {
    assert!(!write_invalidates(true, |_| lookup(ROOT, "absent")));
    assert!(write_invalidates(false, |_| lookup(ROOT, "absent")));
}

#[test]
fn every_reply_that_shows_the_file_ends_the_exemption() {
    let shows: [fn(Ino) -> Op; 7] = [
        |_| lookup(ROOT, "new"),
        |ino| Op::View(View::Getattr { ino }),
        |_| Op::View(View::Readdir { dir: ROOT, after: None, limit: 10 }),
        |_| Op::View(View::Walk { dirs: vec![ROOT], limit: 10 }),
        |_| Op::View(View::Lookups { dir: ROOT, names: vec![name("new")] }),
        |ino| chmod(ino, 0o600),
        |_| rename((ROOT, "new"), (ROOT, "moved")),
    ];
    for (index, show) in shows.into_iter().enumerate() {
        assert!(write_invalidates(true, show), "case {index}");
    }
}
