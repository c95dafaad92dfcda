//! The change feed: paths, cursors, waiting readers and retention.

use super::*;
use crate::limits::{Limits, limits, set_limits};
use crate::rows::table;
use proto::message::{
    Extension, FeedCursor, FeedRequest, FeedResponse, HistoryRequest, HistoryResponse, Response, When, WriteKind,
};

fn start() -> (World, Client, Client) {
    let mut world = World::new();
    let (writer, reader) = (world.open(1), world.open(2));
    (world, writer, reader)
}

fn response(effects: &[Effect]) -> Option<FeedResponse> {
    effects.iter().find_map(|effect| match effect {
        Effect::Answer { payload, .. } => match Response::decode(payload)? {
            Response::Feed(feed) => Some(feed),
            _ => None,
        },
        _ => None,
    })
}

fn send_request(world: &mut World, client: &mut Client, request: FeedRequest) -> Option<FeedResponse> {
    response(&world.send_extended(client, Extension::CARRIER, Extension::Feed(request)))
}

fn head(world: &mut World, client: &mut Client) -> FeedCursor {
    match send_request(world, client, FeedRequest::Head { since: None }) {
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
    assert_eq!(lines(send_request(world, reader, since(cursor, ""))), all);
    for path in ["e", "e/f"] {
        assert_eq!(lines(send_request(world, reader, since(cursor, path))), ["Rename d e", "Attributes e/f"]);
    }
    world.assert_replayable();
}

#[test]
fn indexing_takes_several_steps_and_follows_concurrent_renames() {
    let (world, writer, reader) = &mut start();
    let dir = world.mkdir(writer, ROOT, "d");
    let files = Vec::from_iter((0..4100).map(|number| world.mkfile(writer, dir, &number.to_string())));
    assert_eq!(send_request(world, reader, FeedRequest::Head { since: None }), Some(FeedResponse::Indexing));
    world.call(writer, rename((ROOT, "d"), (ROOT, "e"))).unwrap();
    let cursor = head(world, reader);
    world.call(writer, truncate(files[7], 1)).unwrap();
    assert_eq!(lines(send_request(world, reader, since(cursor, ""))), ["Write e/7"]);
    let indexed = world.kv.rows.keys().filter(|key| key[0] == table::NAME);
    assert_eq!(indexed.count(), files.len() + 1);
}

#[test]
fn a_queued_reader_survives_a_restart_and_waits_for_invalidations() {
    let (world, writer, reader) = &mut start();
    let (cursor, mount) = (head(world, reader), &mut world.open(3));
    world.getattr(mount, ROOT);
    world.getattr(reader, ROOT);
    assert_eq!(send_request(world, reader, since(cursor, "")), None);
    world.restart();
    let effects = world.send(writer, create(ROOT, "f", FileKind::File));
    let again = Notification::Outcome { number: RequestNo(reader.number), result: Err(Refusal::Again) };
    assert_eq!(notifications(&effects, reader), [(NotificationNo(1), again)], "the reader holds no lease");
    assert_eq!(send_request(world, reader, since(cursor, "")), None);
    let confirmed = world.send(mount, Op::Session(SessionOp::Confirm { pushes: vec![NotificationNo(1)] }));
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
    assert_eq!(send_request(world, reader, since(old, "")), Some(FeedResponse::Expired));
    assert_eq!(lines(send_request(world, reader, since(idle, ""))).len(), 64);
    for foreign in [FeedCursor::new(idle.number, 0), FeedCursor::new(u64::MAX, idle.hash)] {
        assert_eq!(send_request(world, reader, since(foreign, "")), Some(FeedResponse::Diverged));
    }
}

#[test]
fn a_path_beyond_the_limit_asks_for_a_rescan() {
    let (world, writer, reader) = &mut start();
    let deep = (0..17).fold(ROOT, |dir, _| world.mkdir(writer, dir, &"x".repeat(255)));
    let cursor = head(world, reader);
    world.mkfile(writer, deep, "f");
    assert_eq!(lines(send_request(world, reader, since(cursor, ""))), ["Rescan "]);
}

fn report(world: &mut World, mount: &mut Client, files: &[Ino]) {
    let request = FeedRequest::Writing { files: files.to_vec(), seen: world.last_position() };
    assert!(matches!(send_request(world, mount, request), Some(FeedResponse::Closed { has_more: false, .. })));
}

fn unclosed(world: &mut World, reader: &mut Client, ino: Ino) -> Option<WriteKind> {
    match send_request(world, reader, FeedRequest::Unclosed { ino }) {
        Some(FeedResponse::Unclosed(writers)) => writers.first().map(|file| file.kind),
        other => panic!("{other:?}"),
    }
}

fn with_closes(after: FeedCursor) -> FeedRequest {
    FeedRequest::ChangesAndCloses { after, path: Bytes::new(), wait: true }
}

#[test]
fn a_save_by_rename_is_finished_once_and_only_new_readers_see_the_close() {
    let (world, mount, reader) = &mut start();
    let cursor = head(world, reader);
    world.mkfile(mount, ROOT, "untracked");
    report(world, mount, &[]);
    world.mkfile(mount, ROOT, "new");
    world.call(mount, rename((ROOT, "new"), (ROOT, "f"))).unwrap();
    let latest = head(world, reader);
    assert_eq!(send_request(world, reader, with_closes(latest)), None);
    let closing = Extension::Feed(FeedRequest::Writing { files: Vec::new(), seen: world.last_position() });
    assert_eq!(notifications(&world.send_extended(mount, Extension::CARRIER, closing), reader).len(), 1);

    assert_eq!(
        lines(send_request(world, reader, since(cursor, ""))),
        ["Create untracked", "Create new", "Rename new f"]
    );
    let mut page = send_request(world, reader, with_closes(cursor));
    if let Some(FeedResponse::Page { changes, .. }) = &mut page {
        changes.retain(|change| !change.is_unclosed);
    }
    assert_eq!(lines(page), ["Create untracked", "Close f"]);
    world.assert_replayable();
}

#[test]
fn an_overwrite_outlasts_a_late_report_and_its_session() {
    let (world, mount, reader) = &mut start();
    let (file, cursor) = (world.mkfile(mount, ROOT, "f"), head(world, reader));
    report(world, mount, &[]);
    let late = FeedRequest::Writing { files: Vec::new(), seen: world.last_position() };
    for (size, kind) in [(9, WriteKind::Append), (0, WriteKind::Overwrite), (20, WriteKind::Overwrite)] {
        world.entry(mount, truncate(file, size));
        assert_eq!(unclosed(world, reader, file), Some(kind));
    }
    assert_eq!(send_request(world, mount, late), Some(FeedResponse::Closed { has_more: true, has_feed: true }));
    report(world, mount, &[file]);
    world.restart();
    let ticket = world.ticket(3);
    let successor = &mut world.open_ticket(&ticket, &[mount.id]);
    assert_eq!(unclosed(world, reader, file), Some(WriteKind::Overwrite));

    world.send(successor, Op::Session(SessionOp::Close));
    assert_eq!(lines(send_request(world, reader, with_closes(cursor))), ["Write f", "Write f", "Write f", "Close f"]);
    assert!(world.kv.rows.keys().all(|key| key[0] != table::WRITER));
}

#[test]
fn files_beyond_the_tracked_number_stay_unclosed_and_cause_a_rescan() {
    use crate::history::writers::MAX_TRACKED;
    let (world, mount, reader) = &mut start();
    let cursor = head(world, reader);
    report(world, mount, &[]);
    for number in 0..=MAX_TRACKED {
        world.mkfile(mount, ROOT, &number.to_string());
    }
    let Some(FeedResponse::Page { changes, next, .. }) = send_request(world, reader, with_closes(cursor)) else {
        panic!("no page")
    };
    assert_eq!(changes.iter().filter(|change| change.is_unclosed).count(), MAX_TRACKED + 1);
    report(world, mount, &[]);
    assert_eq!(lines(send_request(world, reader, with_closes(next)))[MAX_TRACKED..], ["Rescan "]);
}

#[test]
fn an_abandoned_file_gets_no_close_until_it_is_written_again() {
    let (world, mount, reader) = &mut start();
    head(world, reader);
    report(world, mount, &[]);
    let [half, _] = ["half", "whole"].map(|name| world.mkfile(mount, ROOT, name));
    let (cursor, ticket) = (head(world, reader), world.ticket(3));
    let successor = &mut world.open_ticket(&ticket, &[mount.id]);
    for dropped in [vec![half], Vec::new()] {
        let request = FeedRequest::Abandoned { files: vec![half] };
        assert_eq!(send_request(world, successor, request), Some(FeedResponse::Files(dropped)));
    }
    report(world, successor, &[]);
    world.entry(successor, truncate(half, 9));
    report(world, successor, &[]);
    assert_eq!(
        lines(send_request(world, reader, with_closes(cursor))),
        ["Rescan ", "Close whole", "Write half", "Close half"]
    );
    world.assert_replayable();
}

#[test]
fn a_mount_can_abandon_files_that_it_cannot_name() {
    for (only_empty, closes) in [(false, &["Close own"][..]), (true, &["Close own", "Close written"])] {
        let (world, mount, reader) = &mut start();
        head(world, reader);
        report(world, mount, &[]);
        let [own, written, _] = ["own", "written", "empty"].map(|name| world.mkfile(mount, ROOT, name));
        world.entry(mount, truncate(written, 9));
        let cursor = head(world, reader);
        send_request(world, mount, FeedRequest::AbandonedExcept { files: vec![own], only_empty });
        report(world, mount, &[]);
        assert_eq!(lines(send_request(world, reader, with_closes(cursor))), [&["Rescan "], closes].concat());
        world.assert_replayable();
    }
}

#[test]
fn a_writer_that_never_returns_causes_a_rescan() {
    set_limits(Limits { quote_ms: 90_000, ..limits() });
    let (world, mount, reader) = &mut start();
    let cursor = head(world, reader);
    report(world, mount, &[]);
    world.mkfile(mount, ROOT, "f");
    world.pass_ms(900_000);
    let reader = &mut world.open(3);
    assert_eq!(lines(send_request(world, reader, with_closes(cursor))), ["Create f", "Rescan "]);
}

#[test]
fn the_deletions_of_a_restore_are_known_while_the_feed_has_them() {
    set_limits(Limits { history_ms: 1000, ..limits() });
    let (world, writer, reader) = &mut start();
    head(world, reader);
    let files = ["removed", "pruned", "kept"].map(|name| world.mkfile(writer, ROOT, name));
    world.call(writer, unlink(ROOT, "removed")).unwrap();
    let now = world.response_to(writer, Extension::History(HistoryRequest::Resolve(When::Now)));
    let Response::History(HistoryResponse::Mark(source)) = now else { panic!("{now:?}") };
    world.response_to(writer, Extension::History(HistoryRequest::Hold { source }));
    world.call(writer, unlink(ROOT, "pruned")).unwrap();
    world.entry(writer, truncate(files[2], 1));
    let question = FeedRequest::DeletedByRestore { files: files.to_vec() };
    assert_eq!(send_request(world, reader, question.clone()), Some(FeedResponse::Files(vec![files[1]])));
    world.pass_ms(2000);
    (0..64).for_each(|size| drop(world.entry(writer, truncate(files[2], size))));
    assert_eq!(send_request(world, reader, question), Some(FeedResponse::Files(Vec::new())));
}
