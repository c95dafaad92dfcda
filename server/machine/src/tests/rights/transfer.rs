//! The transfer of a share with its usage and history, and its deletion by an administrator.

use super::*;
use crate::{Caller, HistoryLimit, OwnerCopy, PolicyChange, ShareRecord, deleted_share, is_referenced};
use proto::keys::{KeyPair, NamespaceKey, ShareSecret};
use proto::message::{HandoverProof, PerResource, ShareHandover};

/// A home in another partition.
const REMOTE: NamespaceId = NamespaceId(17);

fn caller(user: User) -> Caller {
    let UserKey { name: user, home, .. } = user.key();
    Caller { session: SessionId([9; 16]), user, home, credential: None, user_seen: Position::default() }
}

fn row(world: &mut World) -> ShareRow {
    ShareRow::read(&mut world.kv, SHARE).expect("exists")
}

fn append(world: &mut World, record: ShareRecord) {
    let record = world.sealed_server_body(&AccountRecord::Share(Box::new(record)));
    world.effects(&record);
}

fn recipient(world: &mut World, home: NamespaceId, quota_bytes: Option<u64>) -> OwnerCopy {
    let mut settings = world.machine.owner_state(&mut world.kv, home).settings;
    (settings.quota.bytes, settings.quota_decision) = (quota_bytes, Some(world.last_position()));
    OwnerCopy { home, settings, used_elsewhere: PerResource::default() }
}

fn request(world: &mut World, to: User, home: NamespaceId) -> Box<ShareHandover> {
    let share = row(world);
    let info = share.seen_by(&share.owner, share.owner_home).expect("the owner's view");
    let secret = ShareSecret::derive(&NamespaceKey::generate(1), SHARE, &info.salt);
    let key = |name, home| UserKey::new(name, home, KeyPair::generate().public());
    let (to, previous) = (key(to.key().name, home), key(share.owner, share.owner_home));
    let mut transfer = ShareHandover::new(&secret, &info, &to, Some(&previous)).expect("valid keys");
    transfer.to.proof = Some(HandoverProof::by_administrator(&info, &secret, &NamespaceKey::generate(1)));
    Box::new(transfer)
}

/// Applies the record even if the check refuses it, and then again.
fn transfer(world: &mut World, by: User, to: User, recipient: OwnerCopy) -> Result<(), AccountRefusal> {
    let (transfer, by) = (request(world, to, recipient.home), Some(caller(by)));
    let result = world.machine.check_transfer(&mut world.kv, by.as_ref(), &transfer, &recipient);
    let record = ShareRecord::Transfer { by, transfer, recipient };
    for changes_rows in [result.is_ok(), false] {
        let before = world.kv.clone();
        append(world, record.clone());
        assert_eq!(world.kv != before, changes_rows, "{result:?}");
    }
    world.restart();
    world.assert_consistent();
    result
}

#[test]
fn only_the_owner_transfers_a_share_or_has_changes_forwarded() {
    for user in USERS {
        let Fixture { mut world, .. } = Fixture::new();
        let expected = if user == User::Owner { Ok(()) } else { Err(AccountRefusal::NotOwner) };
        let ShareRow { version, key_epoch, mut members, .. } = row(&mut world);
        members.pop();
        let request = AccountRequest::SetMembers { share: SHARE, version, key_epoch, members };
        assert_eq!(world.machine.check_forward(&mut world.kv, &caller(user), &request), expected);
        append(&mut world, ShareRecord::Forward { caller: caller(user), request });
        assert_eq!(row(&mut world).members.len() == 1, expected.is_ok(), "{user:?}");
        let to = recipient(&mut world, REMOTE, None);
        assert_eq!(transfer(&mut world, user, User::Stranger, to), expected, "{user:?}");
    }
}

#[test]
fn a_transfers_proof_is_stored_from_version_5() {
    for version in [4, 5] {
        let mut world = World::at_version(version);
        let mut home = world.enter(1, User::Owner, None).expect("opens");
        world.account(&mut home, AccountRequest::CreateShare { name: name("share"), origin: ROOT }).expect("creates");
        world.set_members(&mut home, &MEMBERS).expect("grants");
        let to = recipient(&mut world, REMOTE, None);
        transfer(&mut world, User::Owner, User::Stranger, to).expect("transfers");
        assert_eq!(row(&mut world).transferred.expect("transferred").keys.proof.is_some(), version == 5);
    }
}

