//! A replay must not undo the changes that other clients have made since.

use super::*;

/// Returns the successor of a session that created a file, an unrelated session, the file, and the position of its
/// creation.
fn replaced_session() -> (World, Client, Client, Ino, Position) {
    let mut world = World::new();
    let mut first = world.open(1);
    let file = world.mkfile(&mut first, ROOT, "f");
    let seen = world.last_position();
    // The client's own later changes are no conflict, in any of its sessions.
    world.call_with(&mut first, write(file, 0, 3, 3), b"own").expect("written");
    let ticket = world.ticket(2);
    let second = world.open_ticket(&ticket, &[first.id]);
    let other = world.open(3);
    (world, second, other, file, seen)
}

impl World {
    pub fn send_replay(&mut self, client: &mut Client, seen: Position, op: Op, payload: &[u8]) -> Vec<Effect> {
        client.number += 1;
        let request = Request { seen: Some(seen), ..Request::bare(Acked::default(), self.now(), op) };
        client.last = self.sealed_request(client, client.number, &request, payload);
        let record = client.last.clone();
        self.effects(&record)
    }

    fn replay(&mut self, client: &mut Client, seen: Position, op: Op) -> Result<Outcome, Refusal> {
        let payload: &[u8] = if matches!(op, Op::Upload(Upload::Write { .. })) { b"old" } else { &[] };
        let effects = self.send_replay(client, seen, op, payload);
        reply_of(&effects, client).expect("answered at once").result
    }
}

fn append(ino: Ino) -> Op {
    let mut op = write(ino, 0, 3, 3);
    if let Op::Upload(Upload::Write { at, .. }) = &mut op {
        *at = WriteAt::End;
    }
    op
}

#[test]
fn a_replay_does_not_conflict_with_its_own_sessions() {
    let (mut world, mut successor, _, file, seen) = replaced_session();
    for op in [write(file, 0, 3, 3), truncate(file, 1), unlink(ROOT, "f")] {
        assert!(world.replay(&mut successor, seen, op.clone()).is_ok(), "{op:?}");
    }
    world.assert_replayable();
}

/// Each time a laptop sleeps, its mount needs a new session.
#[test]
fn a_full_lineage_keeps_the_newest_predecessor() {
    let (mut world, mut first, _, file, _) = replaced_session();
    for id in 10..80 {
        let ticket = world.ticket(id);
        first = world.open_ticket(&ticket, &[first.id]);
    }
    let (seen, ticket) = (world.last_position(), world.ticket(80));
    let mut second = world.open_ticket(&ticket, &[first.id]);
    world.replay(&mut second, seen, write(file, 0, 3, 3)).expect("nobody else has changed it");
    let ticket = world.ticket(81);
    let mut third = world.open_ticket(&ticket, &[first.id, second.id]);
    world.replay(&mut third, seen, write(file, 3, 3, 3)).expect("nobody else has changed it");
}

/// A replayed request that the first session may already have applied.
fn possibly_applied_replay(world: &World, seen: Position, op: Op) -> Request {
    let done_in = Some(SessionId([1; 16]));
    Request { seen: Some(seen), done_in, ..Request::bare(Acked::default(), world.now(), op) }
}

/// After a power cut, a replay can conflict with the client's changes from before the cut, but not with later changes.
#[test]
fn a_possibly_applied_change_may_follow_changes_of_later_sessions() {
    let (mut world, mut successor, _, _, seen) = replaced_session();
    let file = world.mkfile(&mut successor, ROOT, "since");
    let ticket = world.ticket(4);
    let mut next = world.open_ticket(&ticket, &[successor.id]);
    next.number += 1;
    let record =
        world.sealed_request(&next, next.number, &possibly_applied_replay(&world, seen, write(file, 0, 3, 3)), b"own");
    let effects = world.effects(&record);
    assert!(reply_of(&effects, &next).expect("answered at once").result.is_ok());
}

