//! Tests of whole servers over an in-memory log, through the client protocol.

mod content;
mod damage;
mod full_disk;
mod lost_topics;
mod reading;
mod rekey;
mod replicas;
mod restart;
mod restored;
mod upgrade;

use super::testing::{CheckedDir, TestServer};
use super::*;
use crate::admin::Admin;
use crate::admin::users::UserSpec;
use crate::storage::data;
use crate::storage::data::Identity;
use crate::storage::disk::Disk;
use bytes::Bytes;
use kfs_machine::MACHINE_VERSION;
use proto::chunk::{ChunkName, Uploader, chunk_record};
use proto::frame::{Frame, Kind, frames, join, record_hash};
use proto::keys::KeyPair;
use proto::log::altered::Altered;
use proto::log::memory::MemoryLog;
use proto::log::{Consumer, LogError, Record, Start};
use proto::login::{ClientDone, ClientLogin, CredentialId, public_key};
use proto::message::{
    Acked, Download, FileKind, LoginDone, LoginReply, LoginRequest, Op, Open, Outcome, Reply, Request, Served,
    SessionOp, UserName, View,
};
use proto::seal::{Context, Direction, Head, hash_of, open, random, seal};
use proto::{Ino, NamespaceId, RequestNo, Time};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;
use std::path::Path;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use zeroize::Zeroizing;

const WAIT: Duration = Duration::from_secs(20);

struct Fixture {
    dir: Arc<CheckedDir>,
    log: MemoryLog,
}

impl Fixture {
    fn new() -> Fixture {
        // The log output is shown when a test fails.
        let _ = tracing_subscriber::fmt().with_test_writer().try_init();
        let dir = CheckedDir::create();
        data::init(&dir.path().join("data"), &dir.path().join("recovery.key")).expect("initialises");
        Fixture { dir, log: stamping_log() }
    }

    fn data(&self) -> std::path::PathBuf {
        self.dir.path().join("data")
    }

    async fn start(&self) -> TestServer {
        let server = self.try_start(NewLog::Refuse).expect("starts");
        server.ready().await.expect("becomes ready");
        server
    }

    fn try_start(&self, on_new_log: NewLog) -> Result<TestServer, ServerError> {
        let config = ServerConfig { on_new_log, ..ServerConfig::embedded(self.data()) };
        TestServer::start(config, Arc::new(self.log.clone()))
    }

    async fn admin(&self) -> Admin {
        let identity = Identity::read(&self.data(), None).expect("reads");
        let epoch = data::epoch(&self.data()).expect("known");
        assert_eq!(
            crate::admin::epoch_of(&identity.cluster_key, &self.log).await.expect("reads"),
            Some(epoch),
            "the log tells it too"
        );
        Admin::connect(&identity, epoch, Arc::new(self.log.clone()), WAIT).await.expect("connects")
    }

    async fn add_user(&self, name: &str, password: &[u8]) {
        self.admin().await.user_add(&[spec(name, password)]).await.expect("adds");
    }
}

/// A log that sets append times, as Kafka must. Its clock advances only when a test sets it.
fn stamping_log() -> MemoryLog {
    let log = MemoryLog::new();
    log.set_time(1);
    log
}

fn spec(name: &str, password: &[u8]) -> UserSpec {
    let password = Zeroizing::new(password.to_vec());
    UserSpec { name: UserName::new(name).expect("a name"), uid: 1, gid: 2, password, device: None }
}

async fn next(consumer: &mut Consumer) -> Record {
    tokio::time::timeout(WAIT, consumer.next()).await.expect("in time").expect("a record").expect("no trouble")
}

/// Reads a client's replies frame by frame.
struct FrameReader {
    consumer: Consumer,
    buffered: VecDeque<Frame>,
}

impl FrameReader {
    fn new(consumer: Consumer) -> FrameReader {
        FrameReader { consumer, buffered: VecDeque::new() }
    }

