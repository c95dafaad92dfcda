//! Records with several frames. Each frame is applied separately, at its own position.

use super::*;
use crate::limits::{Limits, limits, set_limits};
use proto::frame::join;

impl World {
    /// Seals the client's next requests, each with its payload.
    fn sealed_next(&self, client: &mut Client, requests: &[(Op, &[u8])]) -> Vec<Bytes> {
        let mut seal = |(op, payload): &(Op, &[u8])| {
            client.number += 1;
            self.sealed(client, client.number, op.clone(), payload)
        };
        requests.iter().map(&mut seal).collect()
    }

    fn extents(&mut self, client: &mut Client, ino: Ino) -> Vec<ChunkName> {
        match self.call(client, Op::View(View::Extents { ino, from: 0, limit: 10 })) {
            Ok(Outcome::Extents { extents, .. }) => extents.into_iter().map(|extent| extent.chunk).collect(),
            other => panic!("no extents: {other:?}"),
        }
    }
}

fn without_positions(replies: Vec<(RequestNo, Reply)>) -> Vec<(RequestNo, Result<Attr, Refusal>)> {
    let attr = |result| match result {
        Ok(Outcome::Entry(attr) | Outcome::Removed(attr)) => Ok(Attr { version: Position::default(), ..attr }),
        Ok(other) => panic!("no attributes: {other:?}"),
        Err(refusal) => Err(refusal),
    };
    replies.into_iter().map(|(number, reply)| (number, attr(reply.result))).collect()
}

#[test]
fn requests_in_one_record_behave_like_separate_records() {
    let dir = Ino::new(NAMESPACE, 2);
    let file = Ino::new(NAMESPACE, 3);
    let requests: [(Op, &[u8]); 7] = [
        (create(ROOT, "d", FileKind::Dir), &[]),
        (create(dir, "f", FileKind::File), &[]),
        (write(file, 0, 5, 5), b"first"),
        (create(dir, "f", FileKind::Dir), &[]),
        (write(file, 5, 4, 4), b"next"),
        (chmod(file, 0o600), &[]),
        (unlink(dir, "absent"), &[]),
    ];
    let (mut one, mut many) = (World::new(), World::new());
    let (mut a, mut b) = (one.open(1), many.open(1));
    let frames = one.sealed_next(&mut a, &requests);
    let together = replies(&one.effects(&join(&frames)), a.id);
    let mut apart = Vec::new();
    for (op, payload) in requests {
        apart.extend(replies(&many.send_with(&mut b, op, payload), b.id));
    }

    let positions: Vec<Position> = together.iter().map(|(_, reply)| reply.at).collect();
    let at = one.last_position();
    assert_eq!(positions, (0..7).map(|frame| at.of_frame(frame)).collect::<Vec<_>>());
    assert!(positions.is_sorted());
    assert_eq!(without_positions(together), without_positions(apart));
    assert_eq!(one.extents(&mut a, file).len(), 2);
    assert_eq!(one.kv.rows.len(), many.kv.rows.len());
    one.restart();
    one.assert_replayable();
    audit::audit(&one);
}

#[test]
fn batched_changes_behave_like_separate_requests() {
    let (dir, file) = (Ino::new(NAMESPACE, 2), Ino::new(NAMESPACE, 3));
    let changes: [(Op, &[u8]); 8] = [
        (create(ROOT, "d", FileKind::Dir), &[]),
        (create(dir, "f", FileKind::File), &[]),
        (write(file, 0, 5, 5), b"first"),
        (write(file, 0, 5, 5), b"other"),
        (create(dir, "f", FileKind::Dir), &[]),
        (chmod(file, 0o600), &[]),
        (write(file, 5, 4, 4), b"next"),
        (unlink(dir, "absent"), &[]),
    ];
    let (mut one, mut many) = (World::new(), World::new());
    let (mut a, mut b) = (one.open(1), many.open(1));
    let time = one.now();
    let ((first, _), rest) = changes.split_first().expect("there are some");
    let then =
        |(op, payload): &(Op, &[u8])| BatchedChange { time, op: op.clone(), payload_bytes: payload.len() as u32 };
    let then: Vec<BatchedChange> = rest.iter().map(then).collect();
    let payload: Vec<u8> = changes.iter().flat_map(|(_, payload)| payload.iter().copied()).collect();
    let mut send_request = |local, then: &[BatchedChange]| {
        a.number += 1;
        let request = Request {
            acked: Acked::default(),
            time,
            op: first.clone(),
            local,
            then: then.to_vec(),
            seen: None,
            done_in: None,
            lender: None,
            assumes: None,
            may_be_early: false,
        };
        let record = one.sealed_request(&a, a.number, &request, &payload);
        replies(&one.effects(&record), a.id).remove(0).1
    };
    assert_eq!(send_request(false, &then).result, Err(Refusal::Invalid), "somebody may wait for one of them alone");
    assert_eq!(send_request(true, &vec![then[0].clone(); Request::MAX_THEN + 1]).result, Err(Refusal::Invalid));
    let more = BatchedChange { payload_bytes: 15, ..then[0].clone() };
    assert_eq!(send_request(true, &[more]).result, Err(Refusal::Invalid), "there is no such payload");
    let Ok(Outcome::Each(results)) = send_request(true, &then).result else { panic!("a result of each") };

    let mut apart = Vec::new();
    for (op, payload) in changes {
        apart.extend(replies(&many.send_with(&mut b, op, payload), b.id));
    }
    let each = |(number, result)| (number, Reply::bare(one.last_position(), NotificationNo(0), result));
    let together = apart.iter().map(|(number, _)| *number).zip(results).map(each).collect();
    assert_eq!(without_positions(together), without_positions(apart));
    assert_eq!(one.extents(&mut a, file).len(), 2);
    assert_eq!(one.kv.rows.len(), many.kv.rows.len());
    one.restart();
    one.assert_replayable();
    audit::audit(&one);
}

