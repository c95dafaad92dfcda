//! The client against an in-process server, over the in-memory log and the embedded broker: logins, changes, metadata
//! reads, transfers, leases and recovery from failures.

mod content;
mod eager;
mod keys;
mod versions;

use bytes::Bytes;
use kfs_client::{
    CallError, Client, ClientConfig, ConnectError, Invalidation, JournalConfig, LeaseGeneration, Reply, Request,
    RequestOptions, Secret, SessionPosition, UsedDelegations, WaitLimit,
};
use kfs_cluster::{PASSWORD, TestCluster, user};
use proto::chunk::ValuePurpose;
use proto::frame::{Kind, frames};
use proto::keys::KeyPair;
use proto::log::altered::Altered;
use proto::log::{REQUEST_PARTITIONS, Start, Topic};
use proto::message::{
    Delete, FileKind, Lease, NewInode, Op, Outcome, Owner, Piece, Quota, Refusal, Resource, Source, Upload, View,
    WriteAt,
};
use proto::{Ino, Name};
use server::admin::users::UserSpec;
use server::storage::data;
use server::testing::{self, TestServer};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use zeroize::Zeroizing;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Marks a change as completed locally, without naming a delegation.
fn without_delegations(as_of: LeaseGeneration) -> UsedDelegations {
    UsedDelegations { as_of, under: Vec::new() }
}

fn name(name: &str) -> Name {
    Name::new(name.as_bytes()).expect("a name")
}

fn create(dir: Ino, new_name: &str, kind: FileKind) -> Op {
    let new = NewInode {
        kind,
        mode: 0o644,
        umask: 0,
        uid: Owner::Namespace,
        gid: Owner::Namespace,
        rdev: 0,
        target: None,
        ino: None,
        reserved: false,
    };
    Op::Upload(Upload::Create { dir, name: name(new_name), new })
}

fn lookup(dir: Ino, of: &str) -> Op {
    Op::View(View::Lookup { dir, name: name(of) })
}

fn attr(reply: &Reply) -> &proto::message::Attr {
    match &reply.outcome {
        Outcome::Entry(attr) => attr,
        other => panic!("not an entry: {other:?}"),
    }
}

async fn call(client: &Client, op: Op) -> Result<Reply, CallError> {
    client.requests().call(op, &client.patience()).await
}

async fn make_file(client: &Client, of: &str) -> Ino {
    attr(&call(client, create(client.root(), of, FileKind::File)).await.expect("created")).ino
}

/// Uploads `content` as a chunk. Returns the write that puts it at the file's start.
async fn chunk_write(client: &Client, ino: Ino, content: &[u8]) -> Op {
    let sealed = client.keys().seal_content(content).expect("seals");
    let chunk = client.content().upload_chunk(&sealed, &client.patience()).await.expect("uploads");
    let piece =
        Piece { offset: 0, len: content.len() as u32, source: Source::Chunk(chunk), chunk_from: 0, key: sealed.key };
    Op::Upload(Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false })
}

/// The file's content, which is one extent.
async fn read(client: &Client, ino: Ino) -> Vec<u8> {
    let reply = call(client, Op::View(View::Extents { ino, from: 0, limit: 10 })).await.expect("answered");
    let Outcome::Extents { extents, .. } = reply.outcome else { panic!("not extents") };
    let extent = &extents[0];
    let sealed = match extent.inline {
        Some((from, len)) => reply.payload.slice(from as usize..(from + len) as usize),
        None => client.content().download(&extent.chunk, Some(0), &client.patience()).await.expect("downloads"),
    };
    client.keys().open_content(&extent.key, &extent.chunk.hash, &sealed).expect("opens").to_vec()
}

fn pattern(bytes: usize) -> Vec<u8> {
    let mut state = 1u32;
    std::iter::repeat_with(|| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    })
    .take(bytes)
    .collect()
}

