//! Tests of late and reordered replies. Mounted tests cover the rest of the cache.

use super::*;
use crate::meta::pending::Effect;
use kfs_support::fixture;
use proto::message::{AttrChange, FileKind, Listed, Listing, StoredExtent};
use proto::{Epoch, SessionId};

const DIR: Ino = Ino(1);
const ELSEWHERE: Ino = Ino(2);
const FILE: Ino = Ino(7);
/// Later than the times of [`attr`].
const LATER: Time = Time { secs: 2, nanos: 0 };

/// A cache and an unexpired lease table.
struct Fixture {
    cache: Cache,
    leases: Leases,
}

fn at(offset: u64) -> Position {
    Position { epoch: Epoch(1), partition: 0, offset, index: 0 }
}

fn attr(parent: Ino) -> Attr {
    let file = fixture::file(Time { secs: 1, nanos: 0 });
    Attr { size: 8, allocated: 8, version: at(1), parent: Some(parent), has_xattrs: true, ..file }
}

fn xattrs(value: &'static [u8]) -> Xattrs {
    std::sync::Arc::new(vec![(b"user.a".to_vec(), Bytes::from_static(value))])
}

impl Fixture {
    fn new() -> Fixture {
        let setup = Fixture { cache: Cache::new(Default::default(), false), leases: Leases::default() };
        let now_ms = proto::clock::monotonic_ms();
        setup.leases.extend(now_ms, now_ms, at(1));
        setup
    }

