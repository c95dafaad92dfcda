//! Partial loss of the log: a new epoch keeps the data of the surviving partitions.

use super::content::{file, first_pack, flip_a_bit, reference, upload_one_pack};
use super::replicas::while_time_passes;
use super::*;
use crate::storage::packs::{IngestPosition, Packs};

/// A copy of the log in which the lost partitions are empty.
async fn log_without(log: &MemoryLog, is_lost: impl Fn(Topic, u32) -> bool) -> MemoryLog {
    filtered_log(log, |record| !is_lost(record.topic, record.partition)).await
}

/// After tail loss, a resent request can get its old offset with different records before it.
#[kfs_macros::simulated_test]
async fn a_resent_record_at_the_same_offset_does_not_hide_tail_loss() {
    let mut fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let (topic, partition) = (Topic::Requests, client.done.partition);
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    server.stop().await.expect("stops cleanly");

    let records = fixture.log.records(topic, partition);
    let [.., before, last] = &records[..] else { panic!("{} records", records.len()) };
    let rest = filtered_log(&fixture.log, |record| {
        (record.topic, record.partition) != (topic, partition) || record.offset < before.offset
    })
    .await;
    for time_ms in [last.append_time_ms + 1000, last.append_time_ms + 2000] {
        rest.set_time(time_ms);
        rest.append(topic, partition, last.value.clone()).await.expect("appended");
    }
    fixture.log = rest;
    let error = fixture.try_start(NewLog::Refuse).err().expect("refused").to_string();
    assert!(error.contains("has changed since it was read"), "{error}");
}

/// A copy of the log with the selected records, which must be a prefix of each partition.
async fn filtered_log(log: &MemoryLog, is_kept: impl Fn(&Record) -> bool) -> MemoryLog {
    let rest = stamping_log();
    for topic in Topic::ALL {
        for partition in 0..topic.partitions() {
            for record in log.records(topic, partition).into_iter().filter(&is_kept) {
                rest.set_time(record.append_time_ms);
                let offset = rest.append(topic, partition, record.value).await.expect("appended");
                assert_eq!(offset, record.offset);
            }
        }
    }
    rest
}

/// Starts a server with production settings, on a log that is never trimmed.
async fn run(fixture: &Fixture, dir: &Path, on_new_log: NewLog) -> Result<TestServer, ServerError> {
    let log = Altered::untrimmed(Arc::new(fixture.log.clone()));
    let server = TestServer::start(ServerConfig { on_new_log, ..ServerConfig::new(dir) }, Arc::new(log))?;
    server.ready().await?;
    Ok(server)
}

async fn begin_epoch(fixture: &Fixture) -> Result<(), ServerError> {
    let server = fixture.try_start(NewLog::NewEpochOnly)?;
    server.ready().await?;
    server.stop().await
}

/// Asserts that the log needs a new epoch, and that the server then serves both `kept` and new uploads.
async fn assert_recovers_in_a_new_epoch(fixture: &Fixture, ino: Ino, kept: ChunkName) {
    let error = fixture.try_start(NewLog::Refuse).err().expect("refused").to_string();
    assert!(error.contains("kfs-server epoch --from"), "{error}");
    begin_epoch(fixture).await.expect("begins");

    let server = fixture.start().await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    assert_eq!(client.download(kept).await.0, Served::Chunk(kept));
    let later = client.upload(&[8; 100_000]).await;
    assert!(client.call(reference(ino, 0, later)).await.result.is_ok());
    assert_eq!(client.download(later).await.0, Served::Chunk(later));
    server.stop().await.expect("stops cleanly");
}

/// A client with an empty file, whose server has stopped.
async fn with_a_file(fixture: &Fixture) -> (Client, Ino) {
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let ino = file(&mut client).await;
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    server.stop().await.expect("stops cleanly");
    (client, ino)
}

#[kfs_macros::simulated_test]
async fn content_that_no_server_has_ingested_is_kept_where_only_requests_are_lost() {
    let mut fixture = Fixture::new();
    let (mut client, ino) = with_a_file(&fixture).await;

    // No server is running to ingest or reply.
    let name = client.upload(&[7; 100_000]).await;
    let pending = client.call(reference(ino, 0, name));
    assert!(tokio::time::timeout(Duration::from_millis(200), pending).await.is_err());
    let other = (client.done.partition + 1) % Topic::Requests.partitions();
    fixture.log = log_without(&fixture.log, |topic, partition| topic == Topic::Requests && partition == other).await;
    assert_recovers_in_a_new_epoch(&fixture, ino, name).await;
}

