//! Metadata reads: paged listings, attributes and extent maps.

use super::*;
use proto::message::Cursor;

fn page(world: &mut World, c: &mut Client, after: Option<Cursor>, limit: u32) -> (Vec<Name>, bool) {
    match world.call(c, Op::View(View::Readdir { dir: ROOT, after, limit })) {
        Ok(Outcome::Listing(Listing { dir, entries, end, .. })) => {
            assert_eq!(dir.ino, ROOT);
            (entries.into_iter().map(|listed| listed.name).collect(), end)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_paged_listing_has_each_entry_once() {
    let mut world = World::new();
    let mut c = world.open(1);
    for i in 0..25 {
        world.mkfile(&mut c, ROOT, &format!("file{i}"));
    }
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let (names, end) = page(&mut world, &mut c, after, 10);
        assert!(names.len() <= 10);
        after = names.last().map(Cursor::of);
        all.extend(names);
        if end {
            break;
        }
    }
    assert!(all.is_sorted_by_key(Cursor::of));
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 25);
}

#[test]
fn a_listing_fits_in_one_record() {
    let mut world = World::new();
    let mut c = world.open(1);
    for i in 0..1100 {
        world.mkdir(&mut c, ROOT, &format!("{i:0>250}"));
    }
    let effects = world.send(&mut c, Op::View(View::Readdir { dir: ROOT, after: None, limit: u32::MAX }));
    let reply = reply_of(&effects, &c).unwrap();
    assert!(rmp_serde::to_vec_named(&reply).unwrap().len() < 700_000);
    let Ok(Outcome::Listing(Listing { entries, end: false, .. })) = reply.result else { panic!() };
    assert!(entries.len() > 800, "{}", entries.len());
    // A walk fits in a record too. Only its first listing may be incomplete.
    let empty = entries[0].attr.ino;
    let listings = walk(&mut world, &mut c, &[empty, ROOT, empty], 1000);
    assert_eq!(listings.iter().map(|listing| listing.dir.ino).collect::<Vec<_>>(), [empty]);
    let listings = walk(&mut world, &mut c, &[ROOT, empty], 1000);
    assert!(listings.len() == 1 && !listings[0].end && rmp_serde::to_vec_named(&listings).unwrap().len() < 700_000);
}

#[test]
fn a_listing_includes_the_symlink_targets_that_fit() {
    let mut world = World::new();
    let mut c = world.open(1);
    world.mkfile(&mut c, ROOT, "file");
    for i in 0..40 {
        let new = symlink(&[b'a' + i; 4000]);
        world.entry(&mut c, Op::Upload(Upload::Create { dir: ROOT, name: name(&format!("long{i}")), new }));
    }
    let listings = walk(&mut world, &mut c, &[ROOT], 1000);
    let mut received = 0;
    for Listed { attr, target, .. } in &listings[0].entries {
        let Some(target) = target else { continue };
        assert_eq!(world.call(&mut c, Op::View(View::Readlink { ino: attr.ino })), Ok(Outcome::Link(target.clone())));
        received += 1;
    }
    assert!(listings[0].end && listings[0].entries.len() == 41 && (20..30).contains(&received), "{received}");
}

#[test]
fn an_extent_map_includes_inline_content() {
    let mut world = World::new();
    let mut c = world.open(1);
    let ino = world.mkfile(&mut c, ROOT, "f");
    for i in 0..100 {
        world.call_with(&mut c, write(ino, i * 10, 10, 4000), &[i as u8; 4000]).unwrap();
    }
    let (mut from, mut seen) = (0, 0);
    loop {
        let effects = world.send(&mut c, Op::View(View::Extents { ino, from, limit: 1000 }));
        let (reply, payload) = effects
            .iter()
            .find_map(|effect| match effect {
                Effect::Answer { answer: reply, payload, .. } => Some((reply.clone(), payload.clone())),
                _ => None,
            })
            .unwrap();
        assert!(payload.len() <= 256 * 1024);
        let Ok(Outcome::Extents { extents, end, .. }) = reply.result else { panic!() };
        for extent in &extents {
            let (start, len) = extent.inline.expect("small enough for the state");
            assert_eq!(&payload[start as usize..(start + len) as usize], &[seen as u8; 4000]);
            seen += 1;
            from = extent.offset + u64::from(extent.len);
        }
        if end {
            break;
        }
    }
    assert_eq!(seen, 100);
}

#[test]
fn reads_check_file_kinds_and_namespaces() {
    let mut world = World::new();
    let mut c = world.open(1);
    let file = world.mkfile(&mut c, ROOT, "f");
    let refused = [
        (View::Lookup { dir: ROOT, name: name("no") }, Refusal::NotFound),
        (View::Lookup { dir: file, name: name("no") }, Refusal::NotDirectory),
        (View::Getattr { ino: Ino::new(NAMESPACE, 99) }, Refusal::Stale),
        (View::Getattr { ino: Ino::root(NamespaceId(5)) }, Refusal::NotPermitted),
        (View::Readlink { ino: file }, Refusal::Invalid),
        (View::Extents { ino: ROOT, from: 0, limit: 1 }, Refusal::IsDirectory),
    ];
    for (view, refusal) in refused {
        assert_eq!(world.call(&mut c, Op::View(view)), Err(refusal));
    }
}

fn walk(world: &mut World, c: &mut Client, dirs: &[Ino], limit: u32) -> Vec<Listing> {
    match world.call(c, Op::View(View::Walk { dirs: dirs.to_vec(), limit })) {
        Ok(Outcome::Listings { listings, busy }) if busy.is_empty() => listings,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_walk_is_depth_first_and_matches_readdir() {
    let mut world = World::new();
    let mut c = world.open(1);
    let tops = ["a", "b", "c"].map(|top| world.mkdir(&mut c, ROOT, top));
    let inside = ["x", "y"].map(|name| world.mkdir(&mut c, tops[0], name));
    world.mkfile(&mut c, inside[1], "f");
    let file = world.mkfile(&mut c, ROOT, "f");

    // The walk skips files, missing inodes and directories of other namespaces.
    let others = [file, Ino::new(NAMESPACE, 99), Ino::root(NamespaceId(5))];
    let listings = walk(&mut world, &mut c, &[&others[..], &tops].concat(), u32::MAX);
    let order: Vec<Ino> = listings.iter().map(|listing| listing.dir.ino).collect();
    let mut sorted = inside;
    sorted.sort_by_key(|ino| listings[0].entries.iter().position(|entry| entry.attr.ino == *ino));
    assert_eq!(order, [&tops[..1], &sorted, &tops[1..]].concat());
    for listing in listings {
        let readdir = View::Readdir { dir: listing.dir.ino, after: None, limit: 1000 };
        assert_eq!(world.call(&mut c, Op::View(readdir)), Ok(Outcome::Listing(listing)));
    }
    let effects = world.send(&mut c, Op::View(View::Walk { dirs: vec![ROOT], limit: 1000 }));
    let reply = reply_of(&effects, &c).expect("it is answered at once");
    let all = [&[ROOT][..], &tops, &inside].concat();
    assert!(all.iter().all(|dir| reply.granted.contains(&Lease::Dir(*dir))), "{:?}", reply.granted);
}

#[test]
fn a_walk_stops_at_its_limit_and_can_continue() {
    let mut world = World::new();
    let mut c = world.open(1);
    let tops: Vec<Ino> = (0..10).map(|i| world.mkdir(&mut c, ROOT, &format!("top{i}"))).collect();
    for top in &tops {
        for i in 0..4 {
            world.mkfile(&mut c, *top, &format!("f{i}"));
        }
    }
    let (mut left, mut replies) = (tops.clone(), 0);
    while !left.is_empty() {
        let listings = walk(&mut world, &mut c, &left, 16);
        assert!(listings.iter().all(|listing| listing.end && listing.entries.len() == 4));
        assert_eq!(listings.len(), left.len().min(4), "five places each");
        left.drain(..listings.len());
        replies += 1;
    }
    assert_eq!(replies, 3);
    // A listing that has started is completed, even beyond the limit.
    let listings = walk(&mut world, &mut c, &[ROOT], 5);
    assert!(listings.len() == 1 && listings[0].end && listings[0].entries.len() == 10);
    assert_eq!(walk(&mut world, &mut c, &[], 5), []);
}

#[test]
fn fingerprints_come_page_by_page_and_are_of_one_directory() {
    let mut world = World::new();
    let mut c = world.open(1);
    let [dir, next] = ["d", "e"].map(|at| world.mkdir(&mut c, ROOT, at));
    world.mkfile(&mut c, next, "elsewhere");
    let mut all = ["a", "b", "c", "d"].map(|at| {
        world.mkfile(&mut c, dir, at);
        Cursor::fingerprint(Cursor::of(&name(at)).hash)
    });
    all.sort_unstable();
    for (from, page, end) in [(0, &all[..2], false), (all[1], &all[1..3], false), (all[1] + 1, &all[2..], true)] {
        let received = world.call(&mut c, Op::View(View::Fingerprints { dir, from, limit: 2 }));
        assert_eq!(received, Ok(Outcome::Fingerprints { fingerprints: page.to_vec(), end }));
    }
}

#[test]
fn a_batched_lookup_reports_whether_it_is_complete() {
    let mut world = World::new();
    let mut c = world.open(1);
    let made = ["7", "3", "1500"].map(|at| world.mkfile(&mut c, ROOT, at));
    for (count, all) in [(10, true), (2000, false)] {
        let names = (0..count).map(|number| name(&number.to_string())).collect();
        let Ok(Outcome::Listing(found)) = world.call(&mut c, Op::View(View::Lookups { dir: ROOT, names })) else {
            panic!("no listing");
        };
        let inos: Vec<Ino> = found.entries.iter().map(|entry| entry.attr.ino).collect();
        assert_eq!((inos, found.end), (vec![made[1], made[0]], all));
    }
}
