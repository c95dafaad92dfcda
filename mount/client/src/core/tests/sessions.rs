//! Tests of the guarantees that hold although records are lost and sessions end.

use super::*;

#[test]
fn a_local_change_is_safe_once_the_log_has_all_requests_up_to_it_in_order() {
    let mut sim = Sim::new(7, 1, RELIABLE);
    let before = sim.call(0, create("before")).expect("is made").at.offset;
    let now = sim.now_ms;
    let core = &mut sim.clients[0].core;
    let (session, mut out) = (core.session().expect("is open"), Vec::new());
    assert_eq!(core.status().stored(now, core.status().last_order()), Stored::Safe, "nothing is in flight");
    let mut submit = |core: &mut Core<Token>, is_completed| {
        let entry = Entry { is_completed, local: is_completed, ..Entry::internal(create("local"), now) };
        (core.submit(now, entry, &mut out), RequestNo(core.window.next_number().0 - 1))
    };
    let (_, first) = submit(core, true);
    let (_, other) = submit(core, false);
    let (last, second) = submit(core, true);
    let (_, later) = submit(core, true);
    let acknowledge = |core: &mut Core<Token>, number, offset| {
        core.appended(now, session, number, offset);
        core.status().stored(now, last)
    };
    assert_eq!(acknowledge(core, first, Some(before + 1)), Stored::Awaited);
    assert_eq!(acknowledge(core, second, Some(before + 3)), Stored::Awaited, "one between them is not there");
    assert_eq!(acknowledge(core, other, Some(before + 2)), Stored::Safe);
    assert_eq!(acknowledge(core, later, None), Stored::Safe, "later ones do not matter");
    assert_eq!(core.status().stored(now, core.status().last_order()), Stored::Unknown, "one is perhaps not there");
    assert_eq!(acknowledge(core, other, Some(before + 4)), Stored::Unknown, "it counts only when it is sent again");
    assert_eq!(acknowledge(core, other, Some(before + 3)), Stored::Safe, "they share a record");
    assert_eq!(acknowledge(core, first, Some(before - 1)), Stored::Unknown, "so does this one");
    assert_eq!(acknowledge(core, first, Some(before + 1)), Stored::Safe);
    assert_eq!(core.status().stored(now + 60_000, last), Stored::Unknown, "the delegation may have expired");
}

/// The `Waiting` reply was lost. The server forgets the result once it is confirmed, and the client may be killed then.
#[test]
fn a_result_that_overtakes_the_waiting_reply_completes_the_request() {
    let mut sim = Sim::new(8, 1, RELIABLE);
    let at = sim.call(0, create("before")).expect("is made").at;
    let now = sim.now_ms;
    let (core, mut out) = (&mut sim.clients[0].core, Vec::new());
    core.submit(now, Entry { waiter: Some(Token(77)), ..Entry::internal(create("waits"), now) }, &mut out);
    let push =
        Notification::Outcome { number: RequestNo(core.window.next_number().0 - 1), result: Err(Refusal::Exists) };
    core.on_notification(now, NotificationNo(1), NotificationBody { at, push }, &mut out);
    let is_refusal = |action: &Action<Token>| {
        matches!(action, Action::Done { result: Err(CallError::Refused { refusal: Refusal::Exists, .. }), .. })
    };
    assert!(out.iter().any(is_refusal) && core.window.is_empty());
}

/// The server revokes a recalled delegation at a deadline that renewals do not extend, even if the client does not know
/// of the delegation (seed 2951207 of `sim-many`).
#[test]
fn local_changes_are_not_safe_while_a_recall_is_overdue() {
    for recalled in [Lease::Dir(root()), Lease::Content(root())] {
        let mut sim = Sim::new(7, 1, RELIABLE);
        let at = sim.call(0, create("before")).expect("is made").at;
        let now = sim.now_ms;
        let (core, mut out) = (&mut sim.clients[0].core, Vec::new());
        core.grants.table().made(&[Lease::Dir(root())]);
        let until_ms = core.grants.table().lease_end_ms();
        core.on_notification(
            now,
            NotificationNo(1),
            NotificationBody { at, push: Notification::Invalidate(vec![recalled]) },
            &mut out,
        );
        core.flush(now, &mut out);
        // Other replies renew the leases, but the confirmation gets no reply.
        core.grants.table().extend(now, until_ms, at);
        assert_eq!(core.status().stored(until_ms - 1, core.status().last_order()), Stored::Safe);
        assert_eq!(core.status().stored(until_ms, core.status().last_order()), Stored::Unknown, "{recalled:?}");
    }
}

