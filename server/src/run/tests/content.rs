//! Tests of content in a whole server: garbage collection, repair and full disks.

use super::*;
use crate::services::maintenance::{LogLookup, Maintenance};
use crate::storage::disk::full::{FaultyDisk, LowDisk};
use kfs_machine::limits::{Limits, limits, set_limits};
use proto::Position;
use proto::chunk::WrappedKey;
use proto::log::LogError;
use proto::message::{AttrChange, FallocateHow, Piece, Source, Upload, WriteAt};
use std::path::PathBuf;

pub(super) fn reference(ino: Ino, offset: u64, name: ChunkName) -> Op {
    let key = WrappedKey { key_epoch: 1, wrapped: [7; WrappedKey::BYTES] };
    let piece = Piece { offset, len: 1000, source: Source::Chunk(name), chunk_from: 0, key };
    Op::Upload(Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false })
}

fn truncate(ino: Ino) -> Op {
    Op::Upload(Upload::Setattr { ino, change: AttrChange { size: Some(0), ..AttrChange::default() } })
}

pub(super) async fn file(client: &mut Client) -> Ino {
    let root = Ino::root(client.done.namespace);
    match client.call(create(root, "f")).await.result {
        Ok(Outcome::Entry(attr)) => attr.ino,
        other => panic!("{other:?}"),
    }
}

/// Drops freed chunks as if the grace period had passed, and returns their number.
pub(super) fn collect(server: &TestServer) -> usize {
    server.packs.collect(1000, Instant::now() + limits().grace).expect("collects")
}