#[kfs_macros::simulated_test]
async fn a_login_needs_the_right_password_and_a_server() {
    let cluster = TestCluster::empty();
    let short_timeout = ClientConfig { timeout: Duration::from_secs(2), ..cluster.config("anna") };
    match Client::connect(short_timeout).await.err() {
        Some(ConnectError::NoServer { .. }) => {}
        other => panic!("no server, but {other:?}"),
    }
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.config("anna")).await.expect("connects");
    assert_eq!(client.owner_ids(), (1000, 1001));
    assert_eq!(client.root(), Ino::root(client.namespace()));
    let wrong = Secret::Password(Zeroizing::new("wrong".to_owned()));
    for config in [ClientConfig { secret: wrong, ..cluster.config("anna") }, cluster.config("nobody")] {
        match Client::connect(config).await.err() {
            Some(error @ ConnectError::WrongLogin { .. }) => {
                assert!(error.to_string().contains("wrong user name or password"));
            }
            other => panic!("a wrong login, but {other:?}"),
        }
    }
    client.close().await;
    server.stop().await.expect("stops");
}

/// Many machines log in together when a compute cluster starts.
#[kfs_macros::simulated_test]
async fn concurrent_logins_are_not_treated_as_password_guessing() {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let logins: Vec<_> = (0..12).map(|_| tokio::spawn(Client::connect(cluster.config("anna")))).collect();
    for login in logins {
        login.await.expect("ends").expect("logs in").close().await;
    }
    server.stop().await.expect("stops");
}

async fn changes_views_and_content(cluster: TestCluster) {
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.config("anna")).await.expect("connects");
    let dir = attr(&call(&client, create(client.root(), "dir", FileKind::Dir)).await.expect("created")).ino;
    let taken = call(&client, create(client.root(), "dir", FileKind::Dir)).await.expect_err("taken");
    assert_eq!(taken.refusal(), Some(Refusal::Exists));

    // A failed lookup grants a directory lease, so the absence can be cached.
    match call(&client, lookup(dir, "x")).await {
        Err(CallError::Refused { refusal: Refusal::NotFound, granted, .. }) => {
            let (lease, grant) = granted[0];
            assert_eq!(lease, Lease::Dir(dir));
            assert_eq!(client.promises().grant(&lease), Some(grant));
        }
        other => panic!("absent, but {other:?}"),
    }

    // Pipelined: applied in the order in which they were submitted.
    let submitted: Vec<_> =
        (0..300).map(|i| client.requests().submit(create(dir, &format!("f{i}"), FileKind::File))).collect();
    let mut last = Ino(0);
    for submitted in submitted {
        let ino = attr(&submitted.await.expect("created")).ino;
        assert!(ino > last);
        last = ino;
    }

    // Inline and chunked content.
    let small = make_file(&client, "small").await;
    let sealed = client.keys().seal_content(b"inline").expect("seals");
    let piece = Piece {
        offset: 0,
        len: 6,
        source: Source::Inline { payload_from: 0, payload_len: sealed.sealed.len() as u32 },
        chunk_from: 0,
        key: sealed.key,
    };
    let write = Op::Upload(Upload::Write { ino: small, at: WriteAt::End, pieces: vec![piece], reserved: false });
    client.requests().call(Request::new(write).with_payload(sealed.sealed), &client.patience()).await.expect("written");
    assert_eq!(read(&client, small).await, b"inline");
    let large = make_file(&client, "large").await;
    let content = pattern(512 * 1024);
    let write = chunk_write(&client, large, &content).await;
    assert!(client.status().upload_bytes > 0);
    call(&client, write).await.expect("written");
    assert_eq!(client.status().upload_bytes, 0, "what is quoted is no longer under way");
    assert_eq!(read(&client, large).await, content);

    let value = client.keys().seal_value(ValuePurpose::Xattr, b"value");
    assert_eq!(client.keys().open_value(ValuePurpose::Xattr, &value).expect("opens"), b"value");
    client.durability().sync(&client.patience()).await.expect("a checkpoint covers it");
    client.durability().drain(TIMEOUT).await;
    assert!(client.durability().unanswered().is_empty());
    let status = client.status();
    assert!(status.online && status.unanswered == 0 && status.counters.quarantined == 0, "{status:?}");
    client.close().await;
    server.stop().await.expect("stops");
}

