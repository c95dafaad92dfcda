//! The change feed: paths, cursors, parking and retention.

use super::*;
use crate::limits::{Limits, limits, set_limits};
use proto::message::{Extension, FeedCursor, FeedRequest, FeedResponse, Response};

fn start() -> (World, Client, Client) {
    let mut world = World::new();
    world.raise();
    let (writer, reader) = (world.open(1), world.open(2));
    (world, writer, reader)
}

fn response(effects: &[Effect]) -> Option<FeedResponse> {
    effects.iter().find_map(|effect| match effect {
        Effect::Answer { payload, .. } if let Some(Response::Feed(feed)) = Response::decode(payload) => Some(feed),
        _ => None,
    })
}

fn ask(world: &mut World, client: &mut Client, request: FeedRequest) -> Option<FeedResponse> {
    response(&world.send_extended(client, Extension::CARRIER, Extension::Feed(request)))
}

fn head(world: &mut World, client: &mut Client) -> FeedCursor {
    match ask(world, client, FeedRequest::Head { since: None }) {
        Some(FeedResponse::Head { cursor, .. }) => cursor,
        other => panic!("{other:?}"),
    }
}

fn since(after: FeedCursor, path: &'static str) -> FeedRequest {
    FeedRequest::Changes { after, path: path.into(), wait: true }
}

fn lines(page: Option<FeedResponse>) -> Vec<String> {
    let Some(FeedResponse::Page { changes, .. }) = page else { panic!("{page:?}") };
    let paths = |change: &proto::message::Change| Vec::from_iter(change.paths()).join(&b' ');
    changes.iter().map(|change| format!("{:?} {}", change.kind, paths(change).escape_ascii())).collect()
}

#[test]
fn changes_have_the_paths_of_their_time() {
    let (world, writer, reader) = &mut start();
    let dir = world.mkdir(writer, ROOT, "d");
    let file = world.mkfile(writer, dir, "f");
    let cursor = head(world, reader);
    for op in [link(file, ROOT, "ee"), truncate(file, 1), rename((ROOT, "d"), (ROOT, "e")), unlink(ROOT, "ee")] {
        world.call(writer, op).unwrap();
    }
    world.call(writer, rmdir(ROOT, "e")).unwrap_err();
    world.call(writer, chmod(file, 0o600)).unwrap();
    let all = ["Create ee", "Write ee", "Write d/f", "Rename d e", "Delete ee", "Attributes e/f"];
    assert_eq!(lines(ask(world, reader, since(cursor, ""))), all);
    for path in ["e", "e/f"] {
        assert_eq!(lines(ask(world, reader, since(cursor, path))), ["Rename d e", "Attributes e/f"]);
    }
    world.assert_replayable();
}

#[test]
fn indexing_takes_several_steps_and_follows_concurrent_renames() {
    let (world, writer, reader) = &mut start();
    let dir = world.mkdir(writer, ROOT, "d");
    let files = Vec::from_iter((0..4100).map(|number| world.mkfile(writer, dir, &number.to_string())));
    assert_eq!(ask(world, reader, FeedRequest::Head { since: None }), Some(FeedResponse::Indexing));
    world.call(writer, rename((ROOT, "d"), (ROOT, "e"))).unwrap();
    let cursor = head(world, reader);
    world.call(writer, truncate(files[7], 1)).unwrap();
    assert_eq!(lines(ask(world, reader, since(cursor, ""))), ["Write e/7"]);
    let indexed = world.kv.rows.keys().filter(|key| key[0] == crate::machine::rows::table::NAME);
    assert_eq!(indexed.count(), files.len() + 1);
}

#[test]
fn a_parked_reader_survives_a_restart_and_waits_for_invalidations() {
    let (world, writer, reader) = &mut start();
    let (cursor, mount) = (head(world, reader), &mut world.open(3));
    world.getattr(mount, ROOT);
    world.getattr(reader, ROOT);
    assert_eq!(ask(world, reader, since(cursor, "")), None);
    world.restart();
    let effects = world.send(writer, create(ROOT, "f", FileKind::File));
    let again = Push::Outcome { number: RequestNo(reader.number), result: Err(Refusal::Again) };
    assert_eq!(pushes(&effects, reader), [(PushNo(1), again)], "the reader holds no lease");
    assert_eq!(ask(world, reader, since(cursor, "")), None);
    let confirmed = world.send(mount, Op::Session(SessionOp::Confirm { pushes: vec![PushNo(1)] }));
    assert_eq!(lines(response(&confirmed)), ["Create f"]);
}

#[test]
fn old_and_foreign_cursors_are_rejected() {
    set_limits(Limits { history_ms: 1000, ..limits() });
    let (world, writer, reader) = &mut start();
    let old = head(world, reader);
    let file = world.mkfile(writer, ROOT, "f");
    let idle = head(world, reader);
    world.pass_ms(2000);
    (0..64).for_each(|size| drop(world.entry(writer, truncate(file, size))));
    assert_eq!(ask(world, reader, since(old, "")), Some(FeedResponse::Expired));
    assert_eq!(lines(ask(world, reader, since(idle, ""))).len(), 64);
    for foreign in [FeedCursor::new(idle.number, 0), FeedCursor::new(u64::MAX, idle.hash)] {
        assert_eq!(ask(world, reader, since(foreign, "")), Some(FeedResponse::Diverged));
    }
}

#[test]
fn a_path_beyond_the_limit_asks_for_a_rescan() {
    let (world, writer, reader) = &mut start();
    let deep = (0..17).fold(ROOT, |dir, _| world.mkdir(writer, dir, &"x".repeat(255)));
    let cursor = head(world, reader);
    world.mkfile(writer, deep, "f");
    assert_eq!(lines(ask(world, reader, since(cursor, ""))), ["Rescan "]);
}