    async fn next(&mut self) -> Frame {
        while self.buffered.is_empty() {
            self.buffered.extend(frames(next(&mut self.consumer).await.value).expect("frames"));
        }
        self.buffered.pop_front().expect("there is one")
    }
}

/// The next frame of this kind that decrypts as a reply to the request with the hash `answers`.
async fn next_reply<T: DeserializeOwned + Send>(
    reader: &mut FrameReader,
    kind: Kind,
    key: &proto::seal::Key,
    topic: Topic,
    partition: u32,
    answers: [u8; 32],
) -> (T, Bytes) {
    loop {
        let frame = reader.next().await;
        let context = Context { direction: Direction::ToClient, topic, partition, answers: Some(answers) };
        if frame.header().kind == kind
            && let Ok(opened) = open::<T>(key, &frame, &context)
        {
            return (opened.body, frame.payload());
        }
    }
}

/// A minimal protocol client without caches.
struct Client {
    log: MemoryLog,
    done: LoginDone,
    key: proto::seal::Key,
    replies: FrameReader,
    bulk: FrameReader,
    number: u64,
}

async fn login_step(log: &MemoryLog, attempt: [u8; 16], number: u64, request: &LoginRequest) -> LoginReply {
    let mut auth = FrameReader::new(log.read_from(&[(Topic::Auth, 0, Start::End)]).expect("reads"));
    let head = Head { kind: Kind::Login, namespace: NamespaceId(0), epoch: Epoch(0), sender: attempt, number };
    let context = Context { direction: Direction::ToServer, topic: Topic::Auth, partition: 0, answers: None };
    let sealed = seal(&public_key(), &head, &context, request, &[]).expect("seals");
    let hash = record_hash(&sealed.record);
    let key = public_key();
    // This log's clock stands still, so late in a test the server skips a message as stale. Real clients repeat it too.
    for _ in 0..4 {
        log.append(Topic::Auth, 0, sealed.record.clone()).await.expect("appends");
        let reply = next_reply::<LoginReply>(&mut auth, Kind::LoginAnswer, &key, Topic::Auth, 0, hash);
        if let Ok((reply, _)) = tokio::time::timeout(WAIT / 4, reply).await {
            return reply;
        }
    }
    panic!("the login got no reply")
}

async fn login(log: &MemoryLog, user: &str, password: &[u8]) -> Result<(ClientDone, LoginDone), LoginReply> {
    login_with_last_message(log, user, password).await.map(|(done, given, _)| (done, given))
}

/// Logs in, and also returns the login's last request.
async fn login_with_last_message(
    log: &MemoryLog,
    user: &str,
    password: &[u8],
) -> Result<(ClientDone, LoginDone, LoginRequest), LoginReply> {
    let attempt = random();
    let (client, ke1) = ClientLogin::start(password).expect("starts");
    let user_name = UserName::new(user).expect("a name");
    // Like a client of 0.1.5, this one names no protocol.
    let start =
        LoginRequest::Start { user: user_name, credential: CredentialId::Password, ke1: ke1.clone(), protocol: None };
    let (ke2, half_state) = match login_step(log, attempt, 1, &start).await {
        LoginReply::Challenge { ke2, half_state } => (ke2, half_state),
        other => return Err(other),
    };
    let Ok(done) = client.finish(password, &ke2, user, &CredentialId::Password) else {
        return Err(LoginReply::Refused);
    };
    let finish = LoginRequest::Finish { half_state, ke1, ke3: done.ke3.clone() };
    match login_step(log, attempt, 2, &finish).await {
        LoginReply::Done { sealed } => {
            let given = LoginDone::open(&done.session_secret.login_key(), done.session, &sealed).expect("opens");
            Ok((done, given, finish))
        }
        other => Err(other),
    }
}