/// A client of the old epoch uploads and references a chunk while the new epoch has begun only in other partitions.
#[kfs_macros::simulated_test]
async fn content_is_kept_that_comes_before_the_epoch_has_begun_in_its_partition() {
    let mut fixture = Fixture::new();
    let (mut client, ino) = with_a_file(&fixture).await;

    let partition = client.done.partition;
    let other = (partition + 1) % Topic::Requests.partitions();
    fixture.log = log_without(&fixture.log, |topic, partition| topic == Topic::Requests && partition == other).await;
    client.log = fixture.log.clone();
    let (hold, is_held) = watch::channel(true);
    let is_meant = move |topic, of| (topic, of) == (Topic::Requests, partition);
    let log = Arc::new(Altered::held(Arc::new(fixture.log.clone()), is_meant, is_held));
    let config = ServerConfig { on_new_log: NewLog::NewEpochOnly, ..ServerConfig::embedded(fixture.data()) };
    let server = TestServer::start(config, log).expect("starts");
    let deadline = Instant::now() + WAIT;
    while fixture.log.records(Topic::Requests, other).is_empty() {
        assert!(Instant::now() < deadline, "the epoch does not begin");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // Leave time for an ingest that would wrongly start this early.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let name = client.upload(&[7; 100_000]).await;
    let pending = client.call(reference(ino, 0, name));
    assert!(tokio::time::timeout(Duration::from_millis(200), pending).await.is_err());
    hold.send_replace(false);
    server.ready().await.expect("begins");
    server.stop().await.expect("stops cleanly");

    let server = fixture.start().await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    assert_eq!(client.download(name).await.0, Served::Chunk(name));
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn an_epoch_goes_on_where_only_uploads_are_lost() {
    let mut fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let ino = file(&mut client).await;
    let kept = client.upload(&[7; 100_000]).await;
    assert!(client.call(reference(ino, 0, kept)).await.result.is_ok());
    assert_eq!(client.download(kept).await.0, Served::Chunk(kept));
    server.stop().await.expect("stops cleanly");

    fixture.log = log_without(&fixture.log, |topic, _| topic == Topic::Chunks).await;
    assert_recovers_in_a_new_epoch(&fixture, ino, kept).await;
}

/// Uploads a chunk and references it from a new file.
async fn a_file_with_content(fixture: &Fixture) -> ChunkName {
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let (ino, name) = (file(&mut client).await, client.upload(&[7; 100_000]).await);
    assert!(client.call(reference(ino, 0, name)).await.result.is_ok());
    assert_eq!(client.download(name).await.0, Served::Chunk(name));
    name
}

async fn assert_has_chunk(server: &TestServer, name: ChunkName) {
    let read = tokio::time::timeout(WAIT, server.packs.read_when_there(&name)).await;
    read.expect("the content comes").expect("it is whole");
}

/// The second server would reach the same metadata, but lack chunks that it references.
#[kfs_macros::simulated_test]
async fn a_server_that_was_away_does_not_follow_an_epoch_whose_log_lacks_uploads() {
    let mut fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2)];
    let a = run(&fixture, &dirs[0], NewLog::Refuse).await.expect("becomes ready");
    let b = run(&fixture, &dirs[1], NewLog::Refuse).await.expect("becomes ready");
    b.stop().await.expect("stops cleanly");
    let name = a_file_with_content(&fixture).await;
    a.stop().await.expect("stops cleanly");
    fixture.log = log_without(&fixture.log, |topic, _| topic == Topic::Chunks).await;
    run(&fixture, &dirs[0], NewLog::NewEpochOnly).await.expect("begins").stop().await.expect("stops cleanly");

    let error = run(&fixture, &dirs[1], NewLog::Refuse).await.err().expect("refused").to_string();
    assert!(error.contains("lost uploads") && error.contains("kfs-server bootstrap"), "{error}");
    let a = run(&fixture, &dirs[0], NewLog::Refuse).await.expect("becomes ready");
    fixture.bootstrap(&dirs[1]).await.expect("takes it");
    let b = run(&fixture, &dirs[1], NewLog::Refuse).await.expect("becomes ready");
    assert_has_chunk(&b, name).await;
    b.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_new_server_that_replays_a_whole_log_has_the_content_of_all_its_epochs() {
    let fixture = Fixture::new();
    let a = run(&fixture, &fixture.data(), NewLog::Refuse).await.expect("becomes ready");
    let name = a_file_with_content(&fixture).await;
    a.stop().await.expect("stops cleanly");
    run(&fixture, &fixture.data(), NewLog::NewEpochAnyway).await.expect("begins").stop().await.expect("stops cleanly");

    let b = run(&fixture, &fixture.joined(2), NewLog::Refuse).await.expect("becomes ready");
    assert_has_chunk(&b, name).await;
    b.stop().await.expect("stops cleanly");
}

/// The second server would start the epoch from its own state in the partitions that the first has not reached.
#[kfs_macros::simulated_test]
async fn a_server_that_starts_meanwhile_does_not_finish_anothers_epoch() {
    let fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2)];
    for dir in &dirs {
        run(&fixture, dir, NewLog::Refuse).await.expect("becomes ready").stop().await.expect("stops cleanly");
    }
    let (hold, is_held) = watch::channel(true);
    let log = Arc::new(Altered::untrimmed(Arc::new(fixture.log.clone())));
    let log = Altered::held(log, |topic, of| (topic, of) == (Topic::Requests, 1), is_held);
    let config = ServerConfig { on_new_log: NewLog::NewEpochAnyway, ..ServerConfig::new(&dirs[0]) };
    let before = fixture.log.records(Topic::Requests, 0).len();
    let a = TestServer::start(config, Arc::new(log)).expect("starts");
    let deadline = Instant::now() + WAIT;
    while fixture.log.records(Topic::Requests, 0).len() == before {
        assert!(Instant::now() < deadline, "the epoch does not begin");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let error = run(&fixture, &dirs[1], NewLog::Refuse).await.err().expect("refused").to_string();
    assert!(error.contains("has started in some partitions only"), "{error}");
    hold.send_replace(false);
    a.ready().await.expect("begins");
    a.stop().await.expect("stops cleanly");
    run(&fixture, &dirs[1], NewLog::Refuse).await.expect("follows").stop().await.expect("stops cleanly");
}

