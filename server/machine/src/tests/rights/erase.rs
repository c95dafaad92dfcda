//! The erasure of a removed user's home and shares.

use super::*;
use crate::check::{StateReport, check};
use crate::{Feature, PolicyChange, next_to_erase};

impl World {
    pub(in crate::tests) fn apply_account_record(&mut self, record: &AccountRecord) {
        let record = self.sealed_server_body(record);
        self.effects(&record);
    }

    /// Removes the owner, upgrades, and checks the state after each step.
    fn erase_owner(&mut self) -> StateReport {
        let (user, home, decision) = (User::Owner.key().name, NAMESPACE, self.last_position());
        let revocation = Revocation { user: user.clone(), revoked: Revoked::User { home }, decision, except: None };
        if self.machine.version() >= 2 {
            self.apply_account_record(&AccountRecord::Revoke(revocation));
        }
        self.server_record(ServerRecord::Version { version: Feature::Erasure.since() });
        let change = PolicyChange { limit: None, protect_ms: Some(86_400_000) };
        self.apply_account_record(&AccountRecord::HistoryPolicy { replies_partition: 0, user, home, change });
        for _ in 0..50 {
            self.apply_account_record(&AccountRecord::Erase { home });
            self.tick(500);
            self.restart();
            let report = check(&self.machine, &mut self.kv, &mut |_, _| {});
            assert_eq!(report.violations.told, Vec::<String>::new());
            if next_to_erase(&mut self.kv, home).is_none() {
                self.assert_replayable();
                return report;
            }
        }
        panic!("the erasure does not end");
    }
}

#[test]
fn a_home_with_snapshots_is_freed_and_a_share_with_members_stays() {
    let Fixture { mut world, mut home, shared, private, .. } = Fixture::new();
    world.response_to(&mut home, Extension::Feed(FeedRequest::Head { since: None }));
    for name in ["first", "second"] {
        let snapshot = HistoryRequest::CreateSnapshot { name: name.into(), mark: private.mark };
        world.response_to(&mut home, Extension::History(snapshot));
    }
    world.call_with(&mut home, write(private.file, 0, 4, 4), b"next").expect("writes");
    world.entry(&mut home, link(private.file, ROOT, "link"));

    let report = world.erase_owner();
    assert_eq!((report.names, report.chunks), (3, 1));
    assert!(crate::is_referenced(&mut world.kv, SHARE, &shared.chunk));
}

#[test]
fn a_share_whose_members_were_revoked_is_freed() {
    let Fixture { mut world, mut home, .. } = Fixture::new();
    let ShareRow { version, key_epoch, .. } = ShareRow::read(&mut world.kv, SHARE).expect("exists");
    let revoke = AccountRequest::SetMembers { share: SHARE, version, key_epoch: key_epoch + 1, members: Vec::new() };
    world.account(&mut home, revoke).expect("revokes");
    let report = world.erase_owner();
    assert_eq!((report.inodes, report.chunks, report.history_rows), (2, 0, 0));
}

#[test]
fn a_deep_tree_of_version_1_is_freed_in_steps() {
    let mut world = World::new();
    let mut dir = ROOT;
    for session in 1..=4 {
        let client = &mut world.open(session);
        for _ in 0..150 {
            dir = world.mkdir(client, dir, "dir");
            let file = world.mkfile(client, dir, "file");
            world.call_with(client, write(file, 0, 4, 4), b"data").expect("writes");
        }
        world.send(client, Op::Session(SessionOp::Close));
    }
    let report = world.erase_owner();
    assert_eq!((report.inodes, report.chunks, report.history_rows), (1, 0, 0));
}