/// After a revocation the server refuses all locally completed changes, and gives no other sign of it.
#[test]
fn all_delegations_are_returned_after_a_late_confirmation() {
    for is_late in [false, true] {
        let mut sim = Sim::new(7, 1, RELIABLE);
        let at = sim.call(0, create("before")).expect("is made").at;
        let now = sim.now_ms;
        let (core, mut out) = (&mut sim.clients[0].core, Vec::new());
        let (recalled, other) = (Lease::Dir(root()), Lease::Content(root()));
        core.grants.table().made(&[recalled, other]);
        core.grants.assume_delegation();
        let until_ms = core.grants.table().lease_end_ms();
        core.on_notification(
            now,
            NotificationNo(1),
            NotificationBody { at, push: Notification::Invalidate(vec![recalled]) },
            &mut out,
        );
        core.flush(now, &mut out);
        core.grants.table().extend(now, until_ms, at);
        let mut reply = |core: &mut Core<Token>, now_ms, pushed| {
            let done = message::Reply::bare(at, NotificationNo(pushed), Ok(Outcome::Done));
            core.on_reply(now_ms, RequestNo(core.window.next_number().0 - 1), done, Bytes::new(), &mut out);
            core.flush(now_ms, &mut out);
            let is_delegated = core.grants.table().delegated_until_ms(now_ms, &other).is_some();
            (is_delegated, core.status().stored(now_ms, core.status().last_order()) == Stored::Safe)
        };
        assert_eq!(reply(core, until_ms - u64::from(!is_late), 1), (!is_late, !is_late));
        if !is_late {
            // The confirmed recall's deadline does not apply to the next notification.
            core.on_notification(
                until_ms,
                NotificationNo(2),
                NotificationBody { at, push: Notification::LastNameGone(root()) },
                &mut Vec::new(),
            );
            core.flush(until_ms, &mut Vec::new());
        }
        assert_eq!(reply(core, until_ms + 1, 1 + u64::from(!is_late)), (!is_late, true));
    }
}

#[test]
fn a_change_that_is_queued_on_the_server_counts_as_pending() {
    let mut sim = Sim::new(7, 1, RELIABLE);
    let at = sim.call(0, create("before")).expect("is made").at;
    let now = sim.now_ms;
    let (core, mut out) = (&mut sim.clients[0].core, Vec::new());
    core.submit(now, Entry::internal(create("waits"), now), &mut out);
    let number = RequestNo(core.window.next_number().0 - 1);
    core.on_reply(
        now,
        number,
        message::Reply::bare(at, NotificationNo(0), Ok(Outcome::Waiting)),
        Bytes::new(),
        &mut out,
    );
    assert_eq!(core.status().pending().count(), 1);
}

/// The next record acknowledges the reply, and that record need not be the retry.
#[test]
fn a_retry_is_journaled_before_its_reply_is_acknowledged() {
    let mut sim = Sim::new(8, 1, RELIABLE);
    let at = sim.call(0, create("before")).expect("is made").at;
    let now = sim.now_ms;
    let (core, mut out) = (&mut sim.clients[0].core, Vec::new());
    let journaled = Journaled { file: Journaled::OWN_FILE, entry: 5 };
    core.submit(now, Entry { journaled: Some(journaled), ..Entry::internal(create("waits"), now) }, &mut out);
    let number = RequestNo(core.window.next_number().0 - 1);
    out.clear();
    core.on_reply(
        now,
        number,
        message::Reply::bare(at, NotificationNo(0), Err(Refusal::Again)),
        Bytes::new(),
        &mut out,
    );
    assert!(matches!(&out[0], Action::NotSent(unsent) if *unsent == [journaled]));
    assert!(matches!(&out[1], Action::Send { journaled: sent, .. } if *sent == [journaled]));
}

