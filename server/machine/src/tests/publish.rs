//! Files that get their name, content and attributes in one request, and extents without content.

use super::audit::audit;
use super::*;
use crate::command::DecodedRequest;
use proto::message::{
    Acl, AclKind, BatchedChange, ChangeKind, Envelope, Expected, Extension, FeedRequest, FeedResponse, HistoryRequest,
    HistoryResponse, Inherit, Mark, NewContent, Overwrite, Publish, Quota, Response, Rights, When, XattrHow,
};

const MTIME: Time = Time { secs: 1_500_000_000, nanos: 7 };
const MODE: u32 = 0o664;
const NEW: &[u8] = b"new";

/// Where the published content comes from.
#[derive(Clone, Copy, Debug)]
enum Way {
    Inline,
    Copy,
    PastCopy,
    Temporary,
}

const WAYS: [Way; 4] = [Way::Inline, Way::Copy, Way::PastCopy, Way::Temporary];

/// A home with the files `old` and `source`.
struct Home {
    world: World,
    client: Client,
    way: Way,
    old: Attr,
    source: Attr,
    mark: Mark,
}

impl Home {
    fn new(way: Way) -> Home {
        let mut world = World::new();
        let mut client = world.open(1);
        let [old, source] = [("old", b"old"), ("source", b"new")].map(|(name, content)| {
            let ino = world.entry(&mut client, make(ROOT, name, FileKind::File, 0o600, 0)).ino;
            entry(world.call_with(&mut client, write(ino, 0, 3, 3), content))
        });
        world.send(&mut client, Op::Session(SessionOp::Release { inos: vec![old.ino, source.ino] }));
        let now = call(&mut world, &mut client, Extension::History(HistoryRequest::Resolve(When::Now)));
        let Response::History(HistoryResponse::Mark(mark)) = now else { panic!("{now:?}") };
        Home { world, client, way, old, source, mark }
    }

    fn request(&self, to: &str, overwrite: Overwrite, inherit: Inherit) -> Envelope {
        let create = make(ROOT, to, FileKind::File, MODE, 0);
        let (op, content) = match self.way {
            Way::Inline => (create, NewContent::Inline { size: 3, key: Some(wrapped_key()) }),
            Way::Copy => (create, NewContent::Copy { ino: self.source.ino, mark: None }),
            Way::PastCopy => (create, NewContent::Copy { ino: self.source.ino, mark: Some(self.mark) }),
            Way::Temporary => (rename((ROOT, "source"), (ROOT, to)), NewContent::Temporary { mode: MODE }),
        };
        let publish = Publish { content, mtime: Some(MTIME), overwrite, inherit };
        Envelope::new(Request::bare(Acked::default(), self.world.now(), op), Extension::Publish(Box::new(publish)))
    }

    fn replacement(&self) -> Envelope {
        self.request("old", Overwrite::Always, Inherit::All)
    }

    fn send(&mut self, request: &Envelope) -> Vec<Effect> {
        self.client.number += 1;
        let Client { namespace, number, id, .. } = self.client;
        let head = Head { kind: Kind::Request, namespace, epoch: self.world.epoch, sender: id.0, number };
        let payload = if matches!(self.way, Way::Inline) { NEW } else { &[] };
        self.client.last = seal(&self.client.key, &head, &to_server(), request, payload).expect("small").record;
        self.world.effects(&self.client.last)
    }

    fn publish(&mut self, request: &Envelope) -> Result<Attr, Refusal> {
        let effects = self.send(request);
        let outcome = reply_of(&effects, &self.client).expect("a reply").result?;
        let Outcome::Renamed { moved, .. } = outcome else { panic!("{outcome:?}") };
        Ok(moved)
    }

    fn assert_refused(&mut self, request: &Envelope, refusal: Refusal) {
        let before = self.world.kv.clone();
        assert_eq!(self.publish(request), Err(refusal), "{request:?}");
        assert!(self.world.kv == before, "{request:?}");
    }

    fn change(&mut self, op: Op) -> Attr {
        self.world.entry(&mut self.client, op)
    }

    fn set_xattr(&mut self, ino: Ino, name: &[u8]) {
        self.change(Op::Upload(Upload::SetXattr { ino, name: name.into(), value: value(b"v"), how: XattrHow::Set }));
    }

    fn set_acl(&mut self, ino: Ino, which: AclKind) -> Attr {
        let acl = Some(Acl { user: 6, users: vec![(9, 4)], group: 0, groups: Vec::new(), mask: Some(4), other: 0 });
        self.change(Op::Upload(Upload::SetAcl { ino, which, acl, clear_setgid: false }))
    }