/// Only the other server had applied the lost records.
#[kfs_macros::simulated_test]
async fn another_servers_heartbeat_reveals_tail_loss() {
    let mut fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2)];
    let a = run(&fixture, &dirs[0], NewLog::Refuse).await.expect("becomes ready");
    let b = run(&fixture, &dirs[1], NewLog::Refuse).await.expect("becomes ready");
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let (root, partition) = (Ino::root(client.done.namespace), client.done.partition);
    b.stop().await.expect("stops cleanly");
    let end = fixture.log.records(Topic::Requests, partition).len() as u64;
    assert!(client.call(mkdir(root, "a")).await.result.is_ok());
    a.stop().await.expect("stops cleanly");

    let is_lost = |record: &Record| (record.topic, record.partition) == (Topic::Requests, partition);
    fixture.log = filtered_log(&fixture.log, |record| !is_lost(record) || record.offset < end).await;
    let refused =
        async |on_new_log: NewLog| run(&fixture, &dirs[1], on_new_log).await.err().expect("refused").to_string();
    let error = refused(NewLog::Refuse).await;
    assert!(error.contains(&format!("the server {} has applied it", fixture.id(&dirs[0]))), "{error}");
    assert!(error.contains("kfs-server epoch --from DIR --anyway"), "{error}");
    let error = refused(NewLog::NewEpochOnly).await;
    assert!(error.contains("--anyway"), "{error}");
    run(&fixture, &dirs[1], NewLog::NewEpochAnyway).await.expect("begins").stop().await.expect("stops cleanly");

    let b = run(&fixture, &dirs[1], NewLog::Refuse).await.expect("becomes ready");
    assert!(run(&fixture, &dirs[0], NewLog::Refuse).await.is_err());
    fixture.bootstrap(&dirs[0]).await.expect("takes it");
    let a = run(&fixture, &dirs[0], NewLog::Refuse).await.expect("becomes ready");
    let mut client = while_time_passes(&fixture.log, Client::open(&fixture.log, "ann", b"secret")).await;
    assert!(client.call(mkdir(root, "a")).await.result.is_ok());
    b.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
}

/// After the loss, a new upload gets an offset that the server has already ingested.
#[kfs_macros::simulated_test]
async fn a_new_chunk_at_the_offset_of_a_lost_one_is_ingested() {
    let mut fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let ino = file(&mut client).await;
    let lost = client.upload(&[7; 100_000]).await;
    assert_eq!(client.download(lost).await.0, Served::Chunk(lost));
    server.stop().await.expect("stops cleanly");

    let later = client.upload(&[8; 100_000]).await;
    let record = fixture.log.records(Topic::Chunks, later.partition).pop().expect("uploaded").value;
    let name = ChunkName { offset: lost.offset, ..later };
    let pending = client.call(reference(ino, 0, name));
    assert!(tokio::time::timeout(Duration::from_millis(200), pending).await.is_err());
    fixture.log = log_without(&fixture.log, |topic, _| topic == Topic::Chunks).await;
    assert_eq!(fixture.log.append(Topic::Chunks, later.partition, record).await.expect("appended"), lost.offset);
    assert_recovers_in_a_new_epoch(&fixture, ino, name).await;
}