#[kfs_macros::simulated_test]
async fn freed_content_is_dropped_after_a_checkpoint() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let ino = file(&mut client).await;
    let (gone, kept) = (client.upload(&[7; 100_000]).await, client.upload(&[8; 100_000]).await);
    for (offset, name) in [(0, gone), (5000, kept)] {
        assert!(client.call(reference(ino, offset, name)).await.result.is_ok());
        assert_eq!(client.download(name).await.0, Served::Chunk(name));
    }
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    assert_eq!(collect(&server), 0, "everything is in use");

    // History keeps no version that is overwritten within a minute. The reply to the sync implies a checkpoint.
    assert!(client.call(reference(ino, 0, kept)).await.result.is_ok());
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    let deadline = Instant::now() + WAIT;
    while collect(&server) == 0 {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(server.packs.read(&gone).await.expect("reads"), None);
    assert_eq!(client.download(kept).await.0, Served::Chunk(kept));

    // Free a chunk and crash the server, with or without a checkpoint in between. A truncation would keep a version.
    let punch = Upload::Fallocate { ino, offset: 0, len: 6000, how: FallocateHow::Clear };
    assert!(client.call(Op::Upload(punch)).await.result.is_ok());
    server.crash().await;
    let report = crate::state::check::check(&fixture.data(), None, &Disk::default()).expect("checks");
    assert_eq!(report.violations().told, Vec::<String>::new());
    let server = fixture.start().await;
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    let deadline = Instant::now() + WAIT;
    while collect(&server) == 0 {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(server.packs.read(&kept).await.expect("reads"), None);
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_full_disk_stops_the_server_and_nothing_is_lost() {
    let fixture = Fixture::new();
    let full = FaultyDisk::default();
    let start = async || {
        let config = ServerConfig { disk: full.disk(), ..ServerConfig::embedded(fixture.data()) };
        let server = TestServer::start(config, Arc::new(fixture.log.clone())).expect("starts");
        server.ready().await.expect("becomes ready");
        server
    };
    let server = start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    assert!(client.call(mkdir(root, "a")).await.result.is_ok());
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());

    full.set(true);
    let name = client.upload(&[7; 100_000]).await;
    // The request is logged and applied, but the sync gets no reply, because the checkpoint fails.
    let made = client.call(mkdir(root, "b")).await;
    assert!(matches!(made.result, Ok(Outcome::Entry(_))), "{made:?}");
    let synced = client.call(Op::Session(SessionOp::Sync));
    assert!(tokio::time::timeout(Duration::from_secs(2), synced).await.is_err());
    let failed = server.failed().await.to_string();
    assert!(failed.contains("requests remain in Kafka"), "{failed}");
    server.crash().await;

    full.set(false);
    let server = start().await;
    assert_eq!(client.call(mkdir(root, "b")).await.result, Err(proto::message::Refusal::Exists));
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    assert_eq!(client.download(name).await.0, Served::Chunk(name));
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_low_disk_frees_history_in_a_partition_without_sessions() {
    set_limits(Limits { recent_history_ms: 0, ..limits() });
    let mut fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut writer = Client::open(&fixture.log, "ann", b"secret").await;
    let (ino, name) = (file(&mut writer).await, writer.upload(&[7; 100_000]).await);
    assert!(writer.call(reference(ino, 0, name)).await.result.is_ok());
    // Truncating from another session keeps the old content in history.
    let mut truncator = Client::open(&fixture.log, "ann", b"secret").await;
    assert!(truncator.call(truncate(ino)).await.result.is_ok());
    for client in [&mut writer, &mut truncator] {
        assert!(client.call(Op::Session(SessionOp::Close)).await.result.is_ok());
    }
    server.stop().await.expect("stops cleanly");

    // A new epoch forgets ended sessions, which otherwise takes a day.
    fixture.log = stamping_log();
    let config = ServerConfig { on_new_log: NewLog::BeginEpoch, ..ServerConfig::embedded(fixture.data()) };
    let server = TestServer::start(ServerConfig { disk: LowDisk::disk(), ..config }, Arc::new(fixture.log.clone()));
    let server = server.expect("starts");
    let deadline = Instant::now() + WAIT;
    while server.packs.read(&name).await.expect("reads").is_some() {
        assert!(Instant::now() < deadline, "it stays");
        collect(&server);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    server.stop().await.expect("stops cleanly");
}

/// A reply lets the mount upload more, and a volatile log holds only a few MiB.
#[kfs_macros::simulated_test]
async fn on_a_volatile_log_a_reply_waits_for_its_content_to_be_ingested() {
    let fixture = Fixture::new();
    // The consumer of `chunks` delivers nothing until the test allows it.
    let (give, gives) = watch::channel(false);
    let log = Altered::new(Arc::new(fixture.log.clone())).reads(move |log, starts| {
        let mut consumer = log.read_from(starts)?;
        if starts.iter().all(|(topic, ..)| *topic != Topic::Chunks) {
            return Ok(consumer);
        }
        let (queue, items) = mpsc::channel(Consumer::QUEUE_BULK_RECORDS);
        let mut gives = gives.clone();
        tokio::spawn(async move {
            let _ = gives.wait_for(|gives| *gives).await;
            while let Some(item) = consumer.next().await {
                if queue.send(item).await.is_err() {
                    return;
                }
            }
        });
        Ok(Consumer::queue(items))
    });
    let server = TestServer::start(ServerConfig::embedded(fixture.data()), Arc::new(log)).expect("starts");
    server.ready().await.expect("becomes ready");
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let ino = file(&mut client).await;
    let name = client.upload(&[7; 100_000]).await;
    {
        let written = client.call(reference(ino, 0, name));
        tokio::pin!(written);
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut written).await.is_err());
        give.send_replace(true);
        assert!(written.await.result.is_ok());
    }
    server.crash().await;
    let report = crate::state::check::check(&fixture.data(), None, &Disk::default()).expect("checks");
    assert_eq!(report.violations().told, Vec::<String>::new());
}

#[kfs_macros::simulated_test]
async fn an_unmounted_content_disk_prevents_the_start() {
    let fixture = Fixture::new();
    fixture.start().await.stop().await.expect("stops cleanly");
    let (packs, elsewhere) = (fixture.data().join("packs"), fixture.data().join("elsewhere"));
    std::fs::rename(&packs, &elsewhere).expect("is there");
    std::fs::create_dir(&packs).expect("a mountpoint");
    for _ in 0..2 {
        let error = fixture.try_start(NewLog::Refuse).err().expect("refused").to_string();
        assert!(error.contains("check that the content disk is mounted"), "{error}");
    }
    std::fs::remove_dir(&packs).expect("nothing was put there");
    std::fs::rename(&elsewhere, &packs).expect("is there");
    fixture.start().await.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn requests_for_absent_chunks_do_not_block_other_sessions() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let (greedy, mut other) =
        (Client::open(&fixture.log, "ann", b"secret").await, Client::open(&fixture.log, "ann", b"secret").await);
    let name = other.upload(&[7; 100_000]).await;
    for read in 2..100 {
        let absent = |offset| ChunkName { offset: 1000 * read + offset, ..name };
        let chunks = (0..Download::MAX_CHUNKS as u64).map(absent).collect();
        greedy.append(Kind::Read, Topic::Reads, read, &Download { chunks }, &[]).await;
    }
    let served = tokio::time::timeout(Duration::from_secs(5), other.download(name)).await;
    assert_eq!(served.expect("at once").0, Served::Chunk(name));
    server.stop().await.expect("stops cleanly");
}

pub(super) fn maintenance(fixture: &Fixture, server: &TestServer) -> Maintenance {
    Maintenance {
        log: Arc::new(fixture.log.clone()),
        packs: server.packs.clone(),
        cluster: Arc::new(Identity::read(&fixture.data(), None).expect("reads").cluster_key),
        queries: server.queries.clone(),
    }
}

#[kfs_macros::simulated_test]
async fn unreferenced_uploads_are_dropped_after_their_session_ends() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let (mut client, mut other) =
        (Client::open(&fixture.log, "ann", b"secret").await, Client::open(&fixture.log, "ann", b"secret").await);
    let maintenance = maintenance(&fixture, &server);
    let ino = file(&mut client).await;
    let (referenced, gone) = (client.upload(&[7; 100_000]).await, client.upload(&[8; 100_000]).await);
    let living = other.upload(&[9; 100_000]).await;
    assert!(client.call(reference(ino, 0, referenced)).await.result.is_ok());
    assert!(client.call(Op::Session(SessionOp::Close)).await.result.is_ok());
    assert!(other.call(Op::Session(SessionOp::Sync)).await.result.is_ok());

    // The sweep notices the ended session, but its uploads may still be referenced for a while.
    maintenance.sweep().await.expect("sweeps");
    maintenance.sweep().await.expect("sweeps");
    assert_eq!(collect(&server), 0);
    assert_eq!(server.packs.fresh_sessions(None, 9).expect("reads").len(), 2);
    // End that period. The limits apply only to this thread.
    set_limits(Limits { quote_ms: 0, ..limits() });
    maintenance.sweep().await.expect("sweeps");
    assert_eq!(collect(&server), 0, "no checkpoint is past it");
    assert!(other.call(mkdir(Ino::root(other.done.namespace), "a")).await.result.is_ok());
    assert!(other.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    let deadline = Instant::now() + WAIT;
    while collect(&server) == 0 {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(server.packs.read(&gone).await.expect("reads"), None);
    for name in [referenced, living] {
        assert!(server.packs.read(&name).await.expect("reads").is_some());
    }
    maintenance.sweep().await.expect("sweeps");
    let left = server.packs.fresh_sessions(None, 9).expect("reads");
    assert_eq!(left.iter().map(|(session, ..)| *session).collect::<Vec<_>>(), [other.done.session]);
    // A download of a dropped chunk is reported missing at once.
    let started = Instant::now();
    assert_eq!(other.download(gone).await.0, Served::Missing(gone));
    assert!(started.elapsed() < Duration::from_secs(5));
    server.stop().await.expect("stops cleanly");
}

/// Uploads and references just enough chunks for a pack, so one pack holds them all whenever flushes happen.
pub(super) async fn upload_one_pack(client: &mut Client) -> Vec<(ChunkName, Vec<u8>)> {
    let ino = file(client).await;
    let mut names = Vec::new();
    for n in 0..9 {
        let content: Vec<u8> = (0..500_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8 ^ n).collect();
        let name = client.upload(&content).await;
        assert!(client.call(reference(ino, u64::from(n) * 1000, name)).await.result.is_ok());
        names.push((name, content));
    }
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    names
}

/// The path of the pack file with the lowest number.
pub(super) fn first_pack(fixture: &Fixture) -> PathBuf {
    let packs = fixture.data().join("packs");
    let pack = std::fs::read_dir(packs).expect("reads").map(|entry| entry.expect("an entry").path());
    pack.filter(|path| path.extension().is_some_and(|end| end == "pack")).min().expect("a pack")
}

pub(super) fn flip_a_bit(fixture: &Fixture) {
    flip_a_bit_in(&fixture.data());
}

pub(super) fn flip_a_bit_in(data: &Path) {
    let pack = data.join("packs/000000000001.pack");
    let mut bytes = std::fs::read(&pack).expect("reads");
    bytes[100] ^= 1;
    std::fs::write(&pack, bytes).expect("writes");
}

#[kfs_macros::simulated_test]
async fn damage_is_healed_from_the_log_and_never_served() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let maintenance = maintenance(&fixture, &server);
    let names = upload_one_pack(&mut client).await;
    flip_a_bit(&fixture);
    let (name, content) = &names[0];
    assert_eq!(client.download(*name).await.0, Served::Missing(*name));
    maintenance.repair_damaged().await.expect("heals");
    assert_eq!(client.download(*name).await, (Served::Chunk(*name), Bytes::from(content.clone())));
    server.packs.flush().expect("flushed");
    server.stop().await.expect("stops cleanly");
}

/// Mounts send several ranges of a file in one request, each its own piece.
#[kfs_macros::simulated_test]
async fn every_piece_of_a_request_is_healed() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let ino = file(&mut client).await;
    let payload: Vec<u8> = (0..33_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let (mut pieces, mut parts) = (Vec::new(), Vec::new());
    for (offset, payload_from, payload_len) in [(0, 6000, 20_000), (50_000, 26_000, 7000), (90_000, 0, 6000)] {
        let key = WrappedKey { key_epoch: 1, wrapped: [7; WrappedKey::BYTES] };
        let source = Source::Inline { payload_from, payload_len };
        pieces.push(Piece { offset, len: 5000, source, chunk_from: 0, key });
        parts.push(payload[payload_from as usize..][..payload_len as usize].to_vec());
    }
    let write = Op::Upload(Upload::Write { ino, at: WriteAt::Offsets, pieces, reserved: false });
    client.number += 1;
    let request = Request::bare(Acked::default(), Time::from_millis(0), write);
    let reply = client.send(Kind::Request, client.number, &request, &payload).await;
    assert!(reply.result.is_ok(), "{reply:?}");
    let Position { epoch, partition, offset, .. } = reply.at;
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    let maintenance = maintenance(&fixture, &server);
    for (index, part) in (0..).zip(parts) {
        let (topic, session, hash) = (Topic::Requests, client.done.session, hash_of(&part));
        let name = ChunkName { topic, epoch, partition, offset, index, session, hash };
        assert_eq!(client.download(name).await.1, part);
        assert_eq!(maintenance.read_from_log(&name, part.len()).await, LogLookup::Content(part.into()));
        let other = ChunkName { hash: hash_of(b"other"), ..name };
        assert_eq!(maintenance.read_from_log(&other, 7000).await, LogLookup::Gone);
    }
    server.stop().await.expect("stops cleanly");
}

/// Inline chunks of requests in the same record are distinguished by their frame index, also after a crash.
#[kfs_macros::simulated_test]
async fn content_of_every_request_in_a_record_is_served_and_healed() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let ino = file(&mut client).await;
    // One chunk is small enough for the rows, and two go to the packs.
    let contents: Vec<Vec<u8>> = [(100, 1), (9000, 2), (9000, 3)].map(|(len, byte)| vec![byte; len]).into();
    let write = |(number, content): (usize, &Vec<u8>)| {
        let key = WrappedKey { key_epoch: 1, wrapped: [7; WrappedKey::BYTES] };
        let source = Source::Inline { payload_from: 0, payload_len: content.len() as u32 };
        let piece = Piece { offset: number as u64 * 10_000, len: 100, source, chunk_from: 0, key };
        let write = Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false };
        (Op::Upload(write), content.clone())
    };
    let replies = client.done.replies_partition;
    let before = fixture.log.bounds(Topic::Replies, replies).expect("a partition").1;
    let answers = client.call_together(contents.iter().enumerate().map(write).collect()).await;
    let reply_records = fixture.log.bounds(Topic::Replies, replies).expect("a partition").1 - before;
    assert_eq!(reply_records, 1, "what came together is answered together");
    assert!(answers.iter().all(|reply| reply.result.is_ok()), "{answers:?}");
    server.crash().await;
    let server = fixture.start().await;
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    let maintenance = maintenance(&fixture, &server);
    for (reply, content) in answers.iter().zip(&contents) {
        let name = ChunkName::inline(reply.at, 0, client.done.session, hash_of(content));
        assert_eq!(client.download(name).await, (Served::Chunk(name), content.clone().into()));
        assert_eq!(maintenance.read_from_log(&name, content.len()).await, LogLookup::Content(content.clone().into()));
        let elsewhere = ChunkName { index: name.index ^ 1 << 24, ..name };
        assert_eq!(maintenance.read_from_log(&elsewhere, content.len()).await, LogLookup::Gone);
    }
    server.stop().await.expect("stops cleanly");
}