#[kfs_macros::simulated_test]
async fn changes_views_and_content_in_memory() {
    changes_views_and_content(TestCluster::empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_views_and_content_on_a_broker() {
    changes_views_and_content(TestCluster::empty_on_broker()).await;
}

/// The numbers of the requests in each record of the log that has any.
fn request_numbers(cluster: &TestCluster) -> Vec<Vec<u64>> {
    let starts: Vec<_> = (0..REQUEST_PARTITIONS).map(|number| (Topic::Requests, number, Start::At(0))).collect();
    let mut consumer = cluster.log.read_from(&starts).expect("is there");
    let records = std::iter::from_fn(|| consumer.try_next()).map(|record| record.expect("is there"));
    let frames = records.map(|record| frames(record.value).expect("well-formed"));
    let requests = frames.filter(|frames| frames[0].header().kind == Kind::Request);
    requests.map(|frames| frames.iter().map(|frame| frame.header().number).collect()).collect()
}

// Runs on one thread, so that background tasks run only at this test's await points.
#[kfs_macros::simulated_test]
async fn locally_completed_changes_share_a_record_with_later_requests() {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.journaled("anna")).await.expect("connects");
    let local = |op, payload| {
        let options = RequestOptions {
            time: client.now(),
            only_in: None,
            local: Some(without_delegations(client.promises().as_of())),
            known: None,
        };
        client.requests().submit(Request::new(op).with_payload(payload).with_options(options))
    };
    let made = |of: &str| local(create(client.root(), of, FileKind::File), Bytes::new());
    let sent = || client.status().counters.records_sent;
    call(&client, lookup(client.root(), "a")).await.expect_err("is not there");

    // An awaited request flushes the batched changes in its record.
    let before = (sent(), request_numbers(&cluster).len());
    let three = ["a", "b", "c"].map(made);
    assert_eq!(sent(), before.0);
    let found = client.requests().submit(lookup(client.root(), "c"));
    assert_eq!(sent(), before.0 + 1);
    let found = attr(&found.await.expect("found")).ino;
    for (made, of) in three.into_iter().zip(["a", "b", "c"]) {
        assert_eq!(attr(&made.await.expect("made")).ino == found, of == "c");
    }
    let records = request_numbers(&cluster);
    assert_eq!(
        (records.len(), records[before.1].len()),
        (before.1 + 1, 2),
        "three changes are one request: {records:?}"
    );

    // A batched change is sent after a delay, or as soon as a caller waits.
    let before = sent();
    made("d").await.expect("made");
    assert_eq!(sent(), before + 1);
    let held = made("e");
    client.requests().somebody_waits();
    assert_eq!(sent(), before + 2);
    held.await.expect("made");

    // Large changes do not fit in one record.
    let before = sent();
    let large = ["f", "g", "h"].map(|of| local(create(client.root(), of, FileKind::File), vec![7; 30_000].into()));
    client.requests().somebody_waits();
    assert_eq!(sent(), before + 2);
    for made in large {
        made.await.expect("made");
    }
    assert_eq!(sent(), before + 2);
    let records = request_numbers(&cluster);
    assert_eq!(records[records.len() - 2..].iter().map(Vec::len).collect::<Vec<_>>(), [1, 1]);
    client.close().await;
    server.stop().await.expect("stops");
}

/// Without a journal, the program waits for the server's reply, so batching would only delay it.
#[kfs_macros::simulated_test]
async fn changes_are_sent_immediately_without_a_journal() {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.config("anna")).await.expect("connects");
    let before = client.status().counters.records_sent;
    let options = RequestOptions {
        time: client.now(),
        only_in: None,
        local: Some(without_delegations(client.promises().as_of())),
        known: None,
    };
    let made = client.requests().submit(Request::new(create(client.root(), "a", FileKind::File)).with_options(options));
    assert_eq!(client.status().counters.records_sent, before + 1);
    made.await.expect("made");
    client.close().await;
    server.stop().await.expect("stops");
}