/// After a power cut, the journal may not show that a change was sent and that further changes followed.
#[test]
fn a_possibly_applied_change_does_not_overwrite_later_changes_of_its_session() {
    let (mut world, mut successor, _, file, seen) = replaced_session();
    let before = world.getattr(&mut successor, file);
    for op in [write(file, 0, 3, 3), append(file), truncate(file, 1), rename((ROOT, "f"), (ROOT, "g"))] {
        successor.number += 1;
        let replay = possibly_applied_replay(&world, seen, op);
        let record = world.sealed_request(&successor, successor.number, &replay, b"old");
        let effects = world.effects(&record);
        assert_eq!(
            reply_of(&effects, &successor).expect("answered at once").result,
            Err(Refusal::Overtaken),
            "{replay:?}"
        );
    }
    assert_eq!(world.getattr(&mut successor, file), before);
}

#[test]
fn a_replay_does_not_undo_another_clients_change() {
    let (mut world, mut successor, mut other, file, seen) = replaced_session();
    world.mkfile(&mut successor, ROOT, "new");
    world.pass_ms(LEASE_MS);
    world.call_with(&mut other, write(file, 0, 5, 5), b"newer").expect("written");
    let theirs = world.getattr(&mut other, file);
    for op in [
        truncate(file, 0),
        write(file, 0, 3, 3),
        rename((ROOT, "new"), (ROOT, "f")),
        rename((ROOT, "f"), (ROOT, "f~")),
        unlink(ROOT, "f"),
    ] {
        assert_eq!(world.replay(&mut successor, seen, op.clone()), Err(Refusal::Overtaken), "{op:?}");
    }
    assert_eq!(world.getattr(&mut other, file), theirs);
    // An append overwrites nothing, and does not hide the other client's change from later replays.
    world.pass_ms(LEASE_MS);
    assert!(world.replay(&mut successor, seen, append(file)).is_ok());
    assert_eq!(world.replay(&mut successor, seen, truncate(file, 0)), Err(Refusal::Overtaken));
    // A change made after seeing the other client's write is no conflict.
    let known = world.last_position();
    assert!(world.replay(&mut successor, known, write(file, 0, 3, 3)).is_ok());
    world.assert_replayable();
}

/// The file's content predates the position that the mount had seen. Only its name is newer.
#[test]
fn a_replayed_unlink_spares_a_file_that_another_client_renamed_there() {
    let (mut world, mut successor, mut other, _, _) = replaced_session();
    world.mkfile(&mut other, ROOT, "old");
    let seen = world.last_position();
    world.call(&mut other, rename((ROOT, "old"), (ROOT, "f"))).expect("renamed");
    assert_eq!(world.replay(&mut successor, seen, unlink(ROOT, "f")), Err(Refusal::Overtaken));
    world.assert_replayable();
}

#[test]
fn a_replayed_unlink_is_refused_after_a_refused_create() {
    let (mut world, mut successor, mut other, _, seen) = replaced_session();
    world.mkfile(&mut successor, ROOT, "g");
    assert!(world.replay(&mut successor, seen, unlink(ROOT, "g")).is_ok());
    world.pass_ms(LEASE_MS);
    world.mkfile(&mut other, ROOT, "copy");
    assert_eq!(world.replay(&mut successor, seen, create(ROOT, "copy", FileKind::File)), Err(Refusal::Exists));
    assert_eq!(world.replay(&mut successor, seen, unlink(ROOT, "f")), Err(Refusal::NotWithoutEarlier));
    world.pass_ms(LEASE_MS);
    let later = world.last_position();
    // The next successor inherits the refusal. A removal made after the refusal is unaffected.
    let ticket = world.ticket(4);
    let mut next = world.open_ticket(&ticket, &[successor.id]);
    assert_eq!(world.replay(&mut next, seen, unlink(ROOT, "f")), Err(Refusal::NotWithoutEarlier));
    assert!(world.replay(&mut next, later, unlink(ROOT, "f")).is_ok());
    world.assert_replayable();
}

#[test]
fn a_replayed_clone_is_refused_if_its_source_has_changed() {
    let (mut world, mut successor, mut other, file, seen) = replaced_session();
    let to = world.mkfile(&mut successor, ROOT, "copy");
    let from = proto::message::Range { ino: file, offset: 0, len: 3 };
    let copy = Op::Upload(Upload::Clone { from, to, to_offset: 0 });
    world.pass_ms(LEASE_MS);
    for (harmless, payload) in [(chmod(file, 0o600), &b""[..]), (append(file), b"new")] {
        world.call_with(&mut other, harmless, payload).expect("is done");
        world.pass_ms(LEASE_MS);
        assert!(world.replay(&mut successor, seen, copy.clone()).is_ok());
        world.pass_ms(LEASE_MS);
    }
    world.call(&mut other, truncate(file, 0)).expect("is cut");
    assert_eq!(world.replay(&mut successor, seen, copy), Err(Refusal::Overtaken));
    world.assert_replayable();
}