/// The server accepts a session's chunks until a day after the session's end.
#[test]
fn content_that_was_uploaded_before_a_long_outage_is_uploaded_again() {
    for (silent_hours, ends_before, is_stale) in [(1, false, false), (30, false, true), (30, true, true)] {
        let mut sim = Sim::new(8, 1, RELIABLE);
        let Reply { at, outcome, .. } = sim.call(0, create("file")).expect("is made");
        let Outcome::Entry(attr) = outcome else { panic!("an entry") };
        let (before, now) = (sim.now_ms, sim.now_ms + silent_hours * 3_600_000);
        let core = &mut sim.clients[0].core;
        let (session, mut out) = (core.session().expect("is open"), Vec::new());
        core.end_session(if ends_before { before } else { now }, &mut out);
        let (topic, hash) = (Topic::Chunks, [0; 32]);
        let name = ChunkName { topic, epoch: EPOCH, partition: PARTITION, offset: 1, index: 0, session, hash };
        let key = WrappedKey { key_epoch: 1, wrapped: [0; WrappedKey::BYTES] };
        let pieces = vec![Piece { offset: 0, len: 1, source: Source::Chunk(name), chunk_from: 0, key }];
        let write = Upload::Write { ino: attr.ino, at: WriteAt::Offsets, pieces, reserved: false };
        core.submit(now, Entry::internal(Op::Upload(write), now), &mut out);
        let id = SessionId([9; 16]);
        let seal = TestSeal { key: Key::random(), session: id, ticket: Vec::new() };
        core.open(now, id, Box::new(seal), LIMITS, &mut out).expect("seals");
        let ended = vec![Ended { session, known: true, last: RequestNo(1), results: Vec::new(), at }];
        let opened = Outcome::Opened { root: attr, ended, now: LogTime(0), limited: PerResource::default() };
        core.on_reply(
            now,
            RequestNo(0),
            message::Reply::bare(at, NotificationNo(0), Ok(opened)),
            Bytes::new(),
            &mut out,
        );
        assert_eq!(core.stale_chunks().contains(&name), is_stale, "after {silent_hours} hours");
        assert_eq!(core.window.is_empty(), is_stale);
    }
}

/// Responding to the quota notice would end the earlier mount's reservation before its writes arrive.
#[test]
fn a_new_quota_is_deferred_until_the_journals_are_replayed() {
    let mut sim = Sim::new(7, 1, RELIABLE);
    let at = sim.call(0, create("before")).expect("is made").at;
    let now = sim.now_ms;
    let (core, mut out) = (&mut sim.clients[0].core, Vec::new());
    core.notifications.await_journals();
    let is_limited =
        |out: &[Action<Token>]| out.iter().any(|action| matches!(action, Action::QuotaSet(Resource::Bytes)));
    core.on_notification(
        now,
        NotificationNo(1),
        NotificationBody { at, push: Notification::Limited(Resource::Bytes) },
        &mut out,
    );
    assert!(!is_limited(&out));
    core.adopted(now, &mut out);
    assert!(is_limited(&out));
}

/// Submits many creates without waiting, and checks that each is applied once and in order.
fn every_change_once(seed: u64, faults: Faults) {
    let mut sim = Sim::new(seed, 2, faults);
    let mut tokens = Vec::new();
    for round in 0..120 {
        tokens.push(sim.submit(0, create(&format!("file-{round}"))));
        if round % 3 == 0 {
            let name = Name::new(format!("file-{}", round / 2).as_bytes()).expect("valid");
            sim.submit(0, Op::View(View::Lookup { dir: root(), name: name.clone() }));
            sim.submit(1, Op::View(View::Lookup { dir: root(), name }));
        }
        for _ in 0..sim.random.below(2_000) {
            sim.step();
        }
    }
    let (first, second) = (sim.clients[0].next_token, sim.clients[1].next_token);
    sim.run_until(3_000_000, |sim| {
        sim.clients[0].results.len() as u64 == first && sim.clients[1].results.len() as u64 == second
    });
    let mut last = Ino(0);
    for token in tokens {
        match &sim.clients[0].results[&token] {
            Ok(Reply { outcome: Outcome::Entry(attr), .. }) => {
                assert!(attr.ino > last, "seed {seed}: applied out of order");
                last = attr.ino;
            }
            other => panic!("seed {seed}: a create came to {other:?}"),
        }
    }
    assert_eq!(last.0 - root().0, 120, "seed {seed}: something was created twice");
}

