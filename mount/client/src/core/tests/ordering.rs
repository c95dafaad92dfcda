//! Tests of the timing, order and batching of requests.

use super::*;

/// A batch has one frame, one request number and one reply.
#[test]
fn locally_completed_changes_share_a_request_and_get_separate_results() {
    let mut sim = opened();
    let before = sim.clients[0].core.window.next_number();
    for (token, name) in [(91, "a"), (92, "a"), (93, "b")] {
        sim.submit_completed(token, create(name));
    }
    assert_eq!(sim.clients[0].core.window.next_number(), before, "more may come");
    sim.run_until(1_000, |sim| sim.clients[0].results.len() == 3);
    assert_eq!(sim.clients[0].core.window.next_number(), before.next());
    let results = std::mem::take(&mut sim.clients[0].results);
    let positions: Vec<Position> = results.values().flatten().map(|reply| reply.at).collect();
    assert!(matches!(&results[&92], Err(CallError::Refused { refusal: Refusal::Exists, .. })));
    assert!(
        positions.len() == 2 && positions[0] < positions[1] && positions[0].offset == positions[1].offset,
        "{positions:?}"
    );

    sim.submit_completed(94, create("c"));
    assert_eq!(sim.clients[0].core.window.next_number(), before.next());
    sim.act(0, |core, now, out| core.hurry(now, out));
    assert_eq!(sim.clients[0].core.window.next_number(), before.next().next(), "a caller waits");
}

/// An xattr's value is part of the request's body, which must fit in a record.
#[test]
fn large_extended_attributes_share_no_request() {
    let mut sim = Sim::new(3, 1, RELIABLE);
    let made = sim.call(0, create("file")).expect("created");
    let Outcome::Entry(made) = made.outcome else { panic!("{:?}", made.outcome) };
    for token in 91..111 {
        let value = SealedValue { key_epoch: 1, sealed: vec![7; 60_000] };
        sim.submit_completed(
            token,
            Op::Upload(Upload::SetXattr { ino: made.ino, name: b"user.a".into(), value, how: XattrHow::Set }),
        );
    }
    sim.run_until(60_000, |sim| sim.clients[0].results.len() == 20);
    let failed = sim.clients[0].results.values().find_map(|result| result.as_ref().err());
    assert!(failed.is_none(), "{failed:?}");
}

/// In an outage, each `df` leaves an abandoned view in the queue.
#[test]
fn a_full_queue_drops_abandoned_views_and_admits_buffered_writes() {
    let mut core = Core::new(Arc::default(), Vec::new(), true);
    let view = |waiter| Entry { waiter: Some(Token(waiter)), ..Entry::internal(Op::View(View::Statfs), 0) };
    let mut is_rejected = |others: u64, entry| {
        let mut out = Vec::new();
        core.queue.take();
        (0..MAX_WAITING).for_each(|_| core.queue.put_back(view(others)));
        core.submit(0, entry, &mut out);
        out.iter().any(|action| matches!(action, Action::Done { result: Err(CallError::Overloaded), .. }))
    };
    assert!(!is_rejected(GONE, view(1)));
    assert!(is_rejected(1, view(2)));
    let write = Upload::Write { ino: Ino(7), at: WriteAt::Offsets, pieces: Vec::new(), reserved: true };
    assert!(!is_rejected(1, Entry::internal(Op::Upload(write), 0)), "a program was told that it is written");
}

/// Otherwise a program opens an unlinked file that the server frees right afterwards (seed 1106701 of `sim-many`).
#[test]
fn an_open_does_not_go_before_the_release_of_its_inode() {
    let mut core: Core<Token> = Core::new(Arc::default(), Vec::new(), true);
    let release = Op::Session(SessionOp::Release { inos: vec![Ino(7)] });
    let [released, other] = [7, 8].map(|ino| Op::View(View::Extents { ino: Ino(ino), from: 0, limit: 1 }));
    for op in [&release, &released, &other] {
        core.submit(0, Entry::internal(op.clone(), 0), &mut Vec::new());
    }
    assert_eq!(Vec::from_iter(core.queue.entries().map(|entry| &entry.op)), [&other, &release, &released]);
}

/// Two clients in one directory can each fill their window with requests that wait for the other's confirmation.
#[test]
fn a_recall_is_confirmed_although_the_window_is_full() {
    let mut sim = opened();
    let (now, core) = (sim.now_ms, &mut sim.clients[0].core);
    let mut out = Vec::new();
    core.grants.allow_delegations();
    let view = Op::View(View::Lookup { dir: root(), name: Name::new(b"none").expect("valid") });
    core.submit(now, Entry { waiter: Some(Token(1)), ..Entry::internal(view, now) }, &mut out);
    let number = *core.window.numbers().last().expect("is sent");
    let leases = vec![Lease::Dir(root())];
    let absent = message::Reply::bare(at(20), NotificationNo(0), Err(Refusal::NotFound));
    let reply = message::Reply { granted: leases.clone(), delegated: leases.clone(), ..absent };
    core.on_reply(now, number, reply, Bytes::new(), &mut out);
    for number in 0..20 {
        let op = create(&format!("{number}"));
        core.submit(now, Entry { is_completed: true, local: true, ..Entry::internal(op, now) }, &mut out);
    }
    assert_eq!((core.window.numbers().len(), core.queue.entries().len()), (16, 4), "the window is full");
    core.on_notification(
        now,
        NotificationNo(1),
        NotificationBody { at: at(21), push: Notification::Invalidate(leases) },
        &mut out,
    );
    core.flush(now, &mut out);
    let last = core.window.entries().last().map(|entry| &entry.op);
    assert!(matches!(last, Some(Op::Session(SessionOp::Confirm { .. }))), "{last:?}");
    assert!(core.queue.is_empty());
}