/// A log on which every operation fails.
struct UnreachableLog;

impl Log for UnreachableLog {
    fn append(&self, _: Topic, _: u32, _: Bytes) -> proto::log::Appended {
        Box::pin(std::future::ready(Err(UnreachableLog::error())))
    }

    fn read_from(&self, _: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        Err(UnreachableLog::error())
    }

    fn bounds(&self, _: Topic, _: u32) -> Result<(u64, u64), LogError> {
        Err(UnreachableLog::error())
    }

    fn trim(&self, _: Topic, _: u32, _: u64) -> Result<(), LogError> {
        Err(UnreachableLog::error())
    }
}

impl UnreachableLog {
    fn error() -> LogError {
        LogError::Unreachable { brokers: "kafka".into(), reason: "nobody answers".into() }
    }
}

#[kfs_macros::simulated_test]
async fn a_repair_is_retried_after_a_kafka_outage() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let names: Vec<_> = upload_one_pack(&mut client).await.into_iter().map(|(name, _)| name).collect();
    let is_packed = |name: &&ChunkName| server.packs.packed_bytes(name).expect("reads").is_some();
    let packed: Vec<_> = names.iter().filter(is_packed).take(2).copied().collect();
    assert_eq!(packed.len(), 2);
    packed.iter().for_each(|name| server.packs.note_damaged(*name));
    let there = maintenance(&fixture, &server);
    let away = Maintenance { log: Arc::new(UnreachableLog), ..maintenance(&fixture, &server) };
    away.repair_damaged().await.expect("tries");
    assert_eq!(server.packs.take_damaged(), packed, "all are still to be healed");
    assert!(packed.iter().all(|name| !server.packs.is_unrepairable(name)));
    packed.iter().for_each(|name| server.packs.note_damaged(*name));
    there.repair_damaged().await.expect("heals");
    assert!(server.packs.take_damaged().is_empty());
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_removed_users_content_is_freed_despite_a_restart_and_a_namesake() {
    let fixture = Fixture::new();
    let server = super::restart::start(&fixture, NewLog::Refuse).await;
    let mut chunks = Vec::new();
    for user in ["gone", "kept"] {
        fixture.add_user(user, b"secret").await;
        let mut client = Client::open(&fixture.log, user, b"secret").await;
        let (ino, chunk) = (file(&mut client).await, client.upload(&[7; 100_000]).await);
        assert!(client.call(reference(ino, 0, chunk)).await.result.is_ok());
        client.call(Op::Session(SessionOp::Close)).await;
        chunks.push(chunk);
    }
    fixture.admin().await.user_remove(&UserName::new("gone").expect("valid")).await.expect("removes");
    fixture.add_user("gone", b"another person").await;
    server.stop().await.expect("stops cleanly");

    let server = super::restart::start(&fixture, NewLog::Refuse).await;
    let deadline = Instant::now() + 3 * WAIT;
    while collect(&server) == 0 {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(server.packs.read(&chunks[0]).await.expect("reads"), None);
    assert!(server.packs.read(&chunks[1]).await.expect("reads").is_some());
}

#[kfs_macros::simulated_test]
async fn only_a_transfers_oldest_unused_uploads_go_early() {
    use crate::services::maintenance::unused::{MAX_UNUSED_CHUNKS, UnusedUploads};
    let fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mount = Client::open(&fixture.log, "ann", b"secret").await;
    let mut transfer = Client::open(&fixture.log, "ann", b"secret").await;
    let created =
        transfer.call(create(Ino::root(transfer.done.namespace), ".kfs-part-0123456789ab-7-0123456789ab")).await;
    let Ok(Outcome::Entry(attr)) = created.result else { panic!("{created:?}") };
    let mut chunks = vec![mount.upload(&[7; 1000]).await];
    for _ in 0..MAX_UNUSED_CHUNKS + 3 {
        chunks.push(transfer.upload(&[7; 1000]).await);
    }
    assert!(transfer.call(reference(attr.ino, 0, chunks[1])).await.result.is_ok());
    server.packs.read_when_there(chunks.last().unwrap()).await.unwrap();
    server.packs.flush().unwrap();

    let (maintenance, mut unused) = (maintenance(&fixture, &server), UnusedUploads::default());
    for expected in [&[], &chunks[2..4]] {
        unused.round(&maintenance).await.unwrap();
        for _ in 0..2 {
            assert!(transfer.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
        }
        server.packs.collect(1000, Instant::now()).unwrap();
        for name in &chunks {
            assert_eq!(server.packs.read(name).await.unwrap().is_none(), expected.contains(name), "{name}");
        }
    }
    assert_eq!(
        transfer.call(reference(attr.ino, 0, chunks[2])).await.result,
        Err(proto::message::Refusal::ForeignChunk)
    );
}