impl Client {
    async fn open(log: &MemoryLog, user: &str, password: &[u8]) -> Client {
        let (proof, done) = login(log, user, password).await.expect("logs in");
        let pair = KeyPair::unwrap(&done.wrapped_private_key, &proof.export_key, user, &CredentialId::Password);
        let pair = pair.expect("the private key opens");
        for key in &done.namespace_keys {
            pair.open_namespace_key(done.namespace, key.key_epoch, &key.sealed).expect("the namespace's key opens");
        }
        let replies = log.read_from(&[(Topic::Replies, done.replies_partition, Start::End)]).expect("reads");
        let bulk = log.read_from(&[(Topic::Bulk, done.bulk_partition, Start::End)]).expect("reads");
        let key = proof.session_secret.partition_key(done.partition);
        let (replies, bulk) = (FrameReader::new(replies), FrameReader::new(bulk));
        let mut client = Client { log: log.clone(), done, key, replies, bulk, number: 0 };
        let ticket = client.done.ticket.clone();
        let reply = client
            .send(
                Kind::Open,
                0,
                &Open { predecessors: Vec::new(), delegable: false, is_eager: false, accepts_compression: false },
                &ticket,
            )
            .await;
        assert!(matches!(reply.result, Ok(Outcome::Opened { .. })), "{reply:?}");
        client
    }

    async fn call(&mut self, op: Op) -> Reply {
        self.number += 1;
        let acked = Acked { floor: RequestNo(self.number - 1), also: Vec::new() };
        let request = Request::bare(acked, Time::from_millis(0), op);
        self.send(Kind::Request, self.number, &request, &[]).await
    }

    async fn send<T: Serialize>(&mut self, kind: Kind, number: u64, body: &T, payload: &[u8]) -> Reply {
        let hash = self.append(kind, Topic::Requests, number, body, payload).await;
        let partition = self.done.replies_partition;
        next_reply(&mut self.replies, Kind::Answer, &self.key, Topic::Replies, partition, hash).await.0
    }

    async fn append<T: Serialize>(&self, kind: Kind, topic: Topic, number: u64, body: &T, payload: &[u8]) -> [u8; 32] {
        let sealed = self.sealed(kind, topic, number, body, payload);
        let hash = record_hash(&sealed);
        self.log.append(topic, self.done.partition, sealed).await.expect("appends");
        hash
    }

    fn sealed<T: Serialize>(&self, kind: Kind, topic: Topic, number: u64, body: &T, payload: &[u8]) -> Bytes {
        let LoginDone { namespace, epoch, session, partition, .. } = self.done;
        let head = Head { kind, namespace, epoch, sender: session.0, number };
        let context = Context { direction: Direction::ToServer, topic, partition, answers: None };
        seal(&self.key, &head, &context, body, payload).expect("seals").record
    }

    /// Sends several requests in one record, and returns their replies.
    async fn call_together(&mut self, requests: Vec<(Op, Vec<u8>)>) -> Vec<Reply> {
        let mut frames = Vec::new();
        for (op, payload) in requests {
            self.number += 1;
            let request = Request::bare(Acked::default(), Time::from_millis(0), op);
            frames.push(self.sealed(Kind::Request, Topic::Requests, self.number, &request, &payload));
        }
        self.log.append(Topic::Requests, self.done.partition, join(&frames)).await.expect("appends");
        let mut answers = Vec::new();
        for frame in frames {
            let (hash, partition) = (record_hash(&frame), self.done.replies_partition);
            answers
                .push(next_reply(&mut self.replies, Kind::Answer, &self.key, Topic::Replies, partition, hash).await.0);
        }
        answers
    }

    async fn upload(&self, content: &[u8]) -> ChunkName {
        let LoginDone { namespace, epoch, session, partition, .. } = self.done;
        let upload = Uploader { namespace, epoch, session, partition };
        let hash = hash_of(content);
        let sealed = chunk_record(&self.done.chunk_key, &upload, content, hash).expect("seals");
        let offset = self.log.append(Topic::Chunks, partition, sealed.record).await.expect("appends");
        ChunkName { topic: Topic::Chunks, epoch, partition, offset, index: 0, session, hash }
    }