/// On a slow link, other clients would otherwise wait for this client's whole queue.
#[test]
fn a_confirmation_waits_only_for_changes_under_the_recalled_delegation() {
    let mut sim = opened();
    let (now, core) = (sim.now_ms, &mut sim.clients[0].core);
    let mut out = Vec::new();
    let (own, shared, used) = (Lease::Dir(Ino(70)), Lease::Dir(Ino(71)), Lease::Dir(root()));
    core.grants.allow_delegations();
    core.grants.table().granted(at(10), &[own, shared, used]);
    core.grants.table().add_delegations(&[own, used]);
    core.grants.assume_delegation();
    for number in 0..20 {
        let op = create(&format!("{number}"));
        core.submit(
            now,
            Entry { is_completed: true, local: true, delegations: vec![used], ..Entry::internal(op, now) },
            &mut out,
        );
    }
    let mut invalidate = |number, lease| {
        let push = NotificationBody { at: at(20 + number), push: Notification::Invalidate(vec![lease]) };
        core.on_notification(now, NotificationNo(number), push, &mut out);
        core.flush(now, &mut out);
        let last = core.window.entries().last().map(|entry| &entry.op);
        (matches!(last, Some(Op::Session(SessionOp::Confirm { .. }))), core.queue.is_empty())
    };
    assert_eq!(invalidate(1, shared), (true, false));
    assert_eq!(invalidate(2, own), (true, false));
    assert_eq!(invalidate(3, used), (true, true));
}

/// On a slow link, locally completed changes stay queued for a long time.
#[test]
fn a_view_overtakes_queued_changes_to_other_inodes() {
    let mut sim = opened();
    let (now, core) = (sim.now_ms, &mut sim.clients[0].core);
    let mut out = Vec::new();
    let mut orders = Vec::new();
    for number in 0..10 {
        let op = create(&format!("{number}"));
        let payload = Bytes::from(vec![0; 100 << 10]);
        let entry =
            Entry { waiter: Some(Token(1)), payload, is_completed: true, local: true, ..Entry::internal(op, now) };
        orders.push(core.submit(now, entry, &mut out));
    }
    let sent = core.window.numbers().len();
    assert!((1..10).contains(&sent), "the log has not acknowledged them: {sent}");
    let view = |view| Entry { waiter: Some(Token(2)), ..Entry::internal(Op::View(view), now) };
    core.submit(now, view(View::Lookup { dir: root(), name: Name::new(b"9").expect("valid") }), &mut out);
    assert_eq!(core.window.numbers().len(), sent, "queued changes concern that directory");
    core.submit(now, view(View::Getattr { ino: Ino(77) }), &mut out);
    assert_eq!(core.window.numbers().len(), sent + 1);

    let number = *core.window.numbers().last().expect("is sent");
    let at = at(20);
    out.clear();
    core.on_reply(
        now,
        number,
        message::Reply::bare(at, NotificationNo(0), Err(Refusal::NotFound)),
        Bytes::new(),
        &mut out,
    );
    assert_eq!(refused_order(&out), Some(orders[sent - 1]), "the reply shows only the sent changes");
}

/// On a slow link, an append waits behind others, and the server cannot reply before it is stored.
#[test]
fn the_resend_timer_starts_when_the_log_acknowledges() {
    let mut sim = opened();
    let mut out = Vec::new();
    let core = &mut sim.clients[0].core;
    let mut now = sim.now_ms;
    core.submit(now, Entry { waiter: Some(Token(1)), ..Entry::internal(create("large"), now) }, &mut out);
    let number = *core.window.numbers().last().expect("is sent");
    let session = core.session().expect("is open");
    now += 5 * RESEND_FIRST_MS;
    core.poll(now, &mut out);
    core.appended(now, session, number, Some(20));
    core.poll(now + RESEND_FIRST_MS - 1, &mut out);
    assert_eq!(core.window.sends(number), 1);
    core.poll(now + RESEND_FIRST_MS, &mut out);
    assert_eq!(core.window.sends(number), 2, "no reply has arrived");
}

