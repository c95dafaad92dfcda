//! The start of a member's history, and suspensions after a restore.

use super::*;
use proto::message::FeedResponse;

const WITH_LATE_MEMBER: [(User, Role); 2] = [(User::Writer, Role::Writer), (User::Stranger, Role::Writer)];
const ALL_ROUTES: [&str; 11] =
    ["feed", "view", "id", "snapshot", "restore", "copy", "hold", "versions", "deleted", "former", "snapshots"];

fn history(world: &mut World, client: &mut Client, request: HistoryRequest) -> HistoryResponse {
    match world.response_to(client, Extension::History(request)) {
        Response::History(response) => response,
        other => panic!("{other:?}"),
    }
}

fn mark_now(world: &mut World, client: &mut Client) -> Mark {
    match history(world, client, HistoryRequest::Resolve(When::Now)) {
        HistoryResponse::Mark(mark) => mark,
        other => panic!("{other:?}"),
    }
}

/// A file that the owner has deleted between two snapshots.
struct Deletion {
    tree: Tree,
    cursor: FeedCursor,
}

impl Deletion {
    fn new(world: &mut World, tree: Tree) -> Deletion {
        let owner = &mut world.enter(9, User::Owner, Some(Role::Owner)).expect("opens");
        let head = world.response_to(owner, Extension::Feed(FeedRequest::Head { since: None }));
        let Response::Feed(FeedResponse::Head { cursor, .. }) = head else { panic!("{head:?}") };
        history(world, owner, HistoryRequest::CreateSnapshot { name: "before".into(), mark: tree.mark });
        world.call(owner, unlink(tree.root, "file")).expect("removes");
        let mark = mark_now(world, owner);
        history(world, owner, HistoryRequest::CreateSnapshot { name: "after".into(), mark });
        Deletion { tree, cursor }
    }

    /// The requests through which a new session of this user learns of the file or the snapshots.
    fn routes(&self, world: &mut World, id: u8, user: User, role: Role) -> Vec<&'static str> {
        let Tree { root: dir, file: ino, mark, .. } = self.tree;
        let client = &mut world.enter(id, user, Some(role)).expect("opens");
        let changes = FeedRequest::Changes { after: self.cursor, path: Bytes::new(), wait: false };
        let mut found =
            vec![world.response_to(client, Extension::Feed(changes)) != Response::Feed(FeedResponse::Expired)];
        for (op, extension) in [
            (lookup(dir, "file"), Extension::At { mark, cache: false }),
            (Extension::CARRIER, Extension::History(HistoryRequest::Resolve(When::Mark(mark.id)))),
            (Extension::CARRIER, Extension::History(HistoryRequest::Resolve(When::Snapshot("after".into())))),
            (create(dir, &format!("copy{id}"), FileKind::File), Extension::Restore { mark, ino }),
            (create(dir, "copy", FileKind::File), publish(NewContent::Copy { ino, mark: Some(mark) })),
            (Extension::CARRIER, Extension::History(HistoryRequest::Hold { source: mark })),
        ] {
            found.push(world.call_extended(client, op, extension).is_ok());
        }
        for request in [
            HistoryRequest::Versions { path: vec![name("file")], from: Position::default() },
            HistoryRequest::Deleted { dir, after: None },
            HistoryRequest::Former { dir, name: None, after: None },
            HistoryRequest::Snapshots,
        ] {
            found.push(match history(world, client, request) {
                HistoryResponse::Versions { versions, .. } => !versions.is_empty(),
                HistoryResponse::Deleted { entries, .. } => !entries.is_empty(),
                HistoryResponse::Former { entries, .. } => !entries.is_empty(),
                HistoryResponse::Snapshots(snapshots) => !snapshots.is_empty(),
                other => panic!("{other:?}"),
            });
        }
        ALL_ROUTES.into_iter().zip(found).filter(|(_, is_found)| *is_found).map(|(route, _)| route).collect()
    }
}

#[test]
fn a_member_reads_nothing_from_before_joining() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    let deletion = Deletion::new(&mut world, shared);
    world.set_members(&mut home, &WITH_LATE_MEMBER).expect("grants");
    assert_eq!(deletion.routes(&mut world, 10, User::Stranger, Role::Writer), [""; 0]);
    assert_eq!(deletion.routes(&mut world, 11, User::Writer, Role::Writer), ALL_ROUTES);
    assert_eq!(deletion.routes(&mut world, 12, User::Owner, Role::Owner), ALL_ROUTES);
    world.assert_consistent();
}

#[test]
fn a_new_role_keeps_the_start_and_rejoining_starts_anew() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    let deletion = Deletion::new(&mut world, shared);
    world.set_members(&mut home, &[(User::Reader, Role::Writer)]).expect("promotes one and revokes the other");
    world.set_members(&mut home, &[(User::Reader, Role::Writer), (User::Writer, Role::Writer)]).expect("grants");
    assert_eq!(deletion.routes(&mut world, 10, User::Reader, Role::Writer), ALL_ROUTES);
    assert_eq!(deletion.routes(&mut world, 11, User::Writer, Role::Writer), [""; 0]);
    world.assert_consistent();
}