    async fn download(&mut self, name: ChunkName) -> (Served, Bytes) {
        let hash = self.append(Kind::Read, Topic::Reads, 1, &Download { chunks: vec![name] }, &[]).await;
        let partition = self.done.bulk_partition;
        next_reply(&mut self.bulk, Kind::Served, &self.key, Topic::Bulk, partition, hash).await
    }

    async fn root(&mut self) -> Reply {
        let ino = Ino::root(self.done.namespace);
        self.call(Op::View(View::Getattr { ino })).await
    }
}

fn mkdir(dir: Ino, name: &str) -> Op {
    make(dir, name, FileKind::Dir, 0o755)
}

fn create(dir: Ino, name: &str) -> Op {
    make(dir, name, FileKind::File, 0o644)
}

fn make(dir: Ino, name: &str, kind: FileKind, mode: u32) -> Op {
    use proto::message::{NewInode, Owner, Upload};
    let name = proto::Name::new(name.as_bytes()).expect("a name");
    let (uid, gid) = (Owner::Namespace, Owner::Namespace);
    let new = NewInode { kind, mode, umask: 0, uid, gid, rdev: 0, target: None, ino: None, reserved: false };
    Op::Upload(Upload::Create { dir, name, new })
}

#[kfs_macros::simulated_test]
async fn sessions_metadata_and_chunks_survive_restarts() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    assert!(matches!(client.root().await.result, Ok(Outcome::Entry(_))));
    let root = Ino::root(client.done.namespace);
    assert!(matches!(client.call(mkdir(root, "a")).await.result, Ok(Outcome::Entry(_))));

    let name = client.upload(&[7; 100_000]).await;
    assert_eq!(client.download(name).await, (Served::Chunk(name), Bytes::from(vec![7; 100_000])));

    // A clean stop loses nothing, and the session goes on.
    server.stop().await.expect("stops cleanly");
    let server = fixture.start().await;
    let again = client.call(mkdir(root, "a")).await;
    assert_eq!(again.result, Err(proto::message::Refusal::Exists));
    assert_eq!(client.download(name).await.0, Served::Chunk(name));

    // A crash loses nothing either, because the records after the checkpoint are replayed.
    assert!(matches!(client.call(mkdir(root, "b")).await.result, Ok(Outcome::Entry(_))));
    let late = client.upload(&[8; 1000]).await;
    assert_eq!(client.download(late).await.0, Served::Chunk(late));
    server.crash().await;
    let server = fixture.start().await;
    assert_eq!(client.call(mkdir(root, "b")).await.result, Err(proto::message::Refusal::Exists));
    assert_eq!(client.download(late).await, (Served::Chunk(late), Bytes::from(vec![8; 1000])));
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_sync_on_a_volatile_log_waits_for_a_checkpoint() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    assert!(client.done.volatile);
    let root = Ino::root(client.done.namespace);
    client.call(mkdir(root, "a")).await;
    let reply = client.call(Op::Session(SessionOp::Sync)).await;
    assert_eq!(reply.result, Ok(Outcome::Done));
    server.crash().await;

    let partition = client.done.partition;
    let cluster = Identity::read(&fixture.data(), None).expect("reads").cluster_key.id().0;
    let state = fixture.data().join("state");
    let opened = crate::storage::store::PartitionStore::open(&state, partition, cluster, 1 << 20, &Disk::default());
    let (_, checkpoint) = opened.expect("opens");
    assert!(checkpoint.expect("taken").next_offset > reply.at.offset);
}

