//! Uploads that reach Kafka although the disk or bucket has no space for them.

use super::content::{file, reference};
use super::*;
use crate::storage::disk::{Databases, Files, Space};
use crate::storage::packs::TAIL_BYTES;
use crate::storage::s3::mock::MockS3;
use kfs_machine::limits::{Limits, limits, set_limits};
use proto::chunk::CHUNK_BYTES;
use proto::durability::{ChunkState, Query, Report};
use proto::message::{Delete, Refusal, Response};
use std::sync::atomic::AtomicU64;

const TOTAL_BYTES: u64 = 1 << 30;

/// Reports the free bytes that the test sets.
struct Gauge(AtomicU64);

impl Databases for Gauge {
    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<redb::Database, redb::DatabaseError> {
        Files.open(path, cache_bytes)
    }

    fn space(&self, _: &Path) -> Option<Space> {
        Some(Space { free_bytes: self.0.load(Ordering::SeqCst), total_bytes: TOTAL_BYTES })
    }
}

async fn report_on(client: &mut Client, query: Query) -> Report {
    client.number += 1;
    let request = Request::bare(Acked::default(), Time::from_millis(0), Op::Session(SessionOp::Renew));
    let hash = client.append(Kind::Request, Topic::Requests, client.number, &request, &query.encode()).await;
    let partition = client.done.replies_partition;
    let reply = next_reply::<Reply>(&mut client.replies, Kind::Answer, &client.key, Topic::Replies, partition, hash);
    let (reply, payload) = reply.await;
    let payload = Response::decrypt_payload(&client.key, &reply, payload).expect("decrypts");
    Report::decode(&payload).expect("a report")
}