#[test]
fn a_member_from_machine_version_7_keeps_all_history() {
    let mut world = World::at_version(7);
    let mut home = world.enter(1, User::Owner, None).expect("opens");
    world.account(&mut home, AccountRequest::CreateShare { name: name("share"), origin: ROOT }).expect("creates");
    let shared = world.populate(2, Some(Role::Owner));
    let deletion = Deletion::new(&mut world, shared);
    world.set_members(&mut home, &MEMBERS).expect("grants");
    world.upgrade();
    world.set_members(&mut home, &WITH_LATE_MEMBER).expect("grants");
    assert_eq!(deletion.routes(&mut world, 10, User::Writer, Role::Writer), ALL_ROUTES);
    assert_eq!(deletion.routes(&mut world, 11, User::Stranger, Role::Writer), [""; 0]);
    world.assert_consistent();
}

#[test]
fn a_member_finds_the_first_deletion_after_joining_and_no_earlier_name_in_a_cursor() {
    let Fixture { mut world, mut home, shared: Tree { root: dir, .. }, .. } = Fixture::new();
    let owner = &mut world.enter(9, User::Owner, Some(Role::Owner)).expect("opens");
    let names = Vec::from_iter((0..300).map(|number| format!("secret{number}")));
    for name in &names {
        world.mkfile(owner, dir, name);
    }
    mark_now(&mut world, owner);
    for name in &names {
        world.call(owner, unlink(dir, name)).expect("removes");
    }
    world.set_members(&mut home, &WITH_LATE_MEMBER).expect("grants");
    world.call(owner, unlink(dir, "symlink")).expect("removes");

    let member = &mut world.enter(10, User::Stranger, Some(Role::Writer)).expect("opens");
    let deleted = history(&mut world, member, HistoryRequest::Deleted { dir, after: None });
    let HistoryResponse::Deleted { entries, next: None } = deleted else { panic!("{deleted:?}") };
    let [(found, version)] = &entries[..] else { panic!("{entries:?}") };
    assert_eq!(*found, name("symlink"));
    let at = Extension::At { mark: version.last, cache: false };
    assert!(world.call_extended(member, lookup(dir, "symlink"), at).is_ok());
    let former = history(&mut world, member, HistoryRequest::Former { dir, name: None, after: None });
    assert!(matches!(&former, HistoryResponse::Former { entries, next: None } if entries.len() == 1), "{former:?}");
}

fn suspended(world: &mut World) -> Vec<UserName> {
    let UserKey { name, home, .. } = User::Owner.key();
    let mut info = ShareRow::read(&mut world.kv, SHARE).and_then(|row| row.seen_by(&name, home)).expect("exists");
    crate::add_limit_and_suspensions(&mut world.kv, &mut info);
    info.suspended
}

#[test]
fn only_a_restore_suspends_members_and_only_the_owner_confirms_them() {
    let Fixture { mut world, .. } = Fixture::new();
    let [writer, reader] = MEMBERS.map(|(user, _)| user.key().name);
    world.begin_epoch(2);
    assert!(suspended(&mut world).is_empty());
    let mut record = world.epoch_record(3, Some(world.machine.dump_hash()), false);
    if let ServerRecord::Epoch { is_restore, .. } = &mut record {
        *is_restore = true;
    }
    world.server_record(record);
    world.begin_epoch(4);
    world.after_grace();
    assert_eq!(suspended(&mut world), [writer.clone(), reader.clone()]);

    let confirm = ShareChange::Confirm(vec![writer]);
    let member = &mut world.enter(10, User::Writer, None).expect("opens");
    assert_eq!(world.amend(member, confirm.clone()), Err(AccountRefusal::NotOwner));
    let home = &mut world.enter(11, User::Owner, None).expect("opens");
    let outdated = AccountRequest::AmendShare { share: SHARE, version: Position::default(), change: confirm.clone() };
    assert_eq!(world.account(home, outdated), Err(AccountRefusal::Conflict));
    world.amend(home, confirm).expect("confirms");
    world.set_members(home, &[MEMBERS[0], (User::Reader, Role::Writer), WITH_LATE_MEMBER[1]]).expect("grants");
    assert_eq!(suspended(&mut world), [reader]);
    world.assert_consistent();
}

#[test]
fn a_session_that_outlives_its_membership_reads_no_earlier_state() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    let Tree { root, mark, .. } = Deletion::new(&mut world, shared).tree;
    world.set_members(&mut home, &WITH_LATE_MEMBER).expect("grants");
    let member = &mut world.enter(DELEGABLE, User::Stranger, Some(Role::Writer)).expect("opens");
    world.send(member, create(root, "held", FileKind::Dir));
    world.set_members(&mut home, &[]).expect("revokes");
    assert!(world.machine.is_live(member.id));
    assert!(world.call_extended(member, lookup(root, "file"), Extension::At { mark, cache: false }).is_err());
}