#[kfs_macros::simulated_test]
async fn passwords_are_checked_changed_and_guessing_is_slowed() {
    let fixture = Fixture::new();
    let server = start_with_frozen_clock(&fixture).await;
    fixture.add_user("ann", b"secret").await;
    assert_eq!(login(&fixture.log, "ann", b"wrong").await.err(), Some(LoginReply::Refused));
    assert_eq!(login(&fixture.log, "nobody", b"secret").await.err(), Some(LoginReply::Refused));

    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let recovery = KeyPair::read_recovery(&fixture.dir.path().join("recovery.key")).expect("reads");
    let name = UserName::new("ann").expect("a name");
    fixture.admin().await.user_passwd(&name, b"new secret", &recovery).await.expect("changes");
    assert_eq!(login(&fixture.log, "ann", b"secret").await.err(), Some(LoginReply::Refused));
    // The new password works at once, even if log time has not advanced.
    Client::open(&fixture.log, "ann", b"new secret").await;
    // Old sessions end once the password change reaches their partition. Until then, a renewal gets a normal reply
    // under the session key.
    let ended_reply = async {
        loop {
            let chunk_key = client.done.chunk_key.clone();
            client.number += 1;
            let acked = Acked { floor: RequestNo(client.number - 1), also: Vec::new() };
            let op = Op::Session(SessionOp::Renew);
            let request = Request::bare(acked, Time::from_millis(0), op);
            let hash = client.append(Kind::Request, Topic::Requests, client.number, &request, &[]).await;
            let partition = client.done.replies_partition;
            let ended =
                next_reply::<Reply>(&mut client.replies, Kind::Answer, &chunk_key, Topic::Replies, partition, hash);
            if let Ok((reply, ..)) = tokio::time::timeout(Duration::from_millis(500), ended).await {
                return reply;
            }
        }
    };
    let ended_reply = tokio::time::timeout(WAIT, ended_reply).await.expect("in time");
    assert_eq!(ended_reply.result, Err(proto::message::Refusal::SessionEnded));

    let mut answers = Vec::new();
    for _ in 0..7 {
        answers.push(login(&fixture.log, "ann", b"guess").await.err());
    }
    assert!(matches!(answers.last(), Some(Some(LoginReply::SlowDown { .. }))), "{answers:?}");
    server.stop().await.expect("stops cleanly");
}

/// This server follows the log's clock, which stands still, so no delay expires between two guesses.
async fn start_with_frozen_clock(fixture: &Fixture) -> TestServer {
    let server = TestServer::start(ServerConfig::new(fixture.data()), Arc::new(fixture.log.clone())).expect("starts");
    server.ready().await.expect("becomes ready");
    server
}