/// On a slow link, the appends would otherwise all time out, and renewals would wait behind them.
#[test]
fn bytes_that_the_log_has_not_acknowledged_are_bounded() {
    let mut sim = opened();
    let mut out = Vec::new();
    let core = &mut sim.clients[0].core;
    let now = sim.now_ms;
    for name in ["a", "b", "c", "d", "e"] {
        let payload = Bytes::from(vec![0; 200 << 10]);
        core.submit(now, Entry { payload, ..Entry::internal(create(name), now) }, &mut out);
    }
    let sent = |core: &Core<Token>| core.window.numbers();
    let first = sent(core);
    assert_eq!((first.len(), core.queue.entries().len()), (3, 2), "a little more than half a MiB");
    let session = core.session().expect("is open");
    core.appended(now, session, first[1], Some(20));
    assert!(core.status().wake_ms() <= now);
    core.poll(now, &mut out);
    assert_eq!((sent(core).len(), core.queue.entries().len()), (4, 1));
    // A failed append frees its bytes.
    core.appended(now, session, first[0], None);
    core.poll(now, &mut out);
    assert_eq!((sent(core).len(), core.queue.entries().len()), (5, 0));
    // A reply also frees the request's bytes.
    let position = Position { offset: 30, ..core.grants.seen().expect("a reply has arrived") };
    let refused = message::Reply::bare(position, NotificationNo(0), Err(Refusal::Exists));
    core.on_reply(now, first[2], refused, Bytes::new(), &mut out);
    core.submit(now, Entry::internal(create("f"), now), &mut out);
    assert_eq!((sent(core).len(), core.queue.entries().len()), (5, 0));
}

/// The order of the first refused request.
fn refused_order(out: &[Action<Token>]) -> Option<u64> {
    out.iter().find_map(|action| match action {
        Action::Done { result: Err(CallError::Refused { order, .. }), .. } => Some(*order),
        _ => None,
    })
}

/// The replayed changes would be queued too, and the server ends a session that has too many.
#[test]
fn a_replay_pauses_while_many_requests_are_queued_on_the_server() {
    let mut sim = Sim::new(7, 1, RELIABLE);
    let at = sim.call(0, create("before")).expect("is made").at;
    let now = sim.now_ms;
    let (core, mut out) = (&mut sim.clients[0].core, Vec::new());
    let first = core.window.next_number();
    for number in 0..200 {
        core.submit(now, Entry::internal(create(&format!("waits{number}")), now), &mut out);
        let waits = message::Reply::bare(at, NotificationNo(0), Ok(Outcome::Waiting));
        core.on_reply(now, RequestNo(first.0 + number), waits, Bytes::new(), &mut out);
    }
    let before = core.window.next_number();
    core.submit(now, Entry { is_carried_over: true, ..Entry::internal(create("again"), now) }, &mut out);
    assert_eq!(core.window.next_number(), before);
    for number in 0..100 {
        let push = Notification::Outcome { number: RequestNo(first.0 + number), result: Err(Refusal::Exists) };
        core.on_notification(now, NotificationNo(number + 1), NotificationBody { at, push }, &mut out);
    }
    assert_eq!(core.window.next_number(), before.next());
}

#[test]
fn requests_are_batched_only_while_the_server_has_a_backlog() {
    let mut sim = opened();
    let (begun, core, out) = (sim.now_ms, &mut sim.clients[0].core, &mut Vec::new());
    core.window.set_limits(SessionLimits { window: 256, ..LIMITS });
    let submit = |core: &mut Core<Token>, after_ms| {
        core.submit(begun + after_ms, Entry::internal(create("any"), begun + after_ms), &mut Vec::new());
        core.queue.entries().len()
    };
    assert_eq!(submit(core, 0), 0);
    assert!((1..queue::BACKLOG_REQUESTS).all(|_| submit(core, 320) == 0), "a few are no backlog");
    assert_eq!([submit(core, 320), submit(core, 325)], [1, 2]);
    core.poll(begun + 329, out);
    assert_eq!((core.queue.entries().len(), core.status().wake_ms()), (2, begun + 330));
    core.poll(begun + 330, out);
    assert!(core.queue.is_empty() && core.status().wake_ms() > begun + 330);

    // The server may hold the earlier replies for seconds while it waits for a silent session.
    let last = *core.window.numbers().last().expect("is sent");
    core.on_reply(
        begun + 340,
        last,
        message::Reply::bare(at(20), NotificationNo(0), Err(Refusal::Exists)),
        Bytes::new(),
        out,
    );
    assert_eq!(submit(core, 350), 0);
}

#[test]
fn requests_in_flight_stay_within_the_byte_window() {
    let mut sim = Sim::new(3, 1, RELIABLE);
    let Outcome::Entry(made) = sim.call(0, create("file")).expect("created").outcome else { panic!("no entry") };
    sim.clients[0].core.window.set_limits(SessionLimits { window_bytes: Some(25_000), ..LIMITS });
    for _ in 0..10 {
        let value = SealedValue { key_epoch: 1, sealed: vec![7; 10_000] };
        sim.submit(
            0,
            Op::Upload(Upload::SetXattr { ino: made.ino, name: b"user.a".into(), value, how: XattrHow::Set }),
        );
    }
    assert_eq!(sim.clients[0].core.queue.entries().len(), 7);
    sim.run_until(60_000, |sim| sim.clients[0].results.len() == 10);
}