    fn content(&mut self, name: &str) -> Bytes {
        let ino = self.change(lookup(ROOT, name)).ino;
        payload(self.world.send(&mut self.client, extents(ino)))
    }

    fn call(&mut self, extension: Extension) -> Response {
        call(&mut self.world, &mut self.client, extension)
    }

    fn check(&self) {
        audit(&self.world);
        self.world.assert_replayable();
    }
}

fn payload(effects: Vec<Effect>) -> Bytes {
    let payload = |effect| if let Effect::Answer { payload, .. } = effect { Some(payload) } else { None };
    effects.into_iter().find_map(payload).expect("a reply")
}

fn call(world: &mut World, client: &mut Client, call: Extension) -> Response {
    Response::decode(&payload(world.send_extended(client, Extension::CARRIER, call))).expect("a response")
}

fn extents(ino: Ino) -> Op {
    Op::View(View::Extents { ino, from: 0, limit: 9 })
}

fn publish_of(request: &mut Envelope) -> &mut Publish {
    let Extension::Publish(publish) = &mut request.extension else { panic!("another extension") };
    publish
}

#[test]
fn a_resent_replacement_is_one_save_in_the_feed_and_in_history() {
    for way in WAYS {
        let home = &mut Home::new(way);
        let head = home.call(Extension::Feed(FeedRequest::Head { since: None }));
        let Response::Feed(FeedResponse::Head { cursor: after, .. }) = head else { panic!("{head:?}") };
        let file = home.publish(&home.replacement()).unwrap();
        assert_eq!((file.size, file.allocated, file.mtime, file.nlink), (3, 3, MTIME, 1));
        home.world.restart();
        let again = reply_of(&home.world.effects(&home.client.last), &home.client).expect("a reply").result;
        assert!(matches!(&again, Ok(Outcome::Renamed { moved, other: Some(_) }) if *moved == file), "{again:?}");
        assert_eq!(home.change(lookup(ROOT, "old")), file);
        assert_eq!(home.content("old"), NEW);

        let page = home.call(Extension::Feed(FeedRequest::Changes { after, path: Bytes::new(), wait: false }));
        let Response::Feed(FeedResponse::Page { changes, .. }) = page else { panic!("{page:?}") };
        let [only] = &changes[..] else { panic!("{changes:?}") };
        assert_eq!((only.kind, &only.path[..], only.is_unclosed), (ChangeKind::Replace, &b"old"[..], false));
        assert!(only.author.is_some());

        let inodes = vec![home.old.ino, home.source.ino];
        let successors = home.call(Extension::History(HistoryRequest::Successors { inodes }));
        assert_eq!(successors, Response::History(HistoryResponse::Successors(vec![(home.old.ino, file.ino)])));
        let at = Extension::At { mark: home.mark, cache: false };
        assert_eq!(payload(home.world.send_extended(&mut home.client, extents(home.old.ino), at)), "old");
        home.check();
    }
}

#[test]
fn a_file_that_is_replaced_at_once_gets_a_mark() {
    let home = &mut Home::new(Way::Inline);
    let first = home.publish(&home.replacement()).unwrap();
    home.publish(&home.replacement()).unwrap();
    let relatives = home.call(Extension::History(HistoryRequest::Relatives { inodes: vec![first.ino], after: None }));
    let Response::History(HistoryResponse::Relatives { relatives, .. }) = relatives else { panic!("{relatives:?}") };
    assert!(relatives.iter().any(|file| file.ino == first.ino && file.shown_by.is_some()), "{relatives:?}");
}

#[test]
fn a_replacement_keeps_the_attributes_that_outlive_content() {
    for (way, inherit) in WAYS.into_iter().flat_map(|way| [(way, Inherit::All), (way, Inherit::AllButMode)]) {
        let home = &mut Home::new(way);
        let ino = home.old.ino;
        home.set_acl(ROOT, AclKind::Default);
        home.set_xattr(ino, b"user.tag");
        home.set_xattr(ino, Rights::CAPABILITY);
        let mut acl = home.set_acl(ino, AclKind::Access).rights.and_then(|rights| rights.access).unwrap();
        let (uid, gid) = (Owner::Number(3), Owner::Number(4));
        let change = AttrChange { mode: Some(0o4640), uid: Some(uid), gid: Some(gid), ..AttrChange::default() };
        home.change(Op::Upload(Upload::Setattr { ino, change }));
        home.change(link(ino, ROOT, "link"));

        let file = home.publish(&home.request("old", Overwrite::Always, inherit)).unwrap();
        let mode = if inherit == Inherit::All { 0o640 } else { MODE };
        acl.chmod(mode);
        let rights = Rights { access: Some(acl), ..Rights::default() }.some();
        assert_eq!((file.mode, file.uid, file.gid, file.rights), (mode, uid, gid, rights), "{way:?} {inherit:?}");
        let xattrs = home.world.call(&mut home.client, Op::View(View::Xattrs { ino: file.ino }));
        assert_eq!(xattrs, Ok(Outcome::Xattrs(vec![(b"user.tag".to_vec().into(), value(b"v"))])));
        assert_eq!([home.content("old"), home.content("link")], ["new", "old"]);
        home.check();
    }
}