#[test]
fn a_transfer_shortens_no_retention() {
    const YEAR_MS: u64 = 365 * 86_400_000;
    let retention_ms =
        |world: &mut World| world.machine.share_usage(&mut world.kv, SHARE).expect("exists").retention_ms;
    for (recipients_ms, expected_ms) in [(1000, YEAR_MS), (2 * YEAR_MS, 2 * YEAR_MS)] {
        let Fixture { mut world, mut home, .. } = Fixture::new();
        world.response_to(&mut home, Extension::History(HistoryRequest::SetRetention { retention_ms: YEAR_MS }));
        let mut to = recipient(&mut world, REMOTE, None);
        to.settings.inherited_ms = Some(recipients_ms);
        transfer(&mut world, User::Owner, User::Stranger, to.clone()).expect("transfers");
        assert_eq!(retention_ms(&mut world), expected_ms);

        // Only a share that has not needed its old retention follows its new owner.
        to.settings.inherited_ms = Some(3 * YEAR_MS);
        append(&mut world, ShareRecord::OwnerCopy(to));
        assert_eq!(retention_ms(&mut world), if recipients_ms < YEAR_MS { YEAR_MS } else { 3 * YEAR_MS });
    }
}

#[test]
fn open_sessions_continue_with_their_new_rights() {
    let Fixture { mut world, mut home, .. } = Fixture::new();
    let mut old = world.enter(9, User::Owner, Some(Role::Owner)).expect("opens");
    let mut new = world.enter(10, User::Writer, Some(Role::Writer)).expect("opens");
    let to = recipient(&mut world, User::Writer.key().home, None);
    transfer(&mut world, User::Owner, User::Writer, to).expect("transfers");
    let purge = &calls(Role::Owner, [Extension::History(HistoryRequest::Purge { before: None })])[0];
    assert_eq!(world.refusal_of(&mut old, purge), Some(Refusal::NotPermitted));
    assert_eq!(world.refusal_of(&mut new, purge), None);
    assert_eq!(world.set_members(&mut home, &[]), Err(AccountRefusal::NotOwner));
    assert!(world.enter(11, User::Owner, Some(Role::Owner)).is_none());

    let UserKey { name, home, .. } = User::Writer.key();
    let mut sent = row(&mut world).seen_by(&name, home).expect("the owner's view");
    sent.encode_owner();
    assert_eq!((sent.role, &sent.members[0].user.name), (Some(Role::Writer), &name), "what an older client sees");
}

#[test]
fn a_late_member_who_becomes_the_owner_reads_all_history_and_so_does_the_previous_owner() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    world.set_members(&mut home, &[(User::Stranger, Role::Writer)]).expect("grants");
    let mut old = world.enter(9, User::Owner, Some(Role::Owner)).expect("opens");
    let mut new = world.enter(10, User::Stranger, Some(Role::Writer)).expect("opens");
    let extension = Some(Extension::At { mark: shared.mark, cache: false });
    let read = &Case { needs: Role::Reader, op: lookup(shared.root, "file"), extension };
    assert_eq!(world.refusal_of(&mut new, read), Some(Refusal::Stale));
    let to = recipient(&mut world, User::Stranger.key().home, None);
    transfer(&mut world, User::Owner, User::Stranger, to).expect("transfers");
    assert_eq!((world.refusal_of(&mut old, read), world.refusal_of(&mut new, read)), (None, None));
}