/// `cp source new && mv new f`, where the copy cannot be made any more.
#[test]
fn an_incomplete_replayed_file_replaces_no_file() {
    let (mut world, mut successor, _, _, seen) = replaced_session();
    let new = entry(world.replay(&mut successor, seen, create(ROOT, "new", FileKind::File))).ino;
    assert!(world.replay(&mut successor, seen, write(new, 0, 3, 4000)).is_err());
    world.replay(&mut successor, seen, chmod(new, 0o600)).expect("undoes nothing");
    assert_eq!(world.replay(&mut successor, seen, rename((ROOT, "new"), (ROOT, "f"))), Err(Refusal::NotWithoutEarlier));
    // A later save is unaffected, and a rename to an unused name loses nothing.
    for op in [
        create(ROOT, "next", FileKind::File),
        rename((ROOT, "next"), (ROOT, "f")),
        rename((ROOT, "new"), (ROOT, "free")),
    ] {
        assert!(world.replay(&mut successor, seen, op.clone()).is_ok(), "{op:?}");
    }
    world.assert_replayable();
}

/// A tail loss has dropped a mount's allocation of inode numbers, and another client's create has taken one of them.
#[test]
fn a_replay_does_not_touch_a_file_that_reuses_its_inode_number() {
    let mut world = World::new();
    let (first, mut other) = (world.open(1), world.open(2));
    let theirs = world.mkfile(&mut other, ROOT, "theirs");
    let seen = world.last_position();
    world.begin_epoch(2);
    world.after_grace();
    let ticket = world.ticket(3);
    let mut successor = world.open_ticket(&ticket, &[first.id]);
    let numbered = |at, ino| {
        let mut op = create(ROOT, at, FileKind::File);
        if let Op::Upload(Upload::Create { new, .. }) = &mut op {
            new.ino = Some(ino);
        }
        op
    };
    assert!(world.replay(&mut successor, seen, numbered("mine", theirs)).is_err());
    for op in [write(theirs, 0, 3, 3), append(theirs), chmod(theirs, 0o777), link(theirs, ROOT, "too")] {
        assert_eq!(world.replay(&mut successor, seen, op), Err(Refusal::Stale));
    }
    // The mount is killed before it has replayed the rest.
    let ticket = world.ticket(4);
    let mut successor = world.open_ticket(&ticket, &[successor.id]);
    assert_eq!(world.replay(&mut successor, seen, write(theirs, 3, 3, 3)), Err(Refusal::Stale));
    let free = Ino(theirs.0 + 1);
    for op in [numbered("next", free), write(free, 0, 3, 3)] {
        world.replay(&mut successor, seen, op).expect("nobody has that number");
    }
    world.call(&mut successor, truncate(theirs, 1)).expect("what is asked for now means what is there now");
    world.assert_replayable();
}

#[test]
fn a_write_that_cannot_be_replayed_blocks_later_writes_to_its_file() {
    use super::history::{chunk, write_reference};
    let mut world = World::new();
    let mut first = world.open(1);
    let (file, other) = (world.mkfile(&mut first, ROOT, "file"), world.mkfile(&mut first, ROOT, "other"));
    let seen = world.last_position();
    world.begin_epoch(2);
    world.after_grace();
    let ticket = world.ticket(2);
    let mut successor = world.open_ticket(&ticket, &[first.id]);
    assert_eq!(
        world.replay(&mut successor, seen, write_reference(file, 0, chunk(first.id, 1))),
        Err(Refusal::ForeignChunk)
    );
    for op in [write(file, 1000, 3, 3), truncate(file, 1000)] {
        assert_eq!(world.replay(&mut successor, seen, op), Err(Refusal::Stale));
    }
    world.replay(&mut successor, seen, write(other, 0, 3, 3)).expect("other files are unaffected");
}