#[test]
fn inline_content_is_named_after_its_frame() {
    let mut world = World::at_version(1);
    let mut c = world.open(1);
    let files = ["a", "b"].map(|at| world.mkfile(&mut c, ROOT, at));
    // Both writes have the same ciphertext, unlike a real client's, so only the frame distinguishes their chunks.
    let content = [4; 9000];
    let small: (Op, &[u8]) = (write(files[0], 0, 3, 3), b"abc");
    let (first, second) = (write(files[0], 10, 9000, 9000), write(files[1], 0, 9000, 9000));
    let frames = world.sealed_next(&mut c, &[small, (first, &content), (second, &content)]);
    let effects = world.effects(&join(&frames));
    let at = world.last_position();
    let kept: Vec<ChunkName> = effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Keep { name, content: kept } => {
                assert_eq!(kept[..], content);
                Some(*name)
            }
            _ => None,
        })
        .collect();
    let positions = |names: &[ChunkName]| names.iter().map(ChunkName::position).collect::<Vec<_>>();
    assert_eq!(positions(&kept), [at.of_frame(1), at.of_frame(2)]);
    let names = world.extents(&mut c, files[0]);
    assert_eq!(positions(&names), [at, at.of_frame(1)]);
    assert_eq!(crate::content(&mut world.kv, &names[0]).as_deref(), Some(&b"abc"[..]));
    assert_eq!(world.extents(&mut c, files[1]), [kept[1]]);

    // Freeing one chunk leaves the other.
    let gone = world.send(&mut c, truncate(files[0], 0));
    assert!(gone.iter().any(|effect| matches!(effect, Effect::Unreferenced { name } if *name == kept[0])));
    assert_eq!(world.extents(&mut c, files[1]), [kept[1]]);
    audit::audit(&world);
    world.assert_replayable();
}

#[test]
fn requests_run_once_and_in_order_however_they_are_grouped() {
    let mut world = World::new();
    let mut c = world.open(1);
    let requests: [(Op, &[u8]); 3] = ["a", "b", "c"].map(|at| (create(ROOT, at, FileKind::File), &[][..]));
    let frames = world.sealed_next(&mut c, &requests);
    let gaps = replies(&world.effects(&join(&frames[1..])), c.id);
    let expected = Ok(Outcome::Gap { expected: RequestNo(1) });
    assert!(gaps.len() == 2 && gaps.iter().all(|(_, reply)| reply.result == expected), "{gaps:?}");

    let first = replies(&world.effects(&join(&frames[..2])), c.id);
    let rows = world.kv.clone();
    assert_eq!(replies(&world.effects(&frames[1]), c.id), first[1..], "alone");
    let reversed = replies(&world.effects(&join(&[frames[1].clone(), frames[0].clone()])), c.id);
    assert_eq!(reversed, [first[1].clone(), first[0].clone()]);
    let twice = replies(&world.effects(&join(&[frames[0].clone(), frames[0].clone()])), c.id);
    assert_eq!(twice, [first[0].clone(), first[0].clone()]);
    assert_eq!(world.kv, rows, "done once");
    // Two duplicates, followed by a new request.
    let all = replies(&world.effects(&join(&frames)), c.id);
    assert_eq!(all[..2], first[..]);
    assert!(all[2].1.result.is_ok());
    audit::audit(&world);
    world.assert_replayable();
}