#[test]
fn a_default_acl_applies_to_a_new_file_and_does_not_open_a_private_one() {
    for way in WAYS {
        let home = &mut Home::new(way);
        home.set_acl(ROOT, AclKind::Default);
        let file = home.publish(&home.replacement()).unwrap();
        assert_eq!((file.mode, file.rights), (0o600, None), "{way:?}");

        let home = &mut Home::new(way);
        home.set_acl(ROOT, AclKind::Default);
        let file = home.publish(&home.request("new", Overwrite::Never, Inherit::Nothing)).unwrap();
        let model = home.change(make(ROOT, "model", FileKind::File, MODE, 0));
        assert_eq!((file.mode, file.rights), (0o640, model.rights), "{way:?}");
        home.check();
    }
}

#[test]
fn a_symlink_passes_on_no_mode() {
    let home = &mut Home::new(Way::Inline);
    home.change(make(ROOT, "link", FileKind::Symlink, 0o777, 0));
    assert_eq!(home.publish(&home.request("link", Overwrite::Always, Inherit::All)).unwrap().mode, MODE);
    home.check();
}

#[test]
fn a_refusal_changes_no_row() {
    for way in WAYS {
        let home = &mut Home::new(way);
        home.change(create(ROOT, "dir", FileKind::Dir));
        home.set_xattr(home.old.ino, b"user.tag");
        let outdated = Expected::Inode { ino: home.old.ino, version: Position::default() };
        for (name, overwrite, refusal) in [
            ("old", Overwrite::Never, Refusal::Exists),
            ("old", Overwrite::Only(Expected::Absent), Refusal::Conflict),
            ("old", Overwrite::Only(outdated), Refusal::Conflict),
            ("new", Overwrite::Only(Expected::of(Some(&home.old))), Refusal::Conflict),
            ("dir", Overwrite::Always, Refusal::IsDirectory),
        ] {
            home.assert_refused(&home.request(name, overwrite, Inherit::All), refusal);
        }
        let mut bad_time = home.replacement();
        publish_of(&mut bad_time).mtime = Some(Time { secs: 0, nanos: 1_000_000_000 });
        home.assert_refused(&bad_time, Refusal::Invalid);
        for op in [unlink(ROOT, "old"), create(ROOT, "old", FileKind::Dir), rename((ROOT, "dir"), (ROOT, "old"))] {
            let mut unfit = home.replacement();
            unfit.request.op = op;
            home.assert_refused(&unfit, Refusal::Invalid);
        }

        // The content fits, but the inherited xattr does not.
        let Ok(Outcome::Statfs { bytes_used, .. }) = home.world.call(&mut home.client, Extension::CARRIER) else {
            panic!("no usage")
        };
        let quota = Quota { bytes: Some(bytes_used + 3), inodes: None };
        let decision = home.world.last_position();
        home.world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
        home.world.send(&mut home.client, Op::Session(SessionOp::Close));
        home.client = home.world.open(2);
        home.assert_refused(&home.replacement(), Refusal::QuotaExceeded);
        home.publish(&home.request("old", Overwrite::Only(Expected::of(Some(&home.old))), Inherit::Nothing)).unwrap();
        home.check();
    }
}

