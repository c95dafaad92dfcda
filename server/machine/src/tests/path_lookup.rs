//! Lookups of whole paths, compared with the separate lookups that they replace.

use super::*;
use proto::message::{Extension, PathLookup};

fn path(dir: Ino, names: &str, extents: u32) -> PathLookup {
    PathLookup::new(dir, names.split_terminator('/').map(name).collect(), extents, None)
}

fn send(world: &mut World, client: &mut Client, path: PathLookup) -> Reply {
    let effects = world.send_extended(client, Extension::CARRIER, Extension::Path(Box::new(path)));
    reply_of(&effects, client).expect("a reply")
}

#[test]
fn a_path_has_the_results_and_leases_of_its_lookups() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let a = world.mkdir(client, ROOT, "a");
    let b = world.mkdir(client, a, "b");
    let file = world.mkfile(client, b, "file");
    world.entry(client, Op::Upload(Upload::Create { dir: a, name: name("link"), new: symlink(b"b") }));

    let steps = [(ROOT, "a"), (a, "b"), (b, "file")];
    let replies = steps.map(|(dir, at)| reply_of(&world.send(client, lookup(dir, at)), client).unwrap());
    let whole = send(&mut world, client, path(ROOT, "a/b/file", 0));
    assert_eq!(whole.result, replies[2].result);
    let leases = std::collections::BTreeSet::from_iter(replies.into_iter().flat_map(|reply| reply.granted));
    assert_eq!(whole.granted, Vec::from_iter(leases));
    let extents = world.call(client, Op::View(View::Extents { ino: file, from: 0, limit: 9 }));
    assert_eq!(send(&mut world, client, path(ROOT, "a/b/file", 9)).result, extents);

    for (names, found, has_target) in [("a/x/y", 1, false), ("a/b/file/x", 3, false), ("a/link/file", 2, true)] {
        let Ok(Outcome::Listing(listing)) = send(&mut world, client, path(ROOT, names, 9)).result else { panic!() };
        assert_eq!((listing.entries.len(), listing.entries[found - 1].target.is_some()), (found, has_target));
    }
    world.assert_replayable();
}

#[test]
fn a_path_needs_version_7_a_bounded_length_and_the_own_namespace() {
    let mut world = World::at_version(6);
    let client = &mut world.open(1);
    assert_eq!(send(&mut world, client, path(ROOT, "a", 0)).result, Err(Refusal::NotUnderstood));
    world.upgrade();
    for (path, refusal) in [
        (path(Ino::root(NamespaceId(32)), "a", 9), Refusal::NotPermitted),
        (path(ROOT, "", 0), Refusal::Invalid),
        (path(ROOT, &"a/".repeat(PathLookup::MAX_NAMES + 1), 0), Refusal::Invalid),
    ] {
        assert_eq!(send(&mut world, client, path).result, Err(refusal));
    }
}