/// Other clients may already have seen the state without the change.
#[kfs_macros::simulated_test]
async fn a_change_after_a_recall_or_in_a_later_session_does_not_complete_locally() {
    let cluster = TestCluster::empty();
    let _server = cluster.server().await;
    cluster.add_user("anna").await;
    let a = Client::connect(cluster.journaled("anna")).await.expect("connects");
    let b = Client::connect(cluster.config("anna")).await.expect("connects");
    let file = make_file(&a, "file").await;
    call(&a, Op::View(View::Getattr { ino: file })).await.expect("answered");
    let as_of = a.promises().as_of();
    let change = |mode| {
        let change = proto::message::AttrChange { mode: Some(mode), ..Default::default() };
        Op::Upload(Upload::Setattr { ino: file, change })
    };
    call(&b, change(0o600)).await.expect("changed");
    let (now, of_another_session) = (a.promises().as_of(), Some(SessionPosition::default()));
    let cases = [
        (as_of, None, false),
        (now, of_another_session, false),
        (now, Some(a.requests().known()), true),
        (now, None, true),
    ];
    for (as_of, known, may_complete_locally) in cases {
        let options = RequestOptions { time: a.now(), only_in: None, local: Some(without_delegations(as_of)), known };
        let changed = a.requests().submit(Request::new(change(0o640)).with_options(options));
        assert_eq!(changed.may_answer(), may_complete_locally);
        changed.await.expect("changed");
    }
    a.close().await;
    b.close().await;
}