#[test]
fn every_change_is_applied_once_and_in_order() {
    every_change_once(1, RELIABLE);
    for seed in 1..=8 {
        every_change_once(seed, LOSSY);
    }
}

#[test]
fn every_change_is_applied_once_although_sessions_end() {
    for seed in 1..=6 {
        every_change_once(seed, LOSSY_WITH_PAUSES);
    }
}

/// One client keeps changing a file while all read it under leases. No read may be older than a finished change.
fn no_stale_reads(seed: u64, faults: Faults) -> u64 {
    let mut sim = Sim::new(seed, 3, faults);
    let Ok(Reply { outcome: Outcome::Entry(attr), .. }) = sim.call(0, create("shared")) else {
        panic!("seed {seed}: cannot create")
    };
    let covering = Lease::Dir(root());
    let mut done = 0;
    let mut writing: Option<(u64, u32)> = None;
    let mut reading: [Option<(u64, u32)>; 3] = [None; 3];
    let mut cached: [Option<(Grant, u32)>; 3] = [None; 3];
    let mut hits = 0;
    let end = sim.now_ms + 150_000;
    while sim.now_ms < end {
        sim.step();
        match writing {
            Some((token, value)) => {
                if let Some(result) = sim.clients[0].results.remove(&token) {
                    assert!(result.is_ok(), "seed {seed}: {result:?}");
                    done = value;
                    writing = None;
                }
            }
            None if sim.random.below(300) == 0 && done < 4000 => {
                writing = Some((sim.submit(0, set_mode(attr.ino, done + 1)), done + 1));
            }
            None => {}
        }
        for client in 0..3 {
            if sim.clients[client].paused_until > sim.now_ms {
                continue;
            }
            if let Some((token, least)) = reading[client] {
                if let Some(result) = sim.clients[client].results.remove(&token) {
                    let Ok(Reply { outcome: Outcome::Entry(attr), granted, .. }) = result else {
                        panic!("seed {seed}: {result:?}")
                    };
                    assert!(attr.mode >= least, "seed {seed}: a reply is stale");
                    let grant = granted.iter().find(|(lease, _)| *lease == covering);
                    cached[client] = grant.map(|(_, grant)| (*grant, attr.mode));
                    reading[client] = None;
                }
            } else if sim.random.below(20) == 0 {
                let now = sim.leases_of(client).grant_at(sim.now_ms, &covering);
                match cached[client] {
                    Some((grant, mode)) if now == Some(grant) => {
                        assert!(mode >= done, "seed {seed} at {}: read {mode} after {done} was done", sim.now_ms);
                        hits += 1;
                    }
                    _ => {
                        reading[client] = Some((sim.submit(client, Op::View(View::Getattr { ino: attr.ino })), done));
                    }
                }
            }
        }
    }
    hits
}

impl Sim {
    fn leases_of(&self, client: usize) -> &Leases {
        &self.clients[client].leases
    }
}

#[test]
fn no_client_reads_data_older_than_a_finished_change() {
    assert!(no_stale_reads(1, RELIABLE) > 1_000, "leases give cache hits");
    for seed in 1..=8 {
        no_stale_reads(seed, LOSSY);
    }
    for seed in 1..=8 {
        no_stale_reads(seed, LOSSY_WITH_PAUSES);
    }
}

#[test]
fn a_mount_without_replies_goes_offline_and_recovers() {
    let mut sim = Sim::new(5, 1, RELIABLE);
    sim.call(0, create("a")).expect("created");
    sim.faults.lost = 100;
    let token = sim.submit(0, create("b"));
    for _ in 0..OFFLINE_MS + 100 {
        sim.step();
    }
    assert!(sim.clients[0].core.status().offline_since_ms().is_some());
    sim.faults.lost = 0;
    sim.run_until(60_000, |sim| sim.clients[0].results.contains_key(&token));
    assert!(sim.clients[0].results[&token].is_ok());
    assert!(sim.clients[0].core.status().offline_since_ms().is_none());
}