#[kfs_macros::simulated_test]
async fn a_state_copy_omits_unrepairable_chunks() {
    assert_omitted_from_state_copy(flip_a_bit, |chunks| chunks - 1).await;
}

#[kfs_macros::simulated_test]
async fn a_state_copy_omits_an_unreadable_pack() {
    assert_omitted_from_state_copy(|fixture| std::fs::write(first_pack(fixture), "").expect("cut"), |_| 0).await;
}

async fn assert_omitted_from_state_copy(damage: fn(&Fixture), left: fn(u64) -> u64) {
    let mut fixture = Fixture::new();
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let chunks = upload_one_pack(&mut client).await;
    server.stop().await.expect("stops cleanly");
    fixture.log = log_without(&fixture.log, |topic, _| topic == Topic::Chunks).await;
    begin_epoch(&fixture).await.expect("begins");
    let whole = std::fs::read(first_pack(&fixture)).expect("reads");
    damage(&fixture);

    let server = fixture.start().await;
    let new = fixture.joined(2);
    let stats = fixture.bootstrap(&new).await.expect("takes the rest");
    let all = chunks.len() as u64;
    assert_eq!((stats.chunks, stats.left_out), (left(all), all - left(all)));
    server.stop().await.expect("stops cleanly");
    // Undo the damage, because the fixture checks all remaining data directories.
    std::fs::write(first_pack(&fixture), whole).expect("restored");
    std::fs::remove_dir_all(new).expect("removed");
}

/// Both the source server and the log have lost the chunk.
#[kfs_macros::simulated_test]
async fn a_state_copy_keeps_content_that_only_the_receiver_has() {
    let mut fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2)];
    let a = run(&fixture, &dirs[0], NewLog::Refuse).await.expect("becomes ready");
    let b = run(&fixture, &dirs[1], NewLog::Refuse).await.expect("becomes ready");
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let chunks = upload_one_pack(&mut client).await;
    for (name, _) in &chunks {
        b.packs.read_when_there(name).await.expect("the other one has it too");
    }
    b.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
    fixture.log = log_without(&fixture.log, |topic, _| topic == Topic::Chunks).await;
    begin_epoch(&fixture).await.expect("begins");
    flip_a_bit(&fixture);

    let a = run(&fixture, &dirs[0], NewLog::Refuse).await.expect("becomes ready");
    let stats = fixture.bootstrap(&dirs[1]).await.expect("takes it");
    assert_eq!((stats.chunks, stats.left_out), (chunks.len() as u64, 0));
    assert!(stats.bytes < chunks[0].1.len() as u64, "no chunk is transferred: {stats:?}");
    a.stop().await.expect("stops cleanly");
    // Undo the damage, because the fixture checks the source's data directory too.
    flip_a_bit(&fixture);
    let report = crate::state::check::check(&dirs[1], None, &Disk::default()).expect("checks");
    assert_eq!((report.violations().count, report.packs.orphans), (0, 0), "{report}");
}

/// A server follows a new epoch but lags in one partition of `chunks`, which the active server trims before it knows of
/// this server.
#[kfs_macros::simulated_test]
async fn uploads_trimmed_before_their_ingest_are_detected_in_any_epoch() {
    let (dir, log) = (tempfile::tempdir().expect("a temporary directory"), stamping_log());
    let packs = Packs::open(dir.path(), [1; 16], &Disk::default(), tokio::runtime::Handle::current()).expect("opens");
    for (partition, epoch) in [(0, Epoch(1)), (1, Epoch(2))] {
        packs.ingest(partition, IngestPosition { epoch, next_offset: 0, last: None }, None).expect("noted");
    }
    packs.flush().expect("flushed");
    log.append(Topic::Chunks, 0, Bytes::from_static(b"an upload")).await.expect("appended");
    let changed = || crate::services::ingest::changed(&log, &packs).expect("compares").unexpected;
    assert!(changed().is_none());
    log.trim(Topic::Chunks, 0, 1).expect("trims");
    assert!(matches!(changed(), Some(ServerError::RecordsGone { partition: 0, .. })));
}