#[kfs_macros::simulated_test]
async fn leases_are_invalidated_before_a_change_is_acknowledged() {
    let cluster = TestCluster::empty();
    let _server = cluster.server().await;
    cluster.add_user("anna").await;
    let a = Client::connect(cluster.config("anna")).await.expect("connects");
    let b = Client::connect(cluster.config("anna")).await.expect("connects");
    let mut invalidations = b.lease_state().invalidations();
    let file = make_file(&a, "file").await;
    for round in 0..50 {
        let reply = call(&b, Op::View(View::Getattr { ino: file })).await.expect("answered");
        let (lease, grant) = reply.granted[0];
        assert_eq!(b.promises().grant(&lease), Some(grant));
        let change = proto::message::AttrChange { mode: Some(round), ..Default::default() };
        let changing = Instant::now();
        call(&a, Op::Upload(Upload::Setattr { ino: file, change })).await.expect("changed");
        // Unless `b` confirms the invalidation, the reply waits until the lease expires.
        assert!(changing.elapsed() < Duration::from_secs(8), "the confirmation releases the answer");
        assert_eq!(b.promises().grant(&lease), None, "it was broken before the change was answered");
        match invalidations.recv().await.expect("not closed") {
            Invalidation::Promises(leases) => assert!(leases.contains(&lease)),
            other => panic!("heard {other:?}"),
        }
    }
    // An unlinked file is kept until the client that has it open closes it.
    call(&b, Op::View(View::Extents { ino: file, from: 0, limit: 1 })).await.expect("answered");
    b.handles().set_open(file);
    call(&a, Op::Delete(Delete::Unlink { dir: a.root(), name: name("file") })).await.expect("removed");
    while !matches!(invalidations.recv().await.expect("not closed"), Invalidation::LastNameGone(ino) if ino == file) {}
    call(&b, Op::View(View::Getattr { ino: file })).await.expect("still there");
    b.handles().set_closed(file);
    let gone = Instant::now();
    while call(&b, Op::View(View::Getattr { ino: file })).await.is_ok() {
        assert!(gone.elapsed() < TIMEOUT, "released");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    a.close().await;
    b.close().await;
}

#[kfs_macros::simulated_test]
async fn a_server_crash_only_delays_requests() {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.config("anna")).await.expect("connects");
    let before: Vec<_> =
        (0..50).map(|i| client.requests().submit(create(client.root(), &format!("a{i}"), FileKind::File))).collect();
    server.crash().await;
    let during: Vec<_> =
        (0..50).map(|i| client.requests().submit(create(client.root(), &format!("b{i}"), FileKind::File))).collect();
    let _server = cluster.server().await;
    let mut last = Ino(0);
    for submitted in before.into_iter().chain(during) {
        let ino = attr(&tokio::time::timeout(TIMEOUT, submitted).await.expect("in time").expect("created")).ino;
        assert!(ino > last, "in order, and once");
        last = ino;
    }
    client.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_outage_only_delays_requests() {
    let cluster = TestCluster::empty_on_broker();
    let _server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.config("anna")).await.expect("connects");
    make_file(&client, "before").await;
    let broker = cluster.broker.as_ref().expect("there");
    broker.down().expect("goes down");
    let waiting = client.requests().submit(create(client.root(), "during", FileKind::File));
    let short = WaitLimit::within(Duration::from_millis(500));
    match client.requests().call(lookup(client.root(), "before"), &short).await {
        Err(CallError::TimedOut { .. }) => {}
        other => panic!("without a broker, {other:?}"),
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    broker.up().expect("comes back");
    tokio::time::timeout(TIMEOUT, waiting).await.expect("in time").expect("created");
    call(&client, lookup(client.root(), "during")).await.expect("there");
    client.close().await;
}

#[kfs_macros::simulated_test]
async fn an_ended_session_is_replaced_and_nothing_happens_twice() {
    let cluster = TestCluster::empty();
    let _server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.config("anna")).await.expect("connects");
    let mut invalidations = client.lease_state().invalidations();
    make_file(&client, "before").await;
    let session = client.status().session;
    let submitted: Vec<_> =
        (0..100).map(|i| client.requests().submit(create(client.root(), &format!("f{i}"), FileKind::File))).collect();
    cluster.set_password("anna").await;
    let more: Vec<_> =
        (100..200).map(|i| client.requests().submit(create(client.root(), &format!("f{i}"), FileKind::File))).collect();
    let mut last = Ino(0);
    for submitted in submitted.into_iter().chain(more) {
        let ino = attr(&tokio::time::timeout(TIMEOUT * 2, submitted).await.expect("in time").expect("created")).ino;
        assert!(ino > last, "in order, and once");
        last = ino;
    }
    // Those changes may all have finished in the old session, so keep sending until it is replaced.
    let replaced = Instant::now();
    while client.status().session == session {
        assert!(replaced.elapsed() < TIMEOUT, "replaced");
        let _ = call(&client, lookup(client.root(), "before")).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(invalidations.recv().await.expect("not closed"), Invalidation::All);
    client.close().await;
}

#[kfs_macros::simulated_test]
async fn a_client_does_not_continue_as_a_recreated_user() {
    let cluster = TestCluster::empty();
    let _server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.config("anna")).await.expect("connects");
    make_file(&client, "before").await;
    let (session, begun) = (client.status().session, Instant::now());
    cluster.admin().await.user_remove(&user("anna")).await.expect("removes");
    cluster.add_user("anna").await;
    let error = loop {
        assert!(begun.elapsed() < TIMEOUT, "it goes on");
        if let Err(error) = client.requests().call(lookup(client.root(), "before"), &client.patience()).await {
            break error;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert!(matches!(error, CallError::ShutOut), "{error}");
    assert!(client.status().session.is_none() || client.status().session == session);
}

/// Otherwise the later replay would overwrite the new client's changes.
#[kfs_macros::simulated_test]
async fn connect_fails_until_an_orphaned_journal_can_be_replayed() {
    let cluster = TestCluster::empty();
    let _server = cluster.server().await;
    cluster.add_user("anna").await;
    let quota = Quota { bytes: Some(400_000), inodes: None };
    cluster.admin().await.user_quota(&user("anna"), |_| quota).await.expect("is set");
    let reserve = async |client: &Client| {
        let reply = client.quota().ask_for_room(Resource::Bytes, 300_000, false, &client.patience()).await;
        reply.ok().and_then(|(reservation, _)| reservation)
    };
    let (disconnect, is_disconnected) = watch::channel(false);
    let without =
        |topic| Arc::new(Altered::held(cluster.another_log(), move |of, _| of == topic, is_disconnected.clone()));
    let config = ClientConfig { log: without(Topic::Requests), ..cluster.journaled("anna") };
    let client = Client::connect(config).await.expect("connects");
    let (file, content) = (make_file(&client, "file").await, pattern(300_000));
    let reservation = reserve(&client).await.expect("fits");
    disconnect.send_replace(true);
    let mut write = chunk_write(&client, file, &content).await;
    if let Op::Upload(Upload::Write { reserved, .. }) = &mut write {
        *reserved = true;
    }
    let written = client.requests().submit(write);
    drop((written, reservation, client));
    tokio::time::sleep(Duration::from_millis(300)).await;

    // Even a `hard` client, which never times out once connected, must give up.
    let (log, timeout) = (without(Topic::Chunks), Duration::from_secs(5));
    let config = ClientConfig { log, timeout, hard: true, ..cluster.journaled("anna") };
    let refused = tokio::time::timeout(TIMEOUT * 2, Client::connect(config)).await.expect("gives up").err();
    assert!(matches!(refused, Some(ConnectError::Left { .. })), "{refused:?}");
    let other = Client::connect(cluster.config("anna")).await.expect("connects");
    assert!(reserve(&other).await.is_none(), "it is reserved for what was left");
    other.close().await;
    cluster.set_password("anna").await;
    let next = Client::connect(cluster.journaled("anna")).await.expect("connects");
    assert_eq!(read(&next, file).await, content);
    next.close().await;
}

#[kfs_macros::simulated_test]
async fn the_next_client_replays_a_killed_clients_journal() {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let client = Client::connect(cluster.journaled("anna")).await.expect("connects");
    let kept = make_file(&client, "kept").await;
    let content = pattern(300_000);
    server.stop().await.expect("stops");

    // The server is down, so these changes stay in the journal, and must survive the client's crash.
    let write = chunk_write(&client, kept, &content).await;
    let written = client.requests().submit(write);
    let created = client.requests().submit(create(client.root(), "late", FileKind::File));
    let rejected = client.requests().submit(Op::Delete(Delete::Unlink { dir: client.root(), name: name("never-was") }));
    assert_eq!(client.status().journal.expect("there is one").entries, 3);
    drop((written, created, rejected, client));
    // Give the dropped client's tasks time to release the journal.
    tokio::time::sleep(Duration::from_millis(300)).await;

    let _server = cluster.server().await;
    cluster.set_password("anna").await;
    let next = Client::connect(cluster.journaled("anna")).await.expect("connects");
    assert_eq!(read(&next, kept).await, content);
    call(&next, lookup(next.root(), "late")).await.expect("created once");
    // A rejected change leaves the journal once its conflict file is on disk.
    let emptied = async {
        while next.status().journal.expect("there is one").entries > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, emptied).await.expect("nothing stays in the journal");
    next.close().await;
    let left: Vec<_> = std::fs::read_dir(cluster.dir.path().join("journal"))
        .expect("there")
        .map(|entry| entry.expect("readable").path())
        .filter(|path| path.extension().is_none_or(|suffix| suffix != "turn") && !path.ends_with("known-keys"))
        .collect();
    assert_eq!(left.len(), 1, "only the conflicts stay: {left:?}");
    assert_eq!(std::fs::read_dir(&left[0]).expect("a directory").count(), 1);
}

#[kfs_macros::simulated_test]
async fn a_password_file_with_a_byte_order_mark_opens_old_and_new_accounts() {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    let line = format!("\u{feff}{PASSWORD}");
    let password = Zeroizing::new(line.clone().into_bytes());
    let spec = UserSpec { name: user("old"), uid: 1000, gid: 1001, password, device: None };
    cluster.admin().await.user_add(&[spec]).await.expect("adds");
    cluster.add_user("new").await;
    for name in ["old", "new"] {
        let config = ClientConfig { secret: Secret::Password(Zeroizing::new(line.clone())), ..cluster.config(name) };
        Client::connect(config).await.expect("logs in").close().await;
    }
    server.stop().await.expect("stops");
}