#[test]
fn a_record_cannot_mix_senders() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(1), world.open(2));
    let request = |at| (create(ROOT, at, FileKind::File), &[][..]);
    let frames = world.sealed_next(&mut a, &[request("a"), request("b")]);
    let other = world.sealed_next(&mut b, &[request("c")]).remove(0);
    let open = world.sealed_open(&world.ticket(3), &[]);
    let tick = world.sealed_server_record(ServerRecord::Tick { elapsed_ms: 5, disk: DiskSpace::Enough });
    let rows = world.kv.clone();
    for stranger in [other, open, tick, Bytes::from_static(b"noise"), frames[1].slice(..80)] {
        let record = join(&[frames[0].clone(), stranger]);
        assert_eq!(world.apply(&record).skipped, Some("malformed"));
    }
    assert_eq!(world.kv, rows);
    // A forged frame does not affect the other frames of its record.
    let forged = world.sealed(&Client { key: Key::from_bytes([66; 32]), ..a.clone() }, 3, request("d").0, &[]);
    let Applied { effects, skipped, .. } = world.apply(&join(&[frames[0].clone(), forged, frames[1].clone()]));
    assert_eq!(skipped, Some("not authentic"));
    let done = replies(&effects, a.id);
    assert!(done.len() == 2 && done.iter().all(|(_, reply)| reply.result.is_ok()), "{done:?}");
    world.assert_replayable();
}

#[test]
fn history_indexes_the_rows_of_each_frame() {
    let mut world = World::new();
    let mut c = world.open(1);
    let files = ["a", "b"].map(|at| world.mkfile(&mut c, ROOT, at));
    // Version-1 history omits versions that lasted less than a minute.
    world.pass_ms(50_000);
    world.send(&mut c, Op::Session(SessionOp::Renew));
    world.pass_ms(50_000);
    let frames = world.sealed_next(&mut c, &files.map(|file| (chmod(file, 0o600), &[][..])));
    let listed = |world: &World| world.kv.rows.keys().filter(|key| key[0] == b'W').count();
    let before = listed(&world);
    world.effects(&join(&frames));
    assert_eq!(listed(&world), before + 2);
    audit::audit(&world);
}

#[test]
fn a_successor_gets_every_refusal_within_the_size_limit() {
    let mut world = World::new();
    let mut c = world.open(1);
    let file = world.mkfile(&mut c, ROOT, "f");
    let mut request = full_batch(file);
    request.then.last_mut().expect("there are several").op = unlink(ROOT, "absent");
    for _ in 0..100 {
        c.number += 1;
        let record = world.sealed_request(&c, c.number, &request, &[]);
        world.effects(&record);
    }
    let ticket = world.ticket(2);
    let record = world.sealed_open(&ticket, &[c.id]);
    let opened = replies(&world.effects(&record), ticket.session).remove(0).1;
    assert!(rmp_serde::to_vec_named(&opened).expect("encodes").len() < 600_000);
    let Ok(Outcome::Opened { ended, .. }) = opened.result else { panic!("{opened:?}") };
    assert_eq!(ended[0].results.iter().filter(|(_, reply)| reply.refusal().is_some()).count(), 100);
}

#[test]
fn a_session_that_acknowledges_no_replies_ends_at_the_memory_limit() {
    set_limits(Limits { kept_bytes: 100_000, ..limits() });
    let mut world = World::new();
    let mut greedy = world.open(1);
    let file = world.mkfile(&mut greedy, ROOT, "f");
    let send_request = |world: &mut World, client: &mut Client, acked| {
        client.number += 1;
        let acked = Acked { floor: RequestNo(acked), also: Vec::new() };
        let record = world.sealed_request(client, client.number, &Request { acked, ..full_batch(file) }, &[]);
        world.effects(&record)
    };
    let is_over = |effects: &[Effect], id| {
        effects.iter().any(|effect| matches!(effect, Effect::SessionOver { session } if *session == id))
    };
    let ends = (0..10).any(|_| {
        world.restart();
        is_over(&send_request(&mut world, &mut greedy, 0), greedy.id)
    });
    assert!(ends && !world.machine.is_live(greedy.id));

    // The successor gets all results. It acknowledges its replies, and so stays live.
    let ticket = world.ticket(2);
    let record = world.sealed_open(&ticket, &[greedy.id]);
    let opened = replies(&world.effects(&record), ticket.session).remove(0).1.result;
    let Ok(Outcome::Opened { ended, .. }) = opened else { panic!("{opened:?}") };
    assert_eq!((ended[0].last, ended[0].results.len()), (RequestNo(greedy.number), greedy.number as usize));
    let mut honest = Client { id: ticket.session, key: ticket.key.clone(), number: 0, ..greedy };
    for number in 0..30 {
        send_request(&mut world, &mut honest, number);
    }
    assert!(world.machine.is_live(honest.id));
    audit::audit(&world);
    world.restart();
    world.assert_replayable();
}
