//! The authors that versions, deleted names and the feed report.

use super::*;
use proto::message::{Author, FeedResponse, Version};

/// The owner with a password and the writer on a laptop, both in the share. No time passes.
fn team() -> (World, [Client; 2], Tree) {
    let Fixture { mut world, shared, .. } = Fixture::new();
    let owner = world.enter(10, User::Owner, Some(Role::Owner)).expect("opens");
    let laptop = Some(CredentialId::Device("laptop".into()));
    let writer = world.enter_with(11, User::Writer, Some(Role::Writer), laptop).expect("opens");
    (world, [owner, writer], shared)
}

fn label(author: &Option<Author>) -> String {
    match author {
        Some(Author { user, device: Some(device), .. }) => format!("{user}/{device}"),
        Some(Author { user, .. }) => user.to_string(),
        None => "-".to_owned(),
    }
}

/// Confirms the invalidations that the change causes, so that no later reply is held.
fn change(world: &mut World, clients: &mut [Client], by: usize, op: Op) {
    let effects = world.send_with(&mut clients[by], op, b"data");
    for client in clients {
        let pushes = notifications(&effects, client).into_iter().map(|(number, _)| number).collect();
        world.send(client, Op::Session(SessionOp::Confirm { pushes }));
    }
}

fn versions(world: &mut World, client: &mut Client, file: &str) -> Vec<Version> {
    world.response_to(client, Extension::History(HistoryRequest::Resolve(When::Now)));
    let request = HistoryRequest::Versions { path: vec![name(file)], from: Position::default() };
    match world.response_to(client, Extension::History(request)) {
        Response::History(HistoryResponse::Versions { versions, next: None }) => versions,
        other => panic!("{other:?}"),
    }
}

fn writers(versions: &[Version]) -> Vec<String> {
    versions.iter().map(|version| label(&version.authors.written_by)).collect()
}

#[test]
fn writers_who_take_turns_get_a_version_each_until_the_budget_ends() {
    let (world, clients, tree) = &mut team();
    for by in [1, 1, 0, 1] {
        change(world, clients, by, write(tree.file, 0, 4, 4));
    }
    let listed = versions(world, &mut clients[0], "file");
    assert_eq!(writers(&listed), ["Owner", "Writer/laptop", "Owner", "Writer/laptop"]);
    assert!(listed.windows(2).all(|pair| pair[1].authors.others_at == Some(pair[0].attr.version)));

    for round in 0..40 {
        change(world, clients, round % 2, write(tree.file, 0, 4, 4));
    }
    let listed = versions(world, &mut clients[0], "file");
    let [.., previous, last] = &listed[..] else { panic!("{listed:?}") };
    assert_eq!(label(&last.authors.written_by), "Writer/laptop");
    assert!(last.authors.others_at > Some(previous.attr.version), "the last version has unlisted changes");
    world.assert_consistent();
}

#[test]
fn a_rename_a_chmod_and_a_merge_keep_the_writer() {
    let (world, clients, tree) = &mut team();
    let moved = rename((tree.root, "file"), (tree.root, "new"));
    for op in [Op::Upload(merge(tree, tree.chunk)), chmod(tree.file, 0o600), moved] {
        change(world, clients, 1, op);
    }
    let authors = versions(world, &mut clients[0], "new").pop().expect("exists").authors;
    assert_eq!([&authors.written_by, &authors.placed_by].map(label), ["Owner", "Writer/laptop"]);
}

#[test]
fn a_reader_sees_who_deleted_a_name_after_that_device_was_revoked() {
    let (world, clients, tree) = &mut team();
    let reader = &mut world.enter(12, User::Reader, Some(Role::Reader)).expect("opens");
    let head = world.response_to(reader, Extension::Feed(FeedRequest::Head { since: None }));
    let Response::Feed(FeedResponse::Head { cursor: after, .. }) = head else { panic!("{head:?}") };
    change(world, clients, 0, rename((tree.root, "file"), (tree.root, "new")));
    change(world, clients, 1, unlink(tree.root, "new"));
    let (user, revoked) = (User::Writer.key().name, Revoked::Device("laptop".into()));
    let revocation = Revocation { user, revoked, decision: world.last_position(), except: None };
    let record = world.sealed_server_body(&AccountRecord::Revoke(revocation));
    world.effects(&record);
    world.restart();

    for (file, expected) in [("file", "-"), ("new", "Writer/laptop")] {
        let request = HistoryRequest::Former { dir: tree.root, name: Some(name(file)), after: None };
        let page = world.response_to(reader, Extension::History(request));
        let Response::History(HistoryResponse::Former { entries, .. }) = page else { panic!("{page:?}") };
        assert_eq!(label(&entries[0].version.authors.deleted_by), expected);
    }
    let page =
        world.response_to(reader, Extension::Feed(FeedRequest::Changes { after, path: Bytes::new(), wait: false }));
    let Response::Feed(FeedResponse::Page { changes, .. }) = page else { panic!("{page:?}") };
    assert_eq!(Vec::from_iter(changes.iter().map(|change| label(&change.author))), ["Owner", "Writer/laptop"]);
    world.assert_consistent();
}

#[test]
fn a_replayed_append_belongs_to_the_user_who_replays_it() {
    let (world, clients, tree) = &mut team();
    let pieces = vec![piece(tree.chunk)];
    let append = Op::Upload(Upload::Write { ino: tree.file, at: WriteAt::End, pieces, reserved: false });
    // The mount had not seen the owner's write.
    let seen = Some(Position { offset: 0, ..world.last_position() });
    let request = Request { seen, ..Request::bare(Acked::default(), world.now(), append) };
    let record = world.sealed_request(&clients[1], 1, &request, &[]);
    world.effects(&record);
    assert_eq!(writers(&versions(world, &mut clients[0], "file")), ["Owner", "Owner", "Writer/laptop"]);
}

#[test]
fn a_running_session_has_an_author_from_the_upgrade_on() {
    let world = &mut World::at_version(2);
    let client = &mut world.enter(1, User::Owner, None).expect("opens");
    let file = world.mkfile(client, ROOT, "file");
    assert_eq!(writers(&versions(world, client, "file")), ["-"]);
    world.upgrade();
    world.call_with(client, write(file, 0, 4, 4), b"data").expect("writes");
    assert_eq!(writers(&versions(world, client, "file")), ["-", "Owner"]);
    world.assert_consistent();
}
