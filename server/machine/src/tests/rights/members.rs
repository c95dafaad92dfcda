//! Leaving a share, and disabling a user.

use super::*;
use crate::{StatusRequest, is_disabled};
use proto::message::{Admin, AdminRequest, NewUser};

fn leave_call() -> Extension {
    Extension::Account(Box::new(AccountRequest::LeaveShare { share: SHARE, key: Bytes::new() }))
}

fn share(world: &mut World) -> ShareRow {
    ShareRow::read(&mut world.kv, SHARE).expect("exists")
}

#[test]
fn only_members_leave_and_nobody_else_loses_access() {
    for user in USERS {
        let Fixture { mut world, mut home, .. } = Fixture::new();
        let mut sessions = Vec::new();
        for (id, other) in (10..).zip(&USERS[..3]) {
            let mut client = world.enter(id, *other, other.role()).expect("opens");
            assert_eq!(world.call_extended(&mut client, Extension::CARRIER, leave_call()), Err(Refusal::NotPermitted));
            sessions.push((*other, client.id));
        }
        let (caller, version) = (world.enter(9, user, None).expect("opens").id, share(&mut world).version);
        let leave =
            AccountRecord::Leave { share: SHARE, member: world.machine.clients.sessions.caller(caller), version };
        world.apply_account_record(&leave);
        for (id, (other, session)) in (20..).zip(sessions) {
            let stays = other != user || user == User::Owner;
            assert_eq!(world.machine.is_live(session), stays, "{other:?} after {user:?} left");
            assert_eq!(world.enter(id, other, other.role()).is_some(), stays, "{other:?} after {user:?} left");
        }
        world.set_members(&mut home, &MEMBERS).expect("grants");
        world.apply_account_record(&leave);
        assert_eq!(share(&mut world).members.len(), 2, "a late record ended the new membership");
        world.assert_consistent();
    }
}

#[test]
fn machine_version_2_does_not_know_leaving() {
    let mut world = World::at_version(2);
    let home = &mut world.enter(1, User::Writer, None).expect("opens");
    assert_eq!(world.call_extended(home, Extension::CARRIER, leave_call()), Err(Refusal::NotUnderstood));
}

#[test]
fn disabling_ends_only_that_users_sessions_and_tickets() {
    for user in &USERS[..3] {
        let (Fixture { mut world, .. }, UserKey { name, home, .. }) = (Fixture::new(), user.key());
        let (credentials, public_key, namespace_keys) = Default::default();
        let users = vec![NewUser { name: name.clone(), uid: 0, gid: 0, credentials, public_key, namespace_keys }];
        let admin = Admin::UserAdd { first_namespace: home, users };
        world.server_record(ServerRecord::Admin(AdminRequest { replies_partition: 0, admin }));
        let set = |world: &mut World, is_disabled| {
            let seen = crate::user(&mut world.kv, &name).expect("exists").seen;
            let request = StatusRequest::Set { user: name.clone(), seen, is_disabled };
            let record = AccountRecord::UserStatus { replies_partition: 0, request };
            world.apply_account_record(&record);
            record
        };
        let mut sessions = Vec::new();
        for (id, (other, role)) in (10..).zip(USERS[..3].iter().flat_map(|user| [(*user, None), (*user, user.role())]))
        {
            sessions.push((other, role, world.enter(id, other, role).expect("opens").id));
        }

        let disable = set(&mut world, true);
        world.restart();
        assert!(is_disabled(&mut world.kv, home));
        world.apply_account_record(&AccountRecord::Revoke(world.machine.pending_revocations()[0].clone()));
        for (id, (other, role, session)) in (20..).zip(sessions) {
            assert_eq!(world.machine.is_live(session), other != *user, "{other:?} as {role:?}");
            assert_eq!(world.enter(id, other, role).is_some(), other != *user, "{other:?} as {role:?}");
        }
        assert_eq!(share(&mut world).members.len(), 2);
        set(&mut world, false);
        world.apply_account_record(&disable);
        assert!(!is_disabled(&mut world.kv, home), "a late record disabled the user again");
        world.assert_consistent();
    }
}