#[test]
fn a_mount_whose_machine_has_slept_logs_in_at_once() {
    let mut sim = Sim::new(5, 1, RELIABLE);
    sim.call(0, create("a")).expect("created");
    let (core, later_ms) = (&mut sim.clients[0].core, sim.now_ms + 600_000);
    assert!(!core.status().wants_session());
    let mut out = Vec::new();
    core.submit(later_ms, Entry::internal(create("b"), later_ms), &mut out);
    core.poll(later_ms, &mut out);
    assert!(core.status().wants_session() && out.iter().any(|action| matches!(action, Action::WantSession)));
}

#[test]
fn an_idle_session_stays_alive_with_few_records() {
    let mut sim = Sim::new(6, 1, RELIABLE);
    sim.call(0, create("a")).expect("created");
    let (sessions, records, ticks) = (sim.sessions, sim.offset, sim.server_number);
    for _ in 0..400_000 {
        sim.step();
    }
    sim.call(0, create("b")).expect("created");
    assert_eq!(sim.sessions, sessions, "no session was replaced");
    let sent = (sim.offset - records) - (sim.server_number - ticks);
    assert!((15..45).contains(&sent), "{sent} records in 400 s");
}

/// A locally completed change lies between two copies of a view in the log. The reply to the second copy shows the
/// change, so the caches must not apply it again.
#[test]
fn a_duplicated_view_shows_no_change_of_a_higher_order() {
    let mut sim = opened();
    let token = sim.submit(0, Op::View(View::Lookup { dir: root(), name: Name::new(b"a").expect("valid") }));
    sim.submit_completed(91, create("a"));
    sim.act(0, |core, now, out| core.hurry(now, out));
    let changed = sim.clients[0].core.status().last_order();
    let sent = std::mem::take(&mut sim.events).into_values();
    let records = sent.filter_map(|event| if let Event::ToLog { record } = event { Some(record) } else { None });
    let records: Vec<Bytes> = records.collect();
    assert_eq!(records.len(), 2);
    records.iter().for_each(|record| sim.apply(record.clone()));
    // The replies and the log's acknowledgements are lost.
    sim.events.clear();
    sim.apply(records[0].clone());
    sim.run_until(60_000, |sim| sim.clients[0].results.contains_key(&token));
    let reply = sim.clients[0].results[&token].as_ref().expect("it has been made");
    assert!(reply.order >= changed, "{} is not above {changed}", reply.order);
}

/// With many requests in flight, the reply to the next open cannot hold all their results.
#[test]
fn a_completed_change_that_an_ended_session_applied_succeeds_without_its_reply() {
    let mut sim = opened();
    sim.submit_completed(91, create("a"));
    sim.submit_completed(92, create("b"));
    sim.act(0, |core, now, out| {
        let adopted = Some(Journaled { file: Journaled::OWN_FILE + 1, entry: 1 });
        let own = Entry::internal(create("c"), now);
        core.submit(now, Entry { waiter: Some(Token(93)), journaled: adopted, ..own }, out);
        core.hurry(now, out);
        let session = core.session().expect("is open");
        let last = *core.window.numbers().last().expect("is sent");
        let seal = Box::new(TestSeal { key: Key::random(), session: SessionId([9; 16]), ticket: Vec::new() });
        core.open(now, SessionId([9; 16]), seal, LIMITS, &mut Vec::new()).expect("seals");
        let at = at(50);
        let ended = vec![Ended { session, known: true, last, results: Vec::new(), at }];
        let opened = Outcome::Opened {
            root: kfs_support::fixture::file(Time::default()),
            ended,
            now: LogTime(0),
            limited: PerResource::default(),
        };
        core.on_reply(now, RequestNo(0), message::Reply::bare(at, NotificationNo(0), Ok(opened)), Bytes::new(), out);
    });
    let results = &sim.clients[0].results;
    assert_eq!(results.len(), 3);
    assert!(results.values().all(|result| matches!(result, Ok(Reply { outcome: Outcome::Done, .. }))));
}

