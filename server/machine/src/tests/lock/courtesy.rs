//! The locks and unlinked files that an expired session leaves to its successor.

use super::*;
use crate::AccountRecord;
use crate::sessions::EXPIRY_MS;
use proto::message::{Extension, Quota, Resource, Response};

/// A session that has expired with an exclusive lock on bytes 0 to 9 of one file, and another file open and unlinked.
struct Sleeper {
    world: World,
    id: SessionId,
    locked: Ino,
    unlinked: Ino,
}

impl Sleeper {
    fn new() -> Sleeper {
        let mut world = World::new();
        let client = &mut world.open(1);
        let (locked, unlinked) = (world.mkfile(client, ROOT, "locked"), world.mkfile(client, ROOT, "unlinked"));
        world.call(client, unlink(ROOT, "unlinked")).expect("unlinks");
        world.lock_call(client, lock(locked, process(1), (0, 9), Exclusive, false)).expect("locks");
        world.pass_ms(EXPIRY_MS);
        assert_eq!(world.machine.sessions().count(), 0);
        world.restart();
        audit(&world);
        Sleeper { world, id: client.id, locked, unlinked }
    }

    /// Whether a successor gets the lock, and whether it finds the unlinked file.
    fn wake(mut self) -> (bool, bool) {
        let ticket = Ticket { user_seen: self.world.last_position(), ..self.world.ticket(2) };
        let client = &mut self.world.open_ticket(&ticket, &[self.id]);
        let has_lock = self.reclaim(client, (0, 9));
        assert_eq!(self.reclaim(client, (0, 9)), has_lock, "a repeat has the same result");
        assert_eq!(self.world.machine.activity().locks, u64::from(has_lock));
        let has_file = self.world.call(client, Op::View(View::Getattr { ino: self.unlinked })).is_ok();
        audit(&self.world);
        (has_lock, has_file)
    }

    fn reclaim(&mut self, client: &mut Client, at: (u64, u64)) -> bool {
        let locks = vec![Lock { owner: process(1), pid: 0, range: range(at), mode: Exclusive }];
        let effects =
            self.world.send_extended(client, Extension::CARRIER, Extension::Reclaim(vec![(self.locked, locks)]));
        let reclaimed = Response::Reclaimed(vec![self.locked]).encode();
        effects.iter().any(|effect| matches!(effect, Effect::Answer { payload, .. } if *payload == reclaimed))
    }

    fn other_locks_briefly(&mut self, at: (u64, u64)) {
        let other = &mut self.world.open(3);
        self.world.lock_call(other, lock(self.locked, process(1), at, Shared, false)).expect("is granted at once");
        self.world.lock_call(other, unlock(self.locked, process(1), at)).expect("unlocks");
    }
}

#[test]
fn locks_and_unlinked_files_last_24_hours() {
    for (ms, survive) in [(24 * 3_600_000 - 1000, true), (24 * 3_600_000, false)] {
        let mut sleeper = Sleeper::new();
        let now = sleeper.world.machine.cluster.now_mut();
        *now = now.plus_ms(ms);
        sleeper.world.tick(500);
        assert_eq!(sleeper.world.machine.needs_ticks(), survive);
        assert_eq!(sleeper.wake(), (survive, survive));
    }
}

#[test]
fn only_a_conflicting_lock_ends_a_dormant_one() {
    for (at, survives) in [((9, 10), false), ((10, 11), true)] {
        let mut sleeper = Sleeper::new();
        sleeper.other_locks_briefly(at);
        sleeper.world.assert_replayable();
        assert_eq!(sleeper.wake(), (survives, true));
    }
}

#[test]
fn a_lock_that_never_reached_the_log_is_reclaimed_unless_others_locked_the_file() {
    for is_contended in [false, true] {
        let mut sleeper = Sleeper::new();
        if is_contended {
            sleeper.other_locks_briefly((20, 29));
        }
        let client = &mut sleeper.world.open_ticket(&sleeper.world.ticket(2), &[sleeper.id]);
        assert_eq!(sleeper.reclaim(client, (20, 29)), !is_contended);
    }
}

#[test]
fn another_session_can_neither_reclaim_nor_be_delegated_the_file() {
    let mut sleeper = Sleeper::new();
    let other = &mut sleeper.world.open(DELEGABLE);
    assert!(!sleeper.reclaim(other, (0, 9)));
    let effects = sleeper.world.send(other, Op::View(View::Extents { ino: sleeper.locked, from: 0, limit: 1 }));
    assert!(!reply_of(&effects, other).expect("replies").delegated.contains(&Lease::Content(sleeper.locked)));
    sleeper.world.send(other, Op::Session(SessionOp::Close));
    assert_eq!(sleeper.wake(), (true, true));
}

#[test]
fn a_revocation_or_an_epoch_leaves_nothing() {
    let mut sleeper = Sleeper::new();
    let (user, decision) = (sleeper.world.ticket(1).user, sleeper.world.last_position());
    sleeper.world.server_record(ServerRecord::UserEnded { user, decision });
    assert_eq!(sleeper.wake(), (false, false));

    let mut sleeper = Sleeper::new();
    sleeper.world.begin_epoch(2);
    sleeper.world.after_grace();
    assert_eq!(sleeper.wake(), (false, false));
}

#[test]
fn an_unlinked_file_goes_when_another_client_needs_its_quota() {
    let mut sleeper = Sleeper::new();
    let (quota, decision) = (Quota { bytes: None, inodes: Some(2) }, sleeper.world.last_position());
    sleeper.world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
    let other = &mut sleeper.world.open(3);
    let reserve = SessionOp::Reserve { of: Resource::Inodes, keep: 0, need: 1, extra: 0, part: false };
    assert_eq!(sleeper.world.call(other, Op::Session(reserve)), Ok(Outcome::Reserved { amount: 0, more: true }));
    assert_eq!(sleeper.wake(), (true, false));
}

#[test]
fn a_file_that_another_client_deletes_is_not_kept_for_a_silent_one() {
    let (mut world, _, mut other, ino) = two_sessions();
    world.pass_ms(EXPIRY_MS / 2);
    world.call(&mut other, unlink(ROOT, "f")).expect("unlinks");
    world.pass_ms(EXPIRY_MS / 2);
    assert_eq!(world.call(&mut other, Op::View(View::Getattr { ino })), Err(Refusal::Stale));
}

#[test]
fn refused_writes_cost_an_unlinked_file_only_if_the_server_asks_for_its_space() {
    for is_requested in [false, true] {
        let mut sleeper = Sleeper::new();
        let world = &mut sleeper.world;
        world.append_ms += 500;
        world.server_record(ServerRecord::Tick { elapsed_ms: 500, disk: DiskSpace::Full });
        assert!(world.machine.is_disk_full() && world.machine.namespaces_with_dormant_files().eq([NAMESPACE]));
        if is_requested {
            let record = world.sealed_server_body(&AccountRecord::FreeDormantFiles { namespace: NAMESPACE });
            world.effects(&record);
        }
        assert_eq!(sleeper.wake(), (true, !is_requested));
    }
}