#[test]
fn usage_and_reservations_move_only_if_the_share_fits() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    let mut to = recipient(&mut world, REMOTE, Some(10_000));
    let quota = Quota { bytes: Some(147), inodes: None };
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision: world.last_position() });
    let writer = &mut world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    world.call(writer, Op::Session(reserve(30))).expect("reserves");
    let unlimited = recipient(&mut world, REMOTE, None);
    assert_eq!(
        transfer(&mut world, User::Owner, User::Stranger, unlimited),
        Err(AccountRefusal::AdministratorRequired)
    );
    // Each tree has 51 bytes.
    to.used_elsewhere.bytes = 9950;
    assert_eq!(transfer(&mut world, User::Owner, User::Stranger, to.clone()), Err(AccountRefusal::QuotaExceeded));
    to.used_elsewhere.bytes = 9913;
    transfer(&mut world, User::Owner, User::Stranger, to).expect("fits");
    assert_eq!(world.call(&mut home, Op::Session(reserve(99))), Ok(Outcome::Reserved { amount: 96, more: false }));
    let more = SessionOp::Reserve { of: Resource::Bytes, keep: 30, need: 7, extra: 0, part: true };
    assert_eq!(world.call(writer, Op::Session(more)), Ok(Outcome::Reserved { amount: 6, more: false }));
    assert_eq!(world.machine.activity().reserved_bytes, 96 + 30 + 6);
    assert_eq!(world.call_with(writer, write(shared.file, 4, 37, 1), b"x"), Err(Refusal::QuotaExceeded));
    world.call_with(writer, write(shared.file, 4, 36, 1), b"x").expect("fits");
    world.assert_consistent();
}

#[test]
fn a_transfer_neither_thins_history_nor_ends_its_protection() {
    let Fixture { mut world, shared, .. } = Fixture::new();
    let mut to = recipient(&mut world, REMOTE, None);
    let mut change = to.settings.policy;
    change.protect_ms = Some(86_400_000);
    let protect =
        AccountRecord::HistoryPolicy { replies_partition: 0, user: User::Owner.key().name, home: NAMESPACE, change };
    let record = world.sealed_server_body(&protect);
    world.effects(&record);
    let writer = &mut world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    world.call(writer, unlink(shared.root, "file")).expect("unlinks");

    assert_eq!(transfer(&mut world, User::Owner, User::Stranger, to.clone()), Err(AccountRefusal::HistoryProtected));
    (to.settings.policy.protect_ms, to.settings.policy.limit) = (change.protect_ms, Some(HistoryLimit::Bytes(1)));
    assert_eq!(transfer(&mut world, User::Owner, User::Stranger, to.clone()), Err(AccountRefusal::HistoryTooLarge));
    to.settings.policy = change;
    transfer(&mut world, User::Owner, User::Stranger, to).expect("transfers");
    assert_eq!(world.machine.owner_state(&mut world.kv, REMOTE).settings.policy, change);
    assert!(is_referenced(&mut world.kv, SHARE, &shared.chunk));
}

#[test]
fn churn_in_a_received_share_expires_none_of_the_owners_own_versions() {
    let Fixture { mut world, shared, .. } = Fixture::new();
    let to = recipient(&mut world, User::Writer.key().home, None);
    transfer(&mut world, User::Owner, User::Writer, to).expect("transfers");
    assert_thinned_separately(world, User::Writer, User::Owner, shared.file);
}

#[test]
fn churn_in_an_unfinished_share_expires_none_of_the_owners_own_versions() {
    let Fixture { world, shared, .. } = Fixture::new();
    assert_thinned_separately(world, User::Owner, User::Writer, shared.file);
}

#[test]
fn churn_on_a_low_disk_thins_a_home_but_not_its_shares() {
    let Fixture { mut world, shared, .. } = Fixture::new();
    let home = User::Owner.key().home;
    let own = &mut world.enter(9, User::Owner, None).expect("opens");
    let writer = &mut world.enter(10, User::Writer, Some(Role::Writer)).expect("opens");
    let file = world.mkfile(own, Ino::root(home), "own");
    let own_bytes = churn(&mut world, own, file, 5);
    let shared_bytes = churn(&mut world, writer, shared.file, 12);
    assert!(crate::home_usage(&mut world.kv)[&home].history_bytes < shared_bytes, "members' churn is not the owner's");

    let scope = crate::ThinningScope::Churn;
    let record = world.sealed_server_body(&AccountRecord::ShrinkHistory { home, target_bytes: 0, scope });
    world.effects(&record);
    assert!(churn(&mut world, own, file, 0) < own_bytes);
    assert_eq!(churn(&mut world, writer, shared.file, 0), shared_bytes);
}