async fn wait_until_writes_get(client: &mut Client, refusal: Option<Refusal>) {
    let reserve = SessionOp::Reserve { of: proto::message::Resource::Bytes, keep: 0, need: 1, extra: 0, part: false };
    let deadline = Instant::now() + WAIT;
    while client.call(Op::Session(reserve.clone())).await.result.err() != refusal {
        assert!(Instant::now() < deadline, "writes do not get {refusal:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Reading a deferred upload blocks a real thread.
#[tokio::test(flavor = "multi_thread")]
async fn an_upload_without_space_stays_readable_and_is_stored_later() {
    let (fixture, gauge) = (Fixture::new(), Arc::new(Gauge(TOTAL_BYTES.into())));
    let start = async || {
        let disk = Disk { databases: gauge.clone(), ..Disk::default() };
        let config = ServerConfig { disk, append_time: false, ..ServerConfig::new(fixture.data()) };
        let server = TestServer::start(config, Arc::new(fixture.log.clone())).expect("starts");
        server.ready().await.expect("becomes ready");
        server
    };
    let server = start().await;
    fixture.add_user("ann", b"secret").await;
    let mut writer = Client::open(&fixture.log, "ann", b"secret").await;
    let (dir, ino) = (Ino::root(writer.done.namespace), file(&mut writer).await);
    assert!(writer.call(mkdir(dir, "old")).await.result.is_ok());

    gauge.0.store(1 << 20, Ordering::SeqCst);
    let content = Bytes::from(vec![7; 100_000]);
    let chunk = writer.upload(&content).await;
    assert!(writer.call(reference(ino, 0, chunk)).await.result.is_ok(), "the writer has not heard of the full disk");
    let states = report_on(&mut writer, Query::repairing(chunk, content.clone())).await.chunks;
    assert_eq!(states, [ChunkState::Buffered], "the writer must keep its copy");
    writer.call(Op::Session(SessionOp::Close)).await;
    server.stop().await.expect("stops while the upload waits");

    let server = start().await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    assert_eq!(client.download(chunk).await, (Served::Chunk(chunk), content.clone()));
    assert_eq!(server.packs.chunk_state(&chunk).expect("reads"), ChunkState::Unread);
    wait_until_writes_get(&mut client, Some(Refusal::NoSpace)).await;
    let name = proto::Name::new(b"old").expect("valid");
    assert!(client.call(Op::Delete(Delete::Rmdir { dir, name })).await.result.is_ok());

    gauge.0.store(TOTAL_BYTES, Ordering::SeqCst);
    let stored = tokio::time::timeout(WAIT, server.packs.read_when_there(&chunk)).await.expect("in time");
    assert_eq!(stored.expect("reads"), content);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_bucket_refuses_writes_until_a_standby_takes_over() {
    let (fixture, mock) = (Fixture::new(), MockS3::start());
    mock.state().quota_bytes = Some(0);
    let start = async |data: PathBuf, bucket| {
        let config = ServerConfig { bucket, append_time: false, ..ServerConfig::new(data) };
        let server =
            TestServer::start(config, Arc::new(Altered::untrimmed(Arc::new(fixture.log.clone())))).expect("starts");
        server.ready().await.expect("becomes ready");
        server
    };
    let full = start(fixture.data(), Some(mock.bucket())).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let dir = Ino::root(client.done.namespace);
    assert!(client.call(mkdir(dir, "old")).await.result.is_ok());
    let content = Bytes::from(vec![7; CHUNK_BYTES]);
    for _ in 0..TAIL_BYTES / CHUNK_BYTES {
        client.upload(&content).await;
    }
    let chunk = client.upload(&content).await;
    full.packs.read_when_there(&chunk).await.expect("arrives");
    full.packs.flush().expect("keeps refused content");

    wait_until_writes_get(&mut client, Some(Refusal::NoSpace)).await;
    assert_eq!(full.packs.disk_room(), proto::message::DiskSpace::Enough, "history is not thinned");
    assert!(client.download(chunk).await.1 == content);
    let name = proto::Name::new(b"old").expect("valid");
    assert!(client.call(Op::Delete(Delete::Rmdir { dir, name })).await.result.is_ok());

    let _standby = start(fixture.joined(2), None).await;
    wait_until_writes_get(&mut client, None).await;
    assert!(client.download(chunk).await.1 == content);
    assert!(full.progress().await.is_some_and(|progress| !progress.is_active && progress.is_storage_stuck));
    full.crash().await;
}

#[kfs_macros::simulated_test]
async fn a_full_standby_keeps_history_and_gives_the_active_role_back() {
    set_limits(Limits { recent_history_ms: 0, ..limits() });
    let (fixture, gauge) = (Fixture::new(), Arc::new(Gauge(TOTAL_BYTES.into())));
    let start = async |data: PathBuf, disk: Disk| {
        let config = ServerConfig { disk, append_time: false, ..ServerConfig::new(data) };
        let server =
            TestServer::start(config, Arc::new(Altered::untrimmed(Arc::new(fixture.log.clone())))).expect("starts");
        server.ready().await.expect("becomes ready");
        server
    };
    let roomy = || Disk { databases: Arc::new(Gauge(TOTAL_BYTES.into())), ..Disk::default() };
    let healthy = start(fixture.data(), roomy()).await;
    let full = start(fixture.joined(2), Disk { databases: gauge.clone(), ..Disk::default() }).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let (dir, name) = (Ino::root(client.done.namespace), proto::Name::new(b"old").expect("valid"));
    assert!(client.call(mkdir(dir, "old")).await.result.is_ok());
    assert!(client.call(Op::Delete(Delete::Rmdir { dir, name })).await.result.is_ok());
    let history_bytes = async || {
        let user = proto::message::UserName::new("ann").expect("valid");
        fixture.admin().await.user_history(&user, Default::default()).await.expect("replies").bytes
    };
    let before = history_bytes().await;
    assert!(before > 0);

    gauge.0.store(1 << 20, Ordering::SeqCst);
    full.packs.look_at_disk();
    let warns = async |fixture: &Fixture| {
        let (_, warnings) = fixture.admin().await.status_with_warnings(&fixture.log).await.expect("replies");
        warnings.iter().any(|warning| warning.message.contains("no space"))
    };
    fixture.until("status warns", warns).await;
    assert!(healthy.progress().await.is_some_and(|progress| progress.has_troubled_peer));
    healthy.stop().await.expect("stops cleanly");
    wait_until_writes_get(&mut client, Some(Refusal::NoSpace)).await;
    let healthy = start(fixture.data(), roomy()).await;
    wait_until_writes_get(&mut client, None).await;
    assert_eq!(history_bytes().await, before);

    healthy.stop().await.expect("stops cleanly");
    assert!(fixture.admin().await.deregister(fixture.id(&fixture.data())).await.expect("replies"));
    fixture.until("the only server thins history", async |_| history_bytes().await < before).await;
}