#[test]
fn a_copy_takes_only_content_and_only_from_a_whole_file_of_its_namespace() {
    for way in [Way::Copy, Way::PastCopy] {
        let home = &mut Home::new(way);
        let ino = home.source.ino;
        home.set_xattr(ino, b"user.tag");
        entry(home.world.call_with(&mut home.client, write(ino, 0, 3, 3), b"now"));
        let mut request = home.request("copy", Overwrite::Never, Inherit::Nothing);
        publish_of(&mut request).mtime = None;
        let copy = home.publish(&request).unwrap();
        assert_eq!((copy.mode, copy.has_xattrs, copy.mtime), (MODE, false, request.request.time));
        assert_eq!(home.content("copy"), if matches!(way, Way::Copy) { "now" } else { "new" });

        for offset in 0..Upload::MAX_PIECES as u64 {
            entry(home.world.call_with(&mut home.client, write(ino, 10 + 2 * offset, 1, 1), b"x"));
        }
        let mut forged = home.mark;
        forged.at.index += 1;
        for (ino, mark, refusal) in [
            (ino, None, Refusal::TooLarge),
            (ino, Some(forged), Refusal::Stale),
            (ROOT, None, Refusal::Invalid),
            (Ino(ROOT.0 + 999), None, Refusal::Stale),
            (Ino::root(NamespaceId::FIRST_SHARE), None, Refusal::NotPermitted),
        ] {
            let mut request = home.replacement();
            publish_of(&mut request).content = NewContent::Copy { ino, mark };
            home.assert_refused(&request, refusal);
        }
        home.check();
    }
}

#[test]
fn a_replay_neither_replaces_nor_copies_the_later_change_of_another_client() {
    for (way, changes_source) in [(Way::Inline, false), (Way::Copy, false), (Way::Copy, true)] {
        let home = &mut Home::new(way);
        let mut request = home.replacement();
        request.request.seen = Some(home.world.last_position());
        home.world.pass_ms(2 * LEASE_MS);
        let other = &mut home.world.open(2);
        let ino = if changes_source { home.source.ino } else { home.old.ino };
        entry(home.world.call_with(other, write(ino, 0, 3, 3), b"own"));
        home.world.send(other, Op::Session(SessionOp::Close));
        home.assert_refused(&request, Refusal::Overtaken);
        request.request.seen = Some(Position { offset: u64::MAX, ..home.world.last_position() });
        home.publish(&request).unwrap();
    }
}

#[test]
fn a_late_write_to_a_file_that_was_replaced_with_a_check_is_kept() {
    let home = &mut Home::new(Way::Inline);
    let ino = home.old.ino;
    home.world.send(&mut home.client, extents(ino));
    home.publish(&home.request("old", Overwrite::Only(Expected::of(Some(&home.old))), Inherit::All)).unwrap();
    entry(home.world.call_with(&mut home.client, write(ino, 0, 1, 1), b"x"));
    home.world.pass_ms(1500);
    assert_eq!(home.world.getattr(&mut home.client, ino).nlink, 1);
    home.check();
}

#[test]
fn the_result_waits_for_leases_and_delegations() {
    for (way, id) in WAYS.into_iter().flat_map(|way| [(way, 2), (way, DELEGABLE)]) {
        let home = &mut Home::new(way);
        home.world.pass_ms(2 * LEASE_MS);
        let holder = &mut home.world.open(id);
        entry(home.world.call_with(holder, write(home.old.ino, 0, 3, 3), b"own"));
        let effects = home.send(&home.replacement());
        assert!(reply_of(&effects, &home.client).is_none_or(|reply| reply.is_waiting()), "{effects:?}");
        assert!(!notifications(&effects, holder).is_empty());
        home.world.restart();
        home.world.pass_ms(2 * LEASE_MS);
        assert_eq!(home.content("old"), NEW);
    }
}

#[test]
fn a_layout_has_no_content_and_grants_no_lease() {
    let home = &mut Home::new(Way::Inline);
    let ino = home.old.ino;
    let Ok(Outcome::Extents { attr, mut extents, end }) = home.world.call(&mut home.client, extents(ino)) else {
        panic!("no extents")
    };
    assert!(extents[0].inline.take().is_some());
    let effects = home.world.send(&mut home.client, Op::View(View::Layout { ino, from: 0, limit: 9 }));
    let reply = reply_of(&effects, &home.client).expect("a reply");
    assert_eq!((reply.result, reply.granted), (Ok(Outcome::Extents { attr, extents, end }), Vec::new()));
    assert_eq!(payload(effects), "");
}

#[test]
fn version_7_understands_neither() {
    let request = Home::new(Way::Copy).replacement();
    let world = &mut World::at_version(7);
    let client = &mut world.open(1);
    assert_eq!(world.call_extended(client, request.request.op, request.extension), Err(Refusal::NotUnderstood));
    let layout = Op::View(View::Layout { ino: ROOT, from: 0, limit: 9 });
    assert_eq!(world.call(client, layout.clone()), Err(Refusal::NotUnderstood));

    let time = world.now();
    let then = vec![BatchedChange { time, op: layout, payload_bytes: 0 }];
    let batch = Request { then, ..Request::bare(Acked::default(), time, unlink(ROOT, "old")) };
    assert_eq!(DecodedRequest::new(batch, None, 7).err(), Some(Refusal::NotUnderstood));
}