/// Overwrites a file `count` times, and returns the size of its namespace's history.
fn churn(world: &mut World, client: &mut Client, file: Ino, count: usize) -> u64 {
    for _ in 0..count {
        world.call_with(client, write(file, 0, 100_000, 4), b"data").expect("writes");
        world.response_to(client, Extension::History(HistoryRequest::Resolve(When::Now)));
        world.tick(500);
    }
    match world.response_to(client, Extension::History(HistoryRequest::Usage)) {
        Response::History(HistoryResponse::Usage(usage)) => usage.bytes,
        other => panic!("{other:?}"),
    }
}

fn assert_thinned_separately(mut world: World, owner: User, member: User, shared_file: Ino) {
    let UserKey { name: user, home, .. } = owner.key();
    let change = PolicyChange { limit: Some(HistoryLimit::Bytes(500_000)), protect_ms: None };
    let record = world.sealed_server_body(&AccountRecord::HistoryPolicy { replies_partition: 0, user, home, change });
    world.effects(&record);
    let own = &mut world.enter(9, owner, None).expect("opens");
    let writer = &mut world.enter(10, member, Some(Role::Writer)).expect("opens");
    let file = world.mkfile(own, Ino::root(home), "own");
    let own_bytes = churn(&mut world, own, file, 5);
    assert!(own_bytes >= 400_000 && churn(&mut world, writer, shared_file, 12) <= 500_000);
    assert_eq!(churn(&mut world, own, file, 0), own_bytes);
}

#[test]
fn the_request_needs_a_home_session_version_3_and_a_valid_login() {
    let Fixture { mut world, .. } = Fixture::new();
    let transfer = request(&mut world, User::Stranger, REMOTE);
    let call = Extension::Account(Box::new(AccountRequest::TransferShare(transfer.clone())));
    let mut older = World::at_version(2);
    for (world, role, refusal) in
        [(&mut world, Some(Role::Owner), Refusal::NotPermitted), (&mut older, None, Refusal::NotUnderstood)]
    {
        let client = &mut world.enter(9, User::Owner, role).expect("opens");
        assert_eq!(world.call_extended(client, Extension::CARRIER, call.clone()), Err(refusal));
    }
    let (user, decision) = (User::Owner.key().name, world.last_position());
    let record = world.sealed_server_body(&AccountRecord::Revoke(Revocation {
        user,
        revoked: Revoked::Password,
        decision,
        except: None,
    }));
    world.effects(&record);
    let recipient = recipient(&mut world, REMOTE, None);
    append(&mut world, ShareRecord::Transfer { by: Some(caller(User::Owner)), transfer, recipient });
    assert_eq!(row(&mut world).owner_home, NAMESPACE);
}

#[test]
fn an_administrators_deletion_ends_the_sessions_and_frees_only_the_share() {
    let Fixture { mut world, shared, private, .. } = Fixture::new();
    let writer = world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    append(&mut world, ShareRecord::Destroy { share: SHARE });
    assert!(!world.machine.is_live(writer.id) && world.enter(10, User::Owner, Some(Role::Owner)).is_none());
    for _ in 0..5 {
        let record = world.sealed_server_body(&AccountRecord::Erase { home: SHARE });
        world.effects(&record);
        world.tick(500);
        world.assert_consistent();
    }
    let listed = row(&mut world).seen_by(&User::Owner.key().name, NAMESPACE).expect("stays listed for `kfs recover`");
    assert_eq!((listed.role, listed.key_epoch), (None, 1));
    assert_eq!(deleted_share(&mut world.kv, NamespaceId(0)), None);
    assert!(
        !is_referenced(&mut world.kv, SHARE, &shared.chunk) && is_referenced(&mut world.kv, NAMESPACE, &private.chunk)
    );
    assert_eq!(world.machine.owner_state(&mut world.kv, NAMESPACE).used.bytes, 51);
}