    /// Applies a reply at log offset `offset` to the request numbered `order`.
    fn update(&self, offset: u64, order: u64, granted: &[Lease], apply: impl FnOnce(&mut CacheUpdate<'_>)) {
        let granted = self.leases.granted(at(offset), granted);
        self.cache.update_from(&self.leases, at(offset), order, &granted, &[], apply);
    }

    fn value(&self) -> Option<Bytes> {
        Some(self.cache.xattrs(&self.leases, &attr(DIR))?[0].1.clone())
    }
}

#[test]
fn extended_attributes_from_before_a_change_are_not_kept() {
    let setup = Fixture::new();
    let lease = Lease::Dir(DIR);
    setup.update(2, 1, &[lease], |update| update.attr(&attr(DIR)));
    setup.update(3, 2, &[lease], |update| update.xattrs(lease, FILE, xattrs(b"one")));
    assert_eq!(setup.value().as_deref(), Some(&b"one"[..]));
    // Request 4 sets the attribute. Its reply is processed before that of request 3, a read.
    setup.update(5, 4, &[lease], |update| {
        update.attr(&attr(DIR));
        update.xattrs_changed(FILE);
    });
    setup.update(4, 3, &[lease], |update| update.xattrs(lease, FILE, xattrs(b"one")));
    assert_eq!(setup.value(), None);
    setup.update(6, 5, &[lease], |update| update.xattrs(lease, FILE, xattrs(b"two")));
    assert_eq!(setup.value().as_deref(), Some(&b"two"[..]));
}

/// Completes a setattr of the file locally.
fn set_locally(setup: &Fixture, order: u64, change: AttrChange) {
    let effect = Effect::Set { change, time: Time { secs: 2, nanos: 0 } };
    setup.cache.locally(&setup.leases, |local| local.changed(order, FILE, effect));
}

#[test]
fn an_old_reply_with_a_pending_change_is_not_valid_under_a_new_lease() {
    let setup = Fixture::new();
    let lease = Lease::Dir(DIR);
    setup.update(2, 1, &[lease], |update| update.attr(&attr(DIR)));
    for order in [2, 3] {
        set_locally(&setup, order, AttrChange { mode: Some(0o600), ..AttrChange::default() });
    }
    // The server applies both, and another mount changes the file. Then an unrelated lookup gets a new lease.
    setup.leases.invalidate(at(5), &[lease], false);
    setup.update(7, 4, &[lease], |_| ());
    setup.update(3, 2, &[lease], |update| update.attr(&attr(DIR)));
    assert_eq!(setup.cache.attr(&setup.leases, FILE), None);
}

#[test]
fn a_late_access_notification_keeps_a_locally_set_atime() {
    let setup = Fixture::new();
    setup.update(2, 1, &[Lease::Dir(DIR)], |update| update.attr(&attr(DIR)));
    let atime = Time { secs: 0, nanos: 7 };
    set_locally(&setup, 2, AttrChange { atime: Some(atime), ..AttrChange::default() });
    setup.cache.accessed(at(3), &[(FILE, Time { secs: 9, nanos: 0 })]);
    assert_eq!(setup.cache.attr(&setup.leases, FILE).expect("is known").atime, atime);
}

#[test]
fn a_directory_has_the_time_that_the_server_has_corrected() {
    let setup = Fixture::new();
    let lease = Lease::Dir(FILE);
    let dir = Attr { kind: FileKind::Dir, ..attr(DIR) };
    setup.update(2, 1, &[lease], |update| update.attr(&dir));
    let (sent, corrected) = (Time { secs: 90, nanos: 0 }, Time { secs: 50, nanos: 0 });
    let name = Name::new(b"new").expect("is a name");
    let times = || {
        let dir = setup.cache.attr(&setup.leases, FILE).expect("is known");
        (dir.mtime, dir.ctime)
    };
    let make = |order| {
        setup.cache.locally(&setup.leases, |local| {
            local.changed(order, FILE, Effect::Entry { time: sent, links: 0 });
        });
    };
    let acknowledge = |order: u64| {
        let touched = Touched { inodes: vec![FILE], names: vec![(FILE, Cursor::of(&name))] };
        let made = Attr { ino: Ino(8), ctime: corrected, ..attr(FILE) };
        let (outcome, granted) = (Outcome::Entry(made), setup.leases.granted(at(order), &[lease]));
        let (session, payload, continued) = (None, Bytes::new(), Vec::new());
        let reply = Reply { at: at(order), stands: None, order, session, outcome, payload, granted, continued };
        setup.cache.complete_change(&setup.leases, order, &reply, &touched, |_| ());
    };
    make(3);
    assert_eq!(times(), (sent, sent));
    make(4);
    acknowledge(3);
    // The later change is still pending.
    assert_eq!(times(), (sent, sent));
    acknowledge(4);
    assert_eq!(times(), (corrected, corrected));
}

/// The listing was requested before a mkdir in the directory.
#[test]
fn a_late_listing_does_not_lower_the_link_count() {
    let setup = Fixture::new();
    let (lease, time) = (Lease::Dir(FILE), Time { secs: 2, nanos: 0 });
    let dir = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    setup.update(2, 1, &[lease], |update| update.attr(&dir));
    setup.update(5, 3, &[lease], |update| update.dir_changed(FILE, time, 1));
    setup.cache.locally(&setup.leases, |local| local.changed(4, FILE, Effect::Entry { time, links: 0 }));
    setup.update(4, 2, &[lease], |update| update.attr(&dir));
    assert_eq!(setup.cache.attr(&setup.leases, FILE).expect("is known").nlink, 3);
}

/// This mount removes the name during the lookup.
#[test]
fn a_lookup_result_does_not_show_the_ctime_of_a_later_unlink() {
    let setup = Fixture::new();
    let found = Attr { nlink: 2, parent: None, ..attr(DIR) };
    setup.update(2, 1, &[Lease::Inode(FILE)], |update| update.attr(&found));
    let change = |order, effect| setup.cache.locally(&setup.leases, |local| local.changed(order, FILE, effect));
    // The file is written before the unlink.
    let written = Time { secs: 2, nanos: 0 };
    change(2, Effect::Written { time: written });
    change(3, Effect::Unlinked { time: Time { secs: 3, nanos: 0 } });
    let (newest, _) = setup.cache.newest(&setup.leases, &found);
    assert_eq!(newest, Attr { mtime: written, ctime: written, ..found });
}

#[test]
fn a_locally_removed_directory_keeps_the_attributes_from_its_lookup() {
    let setup = Fixture::new();
    let found = Attr { kind: FileKind::Dir, ..attr(DIR) };
    setup.update(2, 1, &[Lease::Dir(FILE)], |update| update.attr(&found));
    let change = |order, effect| setup.cache.locally(&setup.leases, |local| local.changed(order, FILE, effect));
    change(2, Effect::Entry { time: LATER, links: 0 });
    change(3, Effect::Unlinked { time: Time { secs: 3, nanos: 0 } });
    assert_eq!(setup.cache.newest(&setup.leases, &found), (found, false));
}

/// The reply to a stat is processed after that of a later mkdir, and after the lease has ended.
#[test]
fn a_directory_is_not_shown_with_the_times_of_a_mkdir_and_the_links_from_before() {
    let setup = Fixture::new();
    let found = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    setup.update(2, 1, &[], |update| update.attr(&found));
    setup.update(4, 3, &[], |update| {
        update.attr(&Attr { nlink: 3, mtime: LATER, ctime: LATER, version: at(4), ..found.clone() })
    });
    assert_eq!(setup.cache.newest(&setup.leases, &found), (found, false));
}

/// The link count and mtime shown for a late reply to request 2, a stat at log offset 3.
fn late_stat(setup: &Fixture, dir: &Attr) -> (u32, Time) {
    let mut seen = dir.clone();
    setup.update(3, 2, &[], |update| update.attr_and_refresh(&mut seen));
    (seen.nlink, seen.mtime)
}

/// Other clients may have created subdirectories before the mkdir.
#[test]
fn a_mkdir_is_not_overlaid_on_unleased_attributes() {
    let setup = Fixture::new();
    let dir = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    setup.update(4, 3, &[], |update| update.attr(&dir));
    setup.update(7, 4, &[], |update| update.dir_changed(FILE, LATER, 1));
    assert_eq!(late_stat(&setup, &dir), (2, dir.mtime));
}

#[test]
fn a_local_create_is_not_overlaid_on_a_reply_that_lacks_an_earlier_mkdir() {
    let setup = Fixture::new();
    let dir = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    setup.update(2, 1, &[Lease::Dir(FILE)], |update| update.attr(&dir));
    setup.update(5, 3, &[], |update| update.dir_changed(FILE, LATER, 1));
    let created = Effect::Entry { time: Time { secs: 3, nanos: 0 }, links: 0 };
    setup.cache.locally(&setup.leases, |local| local.changed(4, FILE, created));
    assert_eq!(late_stat(&setup, &dir), (2, dir.mtime));
}

/// The old inode's attributes may lack earlier local changes that the lookup has overtaken.
#[test]
fn a_locally_replaced_name_is_looked_up_again() {
    let setup = Fixture::new();
    let name = Name::new(b"name").expect("is a name");
    setup.cache.locally(&setup.leases, |local| local.set_name(4, DIR, &name, Some((Ino(8), FileKind::File))));
    let mut found = LookupResult::Gone;
    setup.update(3, 3, &[], |update| found = update.lookup_result(DIR, &name, attr(DIR)));
    assert_eq!(found, LookupResult::Outdated(attr(DIR)));
}

/// A new subdirectory changes the link count, but not the directory's own name.
#[test]
fn a_directory_lookup_reflects_later_creates() {
    let setup = Fixture::new();
    let found = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    setup.update(2, 1, &[Lease::Dir(FILE)], |update| update.attr(&found));
    let time = Time { secs: 2, nanos: 0 };
    setup.cache.locally(&setup.leases, |local| local.changed(2, FILE, Effect::Entry { time, links: 1 }));
    let (newest, is_valid) = setup.cache.newest(&setup.leases, &found);
    assert!(is_valid);
    assert_eq!(newest, Attr { nlink: 3, mtime: time, ctime: time, ..found });
}

#[test]
fn a_reply_does_not_hide_a_later_local_setxattr() {
    let setup = Fixture::new();
    let lease = Lease::Dir(DIR);
    setup.update(2, 1, &[lease], |update| update.attr(&attr(DIR)));
    // Request 2 is the read, and request 3 the change.
    setup.cache.locally(&setup.leases, |local| {
        local.put_xattrs(&attr(DIR), xattrs(b"new"));
        let effect = Effect::Xattrs { has_xattrs: true, capability: None, time: Time { secs: 2, nanos: 0 } };
        local.changed(3, FILE, effect);
    });
    setup.update(3, 2, &[lease], |update| update.xattrs(lease, FILE, xattrs(b"old")));
    assert_eq!(setup.value().as_deref(), Some(&b"new"[..]));
}

/// A lookup reaches the log before earlier local changes that are still queued.
#[test]
fn a_lookup_reflects_local_changes_while_the_cache_is_bypassed() {
    let setup = Fixture::new();
    let (lease, name) = (Lease::Dir(DIR), Name::new(b"name").expect("is a name"));
    setup.update(2, 1, &[lease], |update| update.attr(&attr(DIR)));
    let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
    let mode = Effect::Set { change, time: Time { secs: 2, nanos: 0 } };
    setup.cache.locally(&setup.leases, |local| local.changed(4, FILE, mode));
    setup.cache.begin_change(&ChangeScope { affected: Vec::new(), any_inode: true });
    let found = |order| {
        let mut found = LookupResult::Gone;
        setup.update(3, order, &[lease], |update| found = update.lookup_result(DIR, &name, attr(DIR)));
        match found {
            LookupResult::Entry(attr) => Some(attr.mode),
            LookupResult::Gone => None,
            LookupResult::Outdated(_) => panic!("it has the names that it had"),
        }
    };
    assert_eq!(setup.cache.lookup(&setup.leases, DIR, &name), None);
    assert_eq!((found(3), found(5)), (Some(0o600), Some(0o644)));
    setup.cache.locally(&setup.leases, |local| local.set_name(6, DIR, &name, None));
    assert_eq!((found(3), found(7)), (None, Some(0o644)));
    // The change is acknowledged before the lookup returns to the program.
    setup.update(5, 4, &[lease], |update| update.attr(&Attr { mode: 0o600, ..attr(DIR) }));
    assert_eq!(found(7), Some(0o600));
}

/// The replies to a lookup and to a link that it overtook arrive together. The program must see the link, which was
/// made before the lookup.
#[test]
fn an_inode_linked_since_its_lookup_is_looked_up_again() {
    let setup = Fixture::new();
    let name = Name::new(b"name").expect("is a name");
    setup.update(5, 4, &[], |update| update.attr(&Attr { nlink: 2, parent: None, ..attr(DIR) }));
    let mut found = LookupResult::Gone;
    setup.update(4, 3, &[Lease::Dir(DIR)], |update| found = update.lookup_result(DIR, &name, attr(DIR)));
    assert_eq!(found, LookupResult::Outdated(attr(DIR)));
}

/// An open file has lost its last name, so no lease covers it.
#[test]
fn a_local_unlink_is_overlaid_on_an_earlier_reply() {
    let setup = Fixture::new();
    setup.update(2, 1, &[Lease::Dir(DIR)], |update| update.attr(&attr(DIR)));
    let unlinked = Effect::Unlinked { time: Time { secs: 2, nanos: 0 } };
    setup.cache.locally(&setup.leases, |local| local.changed(4, FILE, unlinked));
    assert_eq!(setup.cache.attr(&setup.leases, FILE), None);
    let seen = |at, order| {
        let mut seen = attr(DIR);
        setup.update(at, order, &[], |update| update.attr_and_refresh(&mut seen));
        seen.nlink
    };
    assert_eq!(seen(3, 3), 0);
    // The unlink is acknowledged before the stat returns to the program.
    let removed = Attr { nlink: 0, parent: None, ..attr(DIR) };
    setup.update(5, 4, &[], |update| update.attr(&removed));
    assert_eq!((seen(4, 5), seen(6, 5)), (0, 1));
}

/// A request for several listings overtakes queued changes in one of the directories.
#[test]
fn local_name_changes_are_overlaid_on_an_earlier_listing() {
    let setup = Fixture::new();
    let [gone, new, kept] = [b"gone", b"new!", b"kept"].map(|name| Name::new(name).expect("is a name"));
    let dir = |ino| Attr { ino, kind: FileKind::Dir, ..attr(DIR) };
    let listing = |ino| {
        let mut entries: Vec<Listed> =
            [&gone, &kept].map(|name| Listed { name: name.clone(), attr: attr(ino), target: None }).to_vec();
        entries.sort_by_key(Listed::cursor);
        Listing::new(dir(ino), entries, true)
    };
    let granted = [DIR, ELSEWHERE].map(Lease::Dir);
    setup.update(2, 1, &granted[..1], |update| update.name(DIR, &gone, Some((FILE, FileKind::File))));
    setup.cache.locally(&setup.leases, |local| {
        local.set_name(4, DIR, &gone, None);
        local.set_name(5, DIR, &new, Some((FILE, FileKind::File)));
    });
    setup
        .update(3, 3, &granted, |update| [DIR, ELSEWHERE].into_iter().for_each(|ino| update.page(None, &listing(ino))));
    let names = |dir| {
        let listing = setup.cache.listing(&setup.leases, dir, 0, 10).expect("all of it is known");
        let mut names: Vec<Name> = listing.into_iter().map(|entry| entry.name).collect();
        names.sort();
        names
    };
    assert_eq!((names(DIR), names(ELSEWHERE)), (vec![kept.clone(), new], vec![gone.clone(), kept.clone()]));
}

/// The local removal is unacknowledged, and another mount may have created the name again.
#[test]
fn a_locally_removed_name_is_unknown_under_a_new_lease() {
    let setup = Fixture::new();
    let [removed, made, other] = [b"a", b"b", b"c"].map(|name| Name::new(name).expect("is a name"));
    setup.cache.locally(&setup.leases, |local| {
        local.set_name(5, DIR, &removed, None);
        local.set_name(6, DIR, &made, Some((FILE, FileKind::File)));
    });
    let lookup = |name| setup.cache.lookup(&setup.leases, DIR, name);
    setup.update(9, 7, &[Lease::Dir(DIR)], |update| update.name(DIR, &other, None));
    assert!(matches!(lookup(&other), Some(Found::Absent)));
    assert!(lookup(&removed).is_none() && lookup(&made).is_none());
    // A listing from between the removal and the create arrives late.
    let dir = Attr { ino: DIR, kind: FileKind::Dir, ..attr(DIR) };
    let listing = Listing::new(dir, Vec::new(), true);
    setup.update(8, 5, &[Lease::Dir(DIR)], |update| update.page(None, &listing));
    assert!(matches!(lookup(&removed), Some(Found::Absent)) && matches!(lookup(&made), Some(Found::Inode(FILE))));
}

#[test]
fn extended_attributes_expire_when_their_inode_moves_to_another_lease() {
    let setup = Fixture::new();
    let (here, there) = (Lease::Dir(DIR), Lease::Dir(ELSEWHERE));
    setup.update(2, 1, &[here, there], |update| {
        update.attr(&attr(DIR));
        update.xattrs(here, FILE, xattrs(b"one"));
    });
    assert!(setup.value().is_some());
    setup.update(3, 2, &[here, there], |update| update.attr(&attr(ELSEWHERE)));
    assert_eq!(setup.value(), None);
    // They stay invalid when the inode moves back, because changes in between were not notified.
    setup.update(4, 3, &[here, there], |update| update.attr(&attr(DIR)));
    assert_eq!(setup.value(), None);
}

/// Two replies may describe different versions of a file. A cached map never mixes versions.
#[test]
fn an_extent_map_of_a_newer_version_replaces_the_cached_map() {
    let setup = Fixture::new();
    let content = Lease::Content(FILE);
    let chunk = |offset| StoredExtent {
        offset,
        len: 4,
        chunk_from: 0,
        chunk: proto::chunk::ChunkName {
            topic: proto::log::Topic::Chunks,
            epoch: Epoch(1),
            partition: 0,
            offset,
            index: 0,
            session: SessionId::default(),
            hash: [0; 32],
        },
        key: proto::chunk::WrappedKey { key_epoch: 0, wrapped: [0; proto::chunk::WrappedKey::BYTES] },
        inline: None,
    };
    let parts =
        |from: u64, to: u64| setup.cache.content(&setup.leases, FILE, from, to).map(|setup| setup.parts.is_ok());
    let one = attr(DIR);
    setup.update(2, 1, &[content], |update| update.extents(&one, 0, &[chunk(0)], false));
    assert_eq!((parts(0, 4), parts(4, 8)), (Some(true), Some(false)));
    // Another page of the same version extends the map.
    setup.update(3, 2, &[content], |update| update.extents(&one, 4, &[chunk(4)], true));
    assert_eq!(parts(0, 8), Some(true));
    // A page of a later version replaces the map.
    let other = Attr { version: at(4), ..one.clone() };
    setup.update(5, 3, &[content], |update| update.extents(&other, 4, &[chunk(4)], true));
    assert_eq!((parts(0, 4), parts(4, 8)), (Some(false), Some(true)));
    // A late page of the older version is ignored.
    setup.update(3, 2, &[content], |update| update.extents(&one, 0, &[chunk(0)], false));
    assert_eq!(parts(0, 4), Some(false));
}

#[test]
fn cached_content_is_bypassed_while_a_change_to_it_is_in_flight() {
    let setup = Fixture::new();
    let (dir, content) = (Lease::Dir(DIR), Lease::Content(FILE));
    let size = || setup.cache.content(&setup.leases, FILE, 0, 0).map(|content| content.size);
    setup.update(2, 1, &[dir, content], |update| update.extents(&attr(DIR), 0, &[], true));
    let [chmod, truncate] =
        [Lease::Inode(FILE), content].map(|lease| ChangeScope { affected: vec![lease], any_inode: false });
    setup.cache.begin_change(&chmod);
    assert_eq!(size(), Some(8));
    setup.cache.begin_change(&truncate);
    assert_eq!(size(), None, "the cache is bypassed");
    setup.cache.end_change(&truncate);
    assert_eq!(size(), Some(8));

    // A reply during the change is cached, and served afterwards.
    setup.cache.begin_change(&truncate);
    let grown = Attr { size: 9, version: at(3), ..attr(DIR) };
    setup.update(4, 3, &[dir, content], |update| update.extents(&grown, 0, &[], true));
    assert_eq!(size(), None, "the change may follow that reply");
    setup.cache.end_change(&truncate);
    assert_eq!(size(), Some(9));
}

/// A directory is created and removed locally before the server acknowledges either change.
#[test]
fn an_unlinked_inode_is_evicted_once_the_kernel_forgets_it() {
    let setup = Fixture::new();
    let (lease, name) = (Lease::Dir(FILE), Name::new(b"was there").expect("is a name"));
    let (dir, content) = (Attr { kind: FileKind::Dir, ..attr(DIR) }, Lease::Content(FILE));
    let made = |offset, order| {
        setup.update(offset, order, &[lease], |update| {
            update.created(&dir);
            update.name(FILE, &name, None);
        });
    };
    let is_known = || {
        let inner = setup.cache.inner();
        inner.attrs.contains(&FILE) || inner.dirs.contains(&FILE) || inner.maps.contains(&FILE)
    };
    made(2, 1);
    setup.cache.forgotten(FILE);
    assert!(is_known(), "it can be looked up again");

    let unlinked = Effect::Unlinked { time: Time { secs: 2, nanos: 0 } };
    setup.cache.locally(&setup.leases, |local| local.changed(2, FILE, unlinked));
    setup.cache.forgotten(FILE);
    made(3, 1);
    let removed = Attr { nlink: 0, parent: None, ..dir.clone() };
    let granted = setup.leases.granted(at(4), &[]);
    let (outcome, session, payload) = (Outcome::Removed(removed.clone()), None, Bytes::new());
    let reply = Reply { at: at(4), stands: None, order: 2, session, outcome, payload, granted, continued: Vec::new() };
    let touched = Touched { inodes: vec![FILE], names: Vec::new() };
    setup.cache.complete_change(&setup.leases, 2, &reply, &touched, |update| update.attr(&removed));
    assert!(!is_known() && setup.cache.inner().unlinked.is_empty());

    // Another task processes the reply to an earlier write, possibly after the eviction.
    setup.update(3, 1, &[lease, content], |update| {
        update.content_changed(&attr(DIR), |map| map.truncate(8));
    });
    assert!(!is_known());
}