/// After a failover the server repeats notifications, and by then the directory may be delegated again.
#[test]
fn a_duplicate_recall_does_not_let_the_next_one_be_confirmed_early() {
    let mut sim = opened();
    let (now_ms, dir) = (sim.now_ms, Lease::Dir(root()));
    let TestClient { core, leases, .. } = &mut sim.clients[0];
    let confirms_at_once = |core: &mut Core<Token>, number, offset| {
        let mut out = Vec::new();
        core.on_notification(
            now_ms,
            NotificationNo(number),
            NotificationBody { at: at(offset), push: Notification::Invalidate(vec![dir]) },
            &mut out,
        );
        core.flush(now_ms, &mut out);
        out.iter().any(|action| matches!(action, Action::Send { .. }))
    };
    assert!(confirms_at_once(core, 1, 100));
    leases.granted(at(101), &[dir]);
    leases.add_delegations(&[dir]);
    assert!(!confirms_at_once(core, 1, 100), "it has been confirmed");
    let forgets = core.begin_kernel_invalidation(now_ms + 1000);
    assert!(!confirms_at_once(core, 2, 102), "the kernel still shows it");
    let mut out = Vec::new();
    core.end_kernel_invalidation(now_ms, forgets, &mut out);
    assert!(matches!(out[..], [Action::Send { .. }]));
}

/// The caches apply a completed change over earlier replies, but the server may refuse it in a new session.
#[test]
fn replies_before_a_carried_over_change_grant_no_lease() {
    for first in [Op::View(View::Getattr { ino: root() }), create("a")] {
        for is_completed in [false, true] {
            let mut sim = opened();
            let (now, core, out) = (sim.now_ms, &mut sim.clients[0].core, &mut Vec::new());
            core.submit(now, Entry { waiter: Some(Token(1)), ..Entry::internal(first.clone(), now) }, out);
            core.submit(now, Entry { is_completed, local: is_completed, ..Entry::internal(create("b"), now) }, out);
            let (session, id) = (core.session().expect("is open"), SessionId([9; 16]));
            let seal = Box::new(TestSeal { key: Key::random(), session: id, ticket: Vec::new() });
            core.open(now, id, seal, LIMITS, out).expect("seals");
            let attr = kfs_support::fixture::file(Time::default());
            let ended = vec![Ended { session, known: true, last: RequestNo(1), results: Vec::new(), at: at(50) }];
            let open = Outcome::Opened { root: attr.clone(), ended, now: LogTime(0), limited: PerResource::default() };
            core.on_reply(
                now,
                RequestNo(0),
                message::Reply::bare(at(50), NotificationNo(0), Ok(open)),
                Bytes::new(),
                out,
            );
            let dir = Lease::Dir(root());
            let done = message::Reply {
                granted: vec![dir],
                ..message::Reply::bare(at(51), NotificationNo(0), Ok(Outcome::Entry(attr)))
            };
            core.on_reply(now, RequestNo(1), done, Bytes::new(), out);
            assert_eq!(core.grants.table().grant_at(now, &dir).is_some(), !is_completed, "{first:?}");
        }
    }
}

#[test]
fn a_new_session_announces_close_reports_before_its_writes() {
    use proto::message::{Extension, FeedRequest};
    let mut sim = opened();
    let extension = Some(Box::new(Extension::Feed(FeedRequest::start_reports())));
    sim.act(0, |core, now, out| {
        core.submit(now, Entry { extension, ..Entry::internal(Extension::CARRIER, now) }, out);
    });
    sim.call(0, create("online")).expect("is made");
    sim.act(0, Core::end_session);
    sim.submit(0, create("offline"));
    let is_create = |entry: &Entry<Token>| matches!(entry.op, Op::Upload(_));
    sim.run_until(60_000, |sim| sim.clients[0].core.window.entries().any(is_create));
    let mut before = sim.clients[0].core.window.entries().take_while(|entry| !is_create(entry));
    assert!(before.any(Entry::is_close_report));
}
