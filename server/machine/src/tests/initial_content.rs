//! Files that are created together with their content.

use super::*;
use proto::message::{
    Acl, AclKind, ChangeKind, Envelope, Extension, FeedRequest, FeedResponse, HistoryRequest, HistoryResponse,
    InitialContent, Quota, Response, When,
};

const MTIME: Time = Time { secs: 1_500_000_000, nanos: 7 };

fn start() -> (World, Client) {
    let mut world = World::new();
    let client = world.open(1);
    (world, client)
}

fn content(size: u32) -> InitialContent {
    InitialContent::new(size, Some(wrapped_key()), Some(MTIME))
}

fn send(world: &mut World, client: &mut Client, op: Op, content: InitialContent) -> Vec<Effect> {
    client.number += 1;
    let Client { namespace, number, id, .. } = *client;
    let head = Head { kind: Kind::Request, namespace, epoch: world.epoch, sender: id.0, number };
    let body = Envelope::new(Request::bare(Acked::default(), world.now(), op), Extension::Content(Box::new(content)));
    client.last = seal(&client.key, &head, &to_server(), &body, b"data").expect("small").record;
    world.effects(&client.last)
}

fn put(world: &mut World, client: &mut Client, name: &str, size: u32) -> Result<Outcome, Refusal> {
    let effects = send(world, client, create(ROOT, name, FileKind::File), content(size));
    reply_of(&effects, client).expect("a reply").result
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

#[test]
fn a_resent_file_is_one_change_in_the_feed_and_stays_in_history() {
    let (world, client) = &mut start();
    let head = call(world, client, Extension::Feed(FeedRequest::Head { since: None }));
    let Response::Feed(FeedResponse::Head { cursor: after, .. }) = head else { panic!("{head:?}") };
    let file = entry(put(world, client, "file", 4));
    assert_eq!((file.size, file.allocated, file.mtime), (4, 4, MTIME));
    world.restart();
    assert_eq!(entry(reply_of(&world.effects(&client.last), client).expect("a reply").result), file);
    assert_eq!(world.entry(client, lookup(ROOT, "file")), file);

    let page = call(world, client, Extension::Feed(FeedRequest::Changes { after, path: Bytes::new(), wait: false }));
    let Response::Feed(FeedResponse::Page { changes, .. }) = page else { panic!("{page:?}") };
    assert!(matches!(&changes[..], [only] if only.kind == ChangeKind::Create && only.author.is_some()), "{changes:?}");

    let now = call(world, client, Extension::History(HistoryRequest::Resolve(When::Now)));
    let Response::History(HistoryResponse::Mark(mark)) = now else { panic!("{now:?}") };
    world.call(client, unlink(ROOT, "file")).expect("removes");
    assert_eq!(world.call(client, extents(file.ino)), Err(Refusal::Stale), "it was never open");
    assert_eq!(payload(world.send_extended(client, extents(file.ino), Extension::At { mark, cache: false })), "data");
    let report = crate::check::check(&world.machine, &mut world.kv, &mut |_, _| {});
    assert_eq!(report.violations.told, Vec::<String>::new());
    world.assert_replayable();
}

#[test]
fn a_refused_file_changes_no_row() {
    let world = &mut World::at_version(2);
    let (quota, decision) = (Quota { bytes: Some(100), inodes: Some(3) }, world.last_position());
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
    let client = &mut world.open(1);
    assert_eq!(put(world, client, "a", 60), Err(Refusal::NotUnderstood));
    world.upgrade();
    entry(put(world, client, "a", 60));

    let (before, file) = (world.kv.clone(), |name| create(ROOT, name, FileKind::File));
    let bad_time = Some(Time { secs: 0, nanos: 1_000_000_000 });
    for (op, content, refusal) in [
        (file("a"), content(1), Refusal::Exists),
        (file("b"), content(41), Refusal::QuotaExceeded),
        (file("b"), content(u32::MAX), Refusal::TooLarge),
        (file("b"), content(0), Refusal::Invalid),
        (file("b"), InitialContent::new(4, None, None), Refusal::Invalid),
        (file("b"), InitialContent::new(4, Some(wrapped_key()), bad_time), Refusal::Invalid),
        (create(ROOT, "b", FileKind::Dir), content(4), Refusal::Invalid),
        (unlink(ROOT, "a"), content(4), Refusal::Invalid),
    ] {
        let effects = send(world, client, op.clone(), content.clone());
        assert_eq!(reply_of(&effects, client).expect("a reply").result, Err(refusal), "{op:?} {content:?}");
        assert!(world.kv == before, "{op:?} {content:?}");
    }
    entry(put(world, client, "b", 39));
    assert_eq!(put(world, client, "c", 1), Err(Refusal::QuotaExceeded), "no inode is left");
}

#[test]
fn a_file_is_copied_from_history_whole_or_not_at_all() {
    let world = &mut World::new();
    let (quota, decision) = (Quota { bytes: Some(7), inodes: None }, world.last_position());
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
    let client = &mut world.open(1);
    let old = entry(put(world, client, "file", 4));
    let now = call(world, client, Extension::History(HistoryRequest::Resolve(When::Now)));
    let Response::History(HistoryResponse::Mark(mark)) = now else { panic!("{now:?}") };
    let restore = |world: &mut World, client: &mut Client, mark, ino| {
        let op = create(ROOT, "copy", FileKind::File);
        let effects = world.send_extended(client, op, Extension::Restore { mark, ino });
        reply_of(&effects, client).expect("a reply").result
    };
    let (before, mut forged) = (world.kv.clone(), mark);
    forged.at.index += 1;
    for (mark, ino, refusal) in [
        (mark, old.ino, Refusal::QuotaExceeded),
        (forged, old.ino, Refusal::Stale),
        (mark, ROOT, Refusal::Invalid),
        (mark, Ino::root(proto::NamespaceId::FIRST_SHARE), Refusal::NotPermitted),
    ] {
        assert_eq!(restore(world, client, mark, ino), Err(refusal));
        assert!(world.kv == before, "{refusal}");
    }

    world.call(client, unlink(ROOT, "file")).expect("removes");
    let copy = entry(restore(world, client, mark, old.ino));
    assert_eq!((copy.size, copy.allocated, copy.mtime, copy.atime), (4, 4, MTIME, old.atime));
    call(world, client, Extension::History(HistoryRequest::Purge { before: None }));
    assert_eq!(payload(world.send_extended(client, extents(copy.ino), Extension::NoRecall)), "data");
    let report = crate::check::check(&world.machine, &mut world.kv, &mut |_, _| {});
    assert_eq!(report.violations.told, Vec::<String>::new());
    world.assert_replayable();
}

#[test]
fn the_default_acl_applies() {
    let (world, client) = &mut start();
    let acl = Some(Acl { user: 7, users: vec![(9, 6)], group: 0, groups: Vec::new(), mask: Some(7), other: 0 });
    world.entry(client, Op::Upload(Upload::SetAcl { ino: ROOT, which: AclKind::Default, acl, clear_setgid: false }));
    let (file, model) = (entry(put(world, client, "a", 4)), world.entry(client, create(ROOT, "b", FileKind::File)));
    assert!(file.rights.is_some());
    assert_eq!((file.mode, file.rights), (0o640, model.rights));
}

#[test]
fn the_result_waits_for_leases_and_delegations() {
    for id in [2, DELEGABLE] {
        let (world, client) = &mut start();
        let holder = &mut world.open(id);
        world.mkdir(holder, ROOT, "dir");
        let effects = send(world, client, create(ROOT, "file", FileKind::File), content(4));
        assert!(reply_of(&effects, client).is_none_or(|reply| reply.is_waiting()), "{effects:?}");
        assert!(!notifications(&effects, holder).is_empty());
        world.restart();
        world.pass_ms(2 * LEASE_MS);
        let ino = world.entry(client, lookup(ROOT, "file")).ino;
        assert_eq!(payload(world.send(client, extents(ino))), "data");
    }
}
