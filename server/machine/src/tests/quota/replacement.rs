//! A file that replaces another needs quota only for the difference, from machine version 9.

use super::super::audit::audit;
use super::*;
use proto::message::Assumptions;

const FULL: Result<(), Refusal> = Err(Refusal::QuotaExceeded);

/// A quota of 100 bytes, all of which the file `old` takes.
fn full() -> (World, Client, Ino) {
    let (mut world, mut client) = limited(100);
    let old = world.mkfile(&mut client, ROOT, "old");
    world.call_with(&mut client, put(old, 0, 100, false), b"abcd").expect("fits");
    (world, client, old)
}

/// Writes a part of `file`, which is to replace the file `target`.
fn build(world: &mut World, client: &mut Client, file: Ino, part: (u64, u32), target: &str) -> Result<(), Refusal> {
    let assumes = Assumptions { guards: Vec::new(), replaces: Some((ROOT, name(target))) };
    let effects = world.send_assuming(client, write(file, part.0, part.1, 1), assumes);
    reply_of(&effects, client).expect("answered at once").result.map(drop)
}

#[test]
fn a_replacement_may_be_as_large_as_the_file_that_it_frees() {
    let (mut world, mut client, old) = full();
    let (world, client) = (&mut world, &mut client);
    let new = world.mkfile(client, ROOT, "new");
    assert_eq!(build(world, client, new, (0, 60), "absent"), FULL);
    assert_eq!(build(world, client, old, (100, 1), "old"), FULL);
    assert_eq!(build(world, client, new, (0, 60), "old"), Ok(()));
    assert_eq!(build(world, client, new, (60, 41), "old"), FULL);
    assert_eq!(build(world, client, new, (60, 40), "old"), Ok(()));
    audit(world);
    world.assert_replayable();
}

#[test]
fn claims_of_replacements_at_most_double_the_usage() {
    let (mut world, mut client, _) = full();
    let (world, client) = (&mut world, &mut client);
    let [first, second] = ["first", "second"].map(|name| world.mkfile(client, ROOT, name));
    assert_eq!(build(world, client, first, (0, 100), "old"), Ok(()));
    assert_eq!(build(world, client, second, (0, 1), "old"), FULL);
}

#[test]
fn a_file_with_another_name_frees_nothing() {
    let (mut world, mut client, old) = full();
    let (world, client) = (&mut world, &mut client);
    world.call(client, link(old, ROOT, "alias")).expect("links");
    let new = world.mkfile(client, ROOT, "new");
    assert_eq!(build(world, client, new, (0, 1), "old"), FULL);
}
