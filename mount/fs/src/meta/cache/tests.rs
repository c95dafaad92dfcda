//! Answers that come late, or after others. Whole mounts show the rest.

use super::*;
use crate::meta::pending::Effect;
use kfs_support::fixture;
use proto::message::{AttrChange, FileKind, Listed, Listing, StoredExtent};
use proto::{Epoch, SessionId};

const DIR: Ino = Ino(1);
const ELSEWHERE: Ino = Ino(2);
const FILE: Ino = Ino(7);
/// Than the times of [`attr`].
const LATER: Time = Time { secs: 2, nanos: 0 };

/// A cache, and promises that count.
struct Known {
    cache: Cache,
    leases: Promises,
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

impl Known {
    fn new() -> Known {
        let known = Known { cache: Cache::new(Default::default()), leases: Promises::default() };
        let now_ms = proto::clock::monotonic_ms();
        known.leases.extend(now_ms, now_ms, at(1));
        known
    }

    /// An answer that stands there to a request of that order.
    fn learn(&self, offset: u64, order: u64, granted: &[Promise], learn: impl FnOnce(&mut Lesson<'_>)) {
        let granted = self.leases.granted(at(offset), granted);
        self.cache.learn_from(&self.leases, at(offset), order, &granted, &[], learn);
    }

    fn value(&self) -> Option<Bytes> {
        Some(self.cache.xattrs(&self.leases, &attr(DIR))?[0].1.clone())
    }
}

#[test]
fn extended_attributes_from_before_a_change_are_not_kept() {
    let known = Known::new();
    let lease = Promise::Dir(DIR);
    known.learn(2, 1, &[lease], |l| l.attr(&attr(DIR)));
    known.learn(3, 2, &[lease], |l| l.xattrs(lease, FILE, xattrs(b"one")));
    assert_eq!(known.value().as_deref(), Some(&b"one"[..]));
    // Set by request 4, whose answer comes before that of request 3, which only looked.
    known.learn(5, 4, &[lease], |l| {
        l.attr(&attr(DIR));
        l.xattrs_changed(FILE);
    });
    known.learn(4, 3, &[lease], |l| l.xattrs(lease, FILE, xattrs(b"one")));
    assert_eq!(known.value(), None);
    known.learn(6, 5, &[lease], |l| l.xattrs(lease, FILE, xattrs(b"two")));
    assert_eq!(known.value().as_deref(), Some(&b"two"[..]));
}

/// Answers a change of the file's attributes here.
fn set_here(known: &Known, order: u64, change: AttrChange) {
    let effect = Effect::Set { change, time: Time { secs: 2, nanos: 0 } };
    known.cache.locally(&known.leases, |local| local.changed(order, FILE, effect));
}

#[test]
fn an_old_answer_under_a_later_own_change_does_not_count_under_a_new_promise() {
    let known = Known::new();
    let lease = Promise::Dir(DIR);
    known.learn(2, 1, &[lease], |l| l.attr(&attr(DIR)));
    for order in [2, 3] {
        set_here(&known, order, AttrChange { mode: Some(0o600), ..AttrChange::default() });
    }
    // Both are applied, and another mount changes the file; then something else in the directory is looked at.
    known.leases.broken(at(5), &[lease], false);
    known.learn(7, 4, &[lease], |_| ());
    known.learn(3, 2, &[lease], |l| l.attr(&attr(DIR)));
    assert_eq!(known.cache.attr(&known.leases, FILE), None);
}

#[test]
fn a_read_that_is_told_late_does_not_move_an_atime_that_was_set_here() {
    let known = Known::new();
    known.learn(2, 1, &[Promise::Dir(DIR)], |l| l.attr(&attr(DIR)));
    let atime = Time { secs: 0, nanos: 7 };
    set_here(&known, 2, AttrChange { atime: Some(atime), ..AttrChange::default() });
    known.cache.accessed(at(3), &[(FILE, Time { secs: 9, nanos: 0 })]);
    assert_eq!(known.cache.attr(&known.leases, FILE).expect("is known").atime, atime);
}

#[test]
fn a_directory_has_the_time_that_the_server_has_corrected() {
    let known = Known::new();
    let lease = Promise::Dir(FILE);
    let dir = Attr { kind: FileKind::Dir, ..attr(DIR) };
    known.learn(2, 1, &[lease], |l| l.attr(&dir));
    let (sent, corrected) = (Time { secs: 90, nanos: 0 }, Time { secs: 50, nanos: 0 });
    let name = Name::new(b"new").expect("is a name");
    let times = || {
        let dir = known.cache.attr(&known.leases, FILE).expect("is known");
        (dir.mtime, dir.ctime)
    };
    let make = |order| {
        known.cache.locally(&known.leases, |local| {
            local.changed(order, FILE, Effect::Entry { time: sent, links: 0 });
        });
    };
    let answered = |order: u64| {
        let touched = Touched { inodes: vec![FILE], names: vec![(FILE, Cursor::of(&name))] };
        let made = Attr { ino: Ino(8), ctime: corrected, ..attr(FILE) };
        let (outcome, granted) = (Outcome::Entry(made), known.leases.granted(at(order), &[lease]));
        let (session, payload, continued) = (None, Bytes::new(), Vec::new());
        let reply = Reply { at: at(order), stands: None, order, session, outcome, payload, granted, continued };
        known.cache.settle(&known.leases, order, &reply, &touched, |_| ());
    };
    make(3);
    assert_eq!(times(), (sent, sent));
    make(4);
    answered(3);
    // What came after it is not answered for.
    assert_eq!(times(), (sent, sent));
    answered(4);
    assert_eq!(times(), (corrected, corrected));
}

/// It was asked for before another directory was made there.
#[test]
fn a_listing_that_comes_late_takes_no_link_away() {
    let known = Known::new();
    let (lease, time) = (Promise::Dir(FILE), Time { secs: 2, nanos: 0 });
    let dir = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    known.learn(2, 1, &[lease], |l| l.attr(&dir));
    known.learn(5, 3, &[lease], |l| l.dir_changed(FILE, time, 1));
    known.cache.locally(&known.leases, |local| local.changed(4, FILE, Effect::Entry { time, links: 0 }));
    known.learn(4, 2, &[lease], |l| l.attr(&dir));
    assert_eq!(known.cache.attr(&known.leases, FILE).expect("is known").nlink, 3);
}

/// Found under a name that was taken away here meanwhile.
#[test]
fn what_was_found_is_not_shown_with_the_time_at_which_it_lost_its_name() {
    let known = Known::new();
    let found = Attr { nlink: 2, parent: None, ..attr(DIR) };
    known.learn(2, 1, &[Promise::Inode(FILE)], |l| l.attr(&found));
    let change = |order, effect| known.cache.locally(&known.leases, |local| local.changed(order, FILE, effect));
    // It was written first, while it had its name.
    let written = Time { secs: 2, nanos: 0 };
    change(2, Effect::Written { time: written });
    change(3, Effect::Unlinked { time: Time { secs: 3, nanos: 0 } });
    let (newest, _) = known.cache.newest(&known.leases, &found);
    assert_eq!(newest, Attr { mtime: written, ctime: written, ..found });
}

#[test]
fn a_directory_that_was_emptied_and_removed_here_is_shown_as_it_was_found() {
    let known = Known::new();
    let found = Attr { kind: FileKind::Dir, ..attr(DIR) };
    known.learn(2, 1, &[Promise::Dir(FILE)], |l| l.attr(&found));
    let change = |order, effect| known.cache.locally(&known.leases, |local| local.changed(order, FILE, effect));
    change(2, Effect::Entry { time: LATER, links: 0 });
    change(3, Effect::Unlinked { time: Time { secs: 3, nanos: 0 } });
    assert_eq!(known.cache.newest(&known.leases, &found), (found, false));
}

/// The answer to a stat comes after that to a later mkdir, and after the lease (seed 1205083 of `sim-many`).
#[test]
fn a_directory_is_not_shown_with_the_times_of_a_mkdir_and_the_links_from_before() {
    let known = Known::new();
    let found = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    known.learn(2, 1, &[], |l| l.attr(&found));
    known.learn(4, 3, &[], |l| l.attr(&Attr { nlink: 3, mtime: LATER, ctime: LATER, version: at(4), ..found.clone() }));
    assert_eq!(known.cache.newest(&known.leases, &found), (found, false));
}

/// What a late answer to the second request, a stat that stands at 3, is shown as.
fn seen_late(known: &Known, dir: &Attr) -> (u32, Time) {
    let mut seen = dir.clone();
    known.learn(3, 2, &[], |l| l.seen(&mut seen));
    (seen.nlink, seen.mtime)
}

/// Others may have made directories before it.
#[test]
fn an_own_mkdir_is_not_put_over_what_nothing_is_promised_of() {
    let known = Known::new();
    let dir = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    known.learn(4, 3, &[], |l| l.attr(&dir));
    known.learn(7, 4, &[], |l| l.dir_changed(FILE, LATER, 1));
    assert_eq!(seen_late(&known, &dir), (2, dir.mtime));
}

#[test]
fn what_was_made_here_is_not_put_over_an_answer_that_lacks_a_mkdir_before_it() {
    let known = Known::new();
    let dir = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    known.learn(2, 1, &[Promise::Dir(FILE)], |l| l.attr(&dir));
    known.learn(5, 3, &[], |l| l.dir_changed(FILE, LATER, 1));
    let created = Effect::Entry { time: Time { secs: 3, nanos: 0 }, links: 0 };
    known.cache.locally(&known.leases, |local| local.changed(4, FILE, created));
    assert_eq!(seen_late(&known, &dir), (2, dir.mtime));
}

/// What it was of may lack changes that were made here before the lookup, which has overtaken them.
#[test]
fn a_name_that_was_given_to_another_inode_here_is_looked_up_again() {
    let known = Known::new();
    let name = Name::new(b"name").expect("is a name");
    known.cache.locally(&known.leases, |local| local.named(4, DIR, &name, Some((Ino(8), FileKind::File))));
    let mut found = Looked::Gone;
    known.learn(3, 3, &[], |l| found = l.found(DIR, &name, attr(DIR)));
    assert_eq!(found, Looked::Before(attr(DIR)));
}

/// A directory's links are those in it.
#[test]
fn a_directory_that_was_found_is_shown_with_what_has_been_made_in_it_since() {
    let known = Known::new();
    let found = Attr { kind: FileKind::Dir, nlink: 2, ..attr(DIR) };
    known.learn(2, 1, &[Promise::Dir(FILE)], |l| l.attr(&found));
    let time = Time { secs: 2, nanos: 0 };
    known.cache.locally(&known.leases, |local| local.changed(2, FILE, Effect::Entry { time, links: 1 }));
    let (newest, is_right) = known.cache.newest(&known.leases, &found);
    assert!(is_right);
    assert_eq!(newest, Attr { nlink: 3, mtime: time, ctime: time, ..found });
}

#[test]
fn an_answer_does_not_hide_what_was_set_here_since_its_request() {
    let known = Known::new();
    let lease = Promise::Dir(DIR);
    known.learn(2, 1, &[lease], |l| l.attr(&attr(DIR)));
    // Request 2 has looked, request 3 is the change.
    known.cache.locally(&known.leases, |local| {
        local.put_xattrs(&attr(DIR), xattrs(b"new"));
        let effect = Effect::Xattrs { has_xattrs: true, capability: None, time: Time { secs: 2, nanos: 0 } };
        local.changed(3, FILE, effect);
    });
    known.learn(3, 2, &[lease], |l| l.xattrs(lease, FILE, xattrs(b"old")));
    assert_eq!(known.value().as_deref(), Some(&b"new"[..]));
}

/// A lookup went to the log before changes that were made here earlier and wait, while the cache answers for nothing.
#[test]
fn what_is_found_has_what_was_changed_here_though_the_cache_may_not_say_so() {
    let known = Known::new();
    let (lease, name) = (Promise::Dir(DIR), Name::new(b"name").expect("is a name"));
    known.learn(2, 1, &[lease], |l| l.attr(&attr(DIR)));
    let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
    let mode = Effect::Set { change, time: Time { secs: 2, nanos: 0 } };
    known.cache.locally(&known.leases, |local| local.changed(4, FILE, mode));
    known.cache.begin_changing(&Concerned { things: Vec::new(), any_inode: true });
    let found = |order| {
        let mut found = Looked::Gone;
        known.learn(3, order, &[lease], |l| found = l.found(DIR, &name, attr(DIR)));
        match found {
            Looked::Entry(attr) => Some(attr.mode),
            Looked::Gone => None,
            Looked::Before(_) => panic!("it has the names that it had"),
        }
    };
    assert_eq!(known.cache.lookup(&known.leases, DIR, &name), None);
    assert_eq!((found(3), found(5)), (Some(0o600), Some(0o644)));
    known.cache.locally(&known.leases, |local| local.named(6, DIR, &name, None));
    assert_eq!((found(3), found(7)), (None, Some(0o644)));
    // The change is answered for while what was found is on its way to the program.
    known.learn(5, 4, &[lease], |l| l.attr(&Attr { mode: 0o600, ..attr(DIR) }));
    assert_eq!(found(7), Some(0o600));
}

/// A lookup and a link that went behind it are answered together: what the program is shown has to have the link, since that was
/// made before it looked.
#[test]
fn what_got_another_name_since_it_was_looked_up_is_looked_up_again() {
    let known = Known::new();
    let name = Name::new(b"name").expect("is a name");
    known.learn(5, 4, &[], |l| l.attr(&Attr { nlink: 2, parent: None, ..attr(DIR) }));
    let mut found = Looked::Gone;
    known.learn(4, 3, &[Promise::Dir(DIR)], |l| found = l.found(DIR, &name, attr(DIR)));
    assert_eq!(found, Looked::Before(attr(DIR)));
}

/// The same of an open file that has lost its last name: nothing is promised of it any more.
#[test]
fn a_file_that_has_lost_its_name_here_has_none_in_an_answer_from_before() {
    let known = Known::new();
    known.learn(2, 1, &[Promise::Dir(DIR)], |l| l.attr(&attr(DIR)));
    let unlinked = Effect::Unlinked { time: Time { secs: 2, nanos: 0 } };
    known.cache.locally(&known.leases, |local| local.changed(4, FILE, unlinked));
    assert_eq!(known.cache.attr(&known.leases, FILE), None);
    let seen = |at, order| {
        let mut seen = attr(DIR);
        known.learn(at, order, &[], |l| l.seen(&mut seen));
        seen.nlink
    };
    assert_eq!(seen(3, 3), 0);
    // The removal is answered for while that answer is on its way to the program.
    let removed = Attr { nlink: 0, parent: None, ..attr(DIR) };
    known.learn(5, 4, &[], |l| l.attr(&removed));
    assert_eq!((seen(4, 5), seen(6, 5)), (0, 1));
}

/// Many directories were asked for at once, and that went before changes in one of them which wait.
#[test]
fn a_listing_from_before_has_the_names_that_were_changed_here() {
    let known = Known::new();
    let [gone, new, kept] = [b"gone", b"new!", b"kept"].map(|name| Name::new(name).expect("is a name"));
    let dir = |ino| Attr { ino, kind: FileKind::Dir, ..attr(DIR) };
    let listing = |ino| {
        let mut entries: Vec<Listed> =
            [&gone, &kept].map(|name| Listed { name: name.clone(), attr: attr(ino), target: None }).to_vec();
        entries.sort_by_key(Listed::cursor);
        Listing { dir: dir(ino), entries, end: true }
    };
    let granted = [DIR, ELSEWHERE].map(Promise::Dir);
    known.learn(2, 1, &granted[..1], |l| l.name(DIR, &gone, Some((FILE, FileKind::File))));
    known.cache.locally(&known.leases, |local| {
        local.named(4, DIR, &gone, None);
        local.named(5, DIR, &new, Some((FILE, FileKind::File)));
    });
    known.learn(3, 3, &granted, |l| [DIR, ELSEWHERE].into_iter().for_each(|ino| l.page(None, &listing(ino))));
    let names = |dir| {
        let listing = known.cache.listing(&known.leases, dir, 0, 10).expect("all of it is known");
        let mut names: Vec<Name> = listing.into_iter().map(|entry| entry.name).collect();
        names.sort();
        names
    };
    assert_eq!((names(DIR), names(ELSEWHERE)), (vec![kept.clone(), new], vec![gone.clone(), kept.clone()]));
}

/// It was removed here, which has not been answered for, and another mount has made it anew since.
#[test]
fn a_name_that_others_may_have_made_since_it_was_removed_here_is_not_known_to_be_absent() {
    let known = Known::new();
    let [removed, made, other] = [b"a", b"b", b"c"].map(|name| Name::new(name).expect("is a name"));
    known.cache.locally(&known.leases, |local| {
        local.named(5, DIR, &removed, None);
        local.named(6, DIR, &made, Some((FILE, FileKind::File)));
    });
    let lookup = |name| known.cache.lookup(&known.leases, DIR, name);
    known.learn(9, 7, &[Promise::Dir(DIR)], |l| l.name(DIR, &other, None));
    assert!(matches!(lookup(&other), Some(Found::Absent)));
    assert!(lookup(&removed).is_none() && lookup(&made).is_none());
    // A listing from between the two, which comes late.
    let dir = Attr { ino: DIR, kind: FileKind::Dir, ..attr(DIR) };
    let listing = Listing { dir, entries: Vec::new(), end: true };
    known.learn(8, 5, &[Promise::Dir(DIR)], |l| l.page(None, &listing));
    assert!(matches!(lookup(&removed), Some(Found::Absent)) && matches!(lookup(&made), Some(Found::Inode(FILE))));
}

#[test]
fn extended_attributes_are_forgotten_where_another_promise_covers_their_inode() {
    let known = Known::new();
    let (here, there) = (Promise::Dir(DIR), Promise::Dir(ELSEWHERE));
    known.learn(2, 1, &[here, there], |l| {
        l.attr(&attr(DIR));
        l.xattrs(here, FILE, xattrs(b"one"));
    });
    assert!(known.value().is_some());
    known.learn(3, 2, &[here, there], |l| l.attr(&attr(ELSEWHERE)));
    assert_eq!(known.value(), None);
    // Nor when it comes back: nobody has told of what happened there.
    known.learn(4, 3, &[here, there], |l| l.attr(&attr(DIR)));
    assert_eq!(known.value(), None);
}

/// Two answers may differ in what a file was: a map is only ever of one version.
#[test]
fn a_map_of_another_version_takes_the_place_of_what_was_known() {
    let known = Known::new();
    let content = Promise::Content(FILE);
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
        |from: u64, to: u64| known.cache.content(&known.leases, FILE, from, to).map(|known| known.parts.is_ok());
    let one = attr(DIR);
    known.learn(2, 1, &[content], |l| l.extents(&one, 0, &[chunk(0)], false));
    assert_eq!((parts(0, 4), parts(4, 8)), (Some(true), Some(false)));
    // The rest of the same version joins it.
    known.learn(3, 2, &[content], |l| l.extents(&one, 4, &[chunk(4)], true));
    assert_eq!(parts(0, 8), Some(true));
    // The second half of a later one does not.
    let other = Attr { version: at(4), ..one.clone() };
    known.learn(5, 3, &[content], |l| l.extents(&other, 4, &[chunk(4)], true));
    assert_eq!((parts(0, 4), parts(4, 8)), (Some(false), Some(true)));
    // And what comes late, of the older one, says nothing.
    known.learn(3, 2, &[content], |l| l.extents(&one, 0, &[chunk(0)], false));
    assert_eq!(parts(0, 4), Some(false));
}

#[test]
fn content_is_not_answered_for_while_an_own_change_to_it_is_on_its_way() {
    let known = Known::new();
    let (dir, content) = (Promise::Dir(DIR), Promise::Content(FILE));
    let size = || known.cache.content(&known.leases, FILE, 0, 0).map(|content| content.size);
    known.learn(2, 1, &[dir, content], |l| l.extents(&attr(DIR), 0, &[], true));
    let [chmod, cut] = [Promise::Inode(FILE), content].map(|thing| Concerned { things: vec![thing], any_inode: false });
    known.cache.begin_changing(&chmod);
    assert_eq!(size(), Some(8));
    known.cache.begin_changing(&cut);
    assert_eq!(size(), None, "the server is asked");
    known.cache.end_changing(&cut);
    assert_eq!(size(), Some(8));

    // What the server has said meanwhile is kept for afterwards.
    known.cache.begin_changing(&cut);
    let grown = Attr { size: 9, version: at(3), ..attr(DIR) };
    known.learn(4, 3, &[dir, content], |l| l.extents(&grown, 0, &[], true));
    assert_eq!(size(), None, "the change may be behind that");
    known.cache.end_changing(&cut);
    assert_eq!(size(), Some(9));
}

/// A directory that was made and removed here before the server has answered for either.
#[test]
fn nothing_is_kept_of_what_has_no_name_and_the_kernel_has_let_go_of() {
    let known = Known::new();
    let (lease, name) = (Promise::Dir(FILE), Name::new(b"was there").expect("is a name"));
    let (dir, content) = (Attr { kind: FileKind::Dir, ..attr(DIR) }, Promise::Content(FILE));
    let made = |offset, order| {
        known.learn(offset, order, &[lease], |l| {
            l.created(&dir);
            l.name(FILE, &name, None);
        });
    };
    let is_known = || {
        let inner = known.cache.inner();
        inner.attrs.contains(&FILE) || inner.dirs.contains(&FILE) || inner.maps.contains(&FILE)
    };
    made(2, 1);
    known.cache.forgotten(FILE);
    assert!(is_known(), "it can be looked up again");

    let unlinked = Effect::Unlinked { time: Time { secs: 2, nanos: 0 } };
    known.cache.locally(&known.leases, |local| local.changed(2, FILE, unlinked));
    known.cache.forgotten(FILE);
    made(3, 1);
    let removed = Attr { nlink: 0, parent: None, ..dir.clone() };
    let granted = known.leases.granted(at(4), &[]);
    let (outcome, session, payload) = (Outcome::Removed(removed.clone()), None, Bytes::new());
    let reply = Reply { at: at(4), stands: None, order: 2, session, outcome, payload, granted, continued: Vec::new() };
    let touched = Touched { inodes: vec![FILE], names: Vec::new() };
    known.cache.settle(&known.leases, 2, &reply, &touched, |l| l.attr(&removed));
    assert!(!is_known() && known.cache.inner().gone.is_empty());

    // The answer to what was written before is taken in by somebody else, who may come later.
    known.learn(3, 1, &[lease, content], |l| {
        l.content_changed(&attr(DIR), |map| map.truncate(8));
    });
    assert!(!is_known());
}