/// Any client can read other users' login messages from the topic, and replay them.
#[kfs_macros::simulated_test]
async fn a_replayed_login_does_not_reset_the_failure_count() {
    let fixture = Fixture::new();
    let server = start_with_frozen_clock(&fixture).await;
    fixture.add_user("ann", b"secret").await;
    let (.., finish) = login_with_last_message(&fixture.log, "ann", b"secret").await.expect("logs in");
    let mut slowed = false;
    for _ in 0..7 {
        let guess = login(&fixture.log, "ann", b"guess").await.err();
        slowed |= matches!(guess, Some(LoginReply::SlowDown { .. }));
        let again = login_step(&fixture.log, random(), 2, &finish).await;
        assert!(matches!(again, LoginReply::Done { .. }), "whoever lost the answer gets it: {again:?}");
    }
    assert!(slowed);
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn the_reply_decides_a_change_that_kafka_has_not_acknowledged() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    let is_unsure = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let log = Altered::new(Arc::new(fixture.log.clone())).appends({
        let is_unsure = is_unsure.clone();
        move |log, topic, partition, value| {
            let appended = log.append(topic, partition, value);
            let unsure = LogError::NotAppended { topic: topic.suffix().into(), partition, reason: "timed out".into() };
            let is_unsure = is_unsure.load(std::sync::atomic::Ordering::Relaxed);
            Box::pin(async move { appended.await.and_then(|offset| if is_unsure { Err(unsure) } else { Ok(offset) }) })
        }
    });
    let identity = Identity::read(&fixture.data(), None).expect("reads");
    let mut admin = Admin::connect(&identity, Epoch(1), Arc::new(log), WAIT).await.expect("connects");
    is_unsure.store(true, std::sync::atomic::Ordering::Relaxed);
    admin.user_add(&[spec("ann", b"secret")]).await.expect("adds");
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn users_are_imported_all_or_none() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    let mut admin = fixture.admin().await;
    assert_eq!(admin.user_import("f", "ann:a\nbob:b\n", |_| (1, 2)).await.expect("imports"), 2);
    let error = admin.user_import("f", "carl:c\nbob:b\n", |_| (1, 2)).await.expect_err("bob exists").to_string();
    assert!(error.contains("line 2: the user bob exists already"), "{error}");
    let names = |users: Vec<proto::message::UserInfo>| -> Vec<String> {
        users.into_iter().map(|user| user.name.to_string()).collect()
    };
    assert_eq!(names(admin.user_list().await.expect("lists")), ["ann", "bob"]);
    admin.user_remove(&UserName::new("ann").expect("a name")).await.expect("removes");
    assert_eq!(names(admin.user_list().await.expect("lists")), ["bob"]);
    assert_eq!(login(&fixture.log, "ann", b"a").await.err(), Some(LoginReply::Refused));
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn another_log_is_refused_or_begins_an_epoch() {
    let mut fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    client.call(mkdir(root, "a")).await;
    let before = client.done.epoch;
    server.stop().await.expect("stops cleanly");

    fixture.log = stamping_log();
    let error = fixture.try_start(NewLog::Refuse).err().expect("refused").to_string();
    assert!(error.contains("recreated, truncated"), "{error}");
    let server = fixture.try_start(NewLog::BeginEpoch).expect("starts");
    server.ready().await.expect("becomes ready");
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    assert_eq!(client.done.epoch, Epoch(before.0 + 1));
    assert_eq!(client.call(mkdir(root, "a")).await.result, Err(proto::message::Refusal::Exists));
    let name = client.upload(&[9; 1000]).await;
    assert_eq!(client.download(name).await.0, Served::Chunk(name));
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn another_clusters_topics_and_a_directory_in_use_are_refused() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    let error = fixture.try_start(NewLog::Refuse).err().expect("refused").to_string();
    assert!(error.contains("in use"), "{error}");
    server.stop().await.expect("stops cleanly");

    let other = Fixture { log: fixture.log.clone(), ..Fixture::new() };
    let server = other.try_start(NewLog::Refuse).expect("starts");
    let error = server.ready().await.expect_err("refused").to_string();
    assert!(error.contains("another kfs cluster"), "{error}");
    assert!(!Path::new(&other.data().join("epoch")).exists());
}

#[kfs_macros::simulated_test]
async fn the_epoch_is_found_in_a_log_that_is_trimmed_meanwhile() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    for name in ["one", "two", "three"] {
        fixture.add_user(name, b"password of theirs").await;
    }
    server.stop().await.expect("stops cleanly");
    let identity = Identity::read(&fixture.data(), None).expect("reads");
    let epoch = data::epoch(&fixture.data()).expect("known");
    // The log is trimmed right after each of the first `trims` queries for its offsets.
    let find = async |trims| {
        let left = AtomicU32::new(trims);
        let log = Altered::new(Arc::new(fixture.log.clone())).tells(move |log, topic, partition| {
            let bounds = log.bounds(topic, partition)?;
            if left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok() {
                log.trim(topic, partition, bounds.0 + 1)?;
            }
            Ok(bounds)
        });
        crate::admin::epoch_of(&identity.cluster_key, &log).await
    };
    assert_eq!(find(3).await.expect("looks again"), Some(epoch));
    let gives_up = find(1000).await.expect_err("not for ever");
    assert!(matches!(gives_up, LogError::OutOfRange { .. }), "{gives_up}");
}
