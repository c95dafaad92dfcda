//! Several servers on one log: election, failover, trimming, diverged states and bootstraps.

mod copies;
mod disks;
mod impaired;

use super::*;
use crate::admin::servers::{Agreement, Role, ServerStatus};
use crate::services::state_copy::receive::{CopyStats, StateCopyError, take};
use crate::state::own_records::OwnRecords;
use crate::state::replica::ReplicaTiming;
use crate::storage::packs::TAIL_BYTES;
use kfs_machine::MACHINE_VERSION;
use proto::ServerId;
use proto::chunk::CHUNK_BYTES;
use proto::log::Appended;
use proto::message::{Heartbeat, Progress, ServerRecord};
use std::sync::atomic::AtomicBool;

/// The failover timeout, one heartbeat interval, and a margin.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(2_000 + 500 + 1_500);

impl Fixture {
    /// The data directory of the n-th server, made by joining the first one's cluster.
    pub(super) fn joined(&self, n: u32) -> PathBuf {
        let dir = self.dir.path().join(format!("data-{n}"));
        if !dir.exists() {
            data::join(&dir, &self.data(), None).expect("joins");
        }
        dir
    }

    async fn try_run(&self, data: PathBuf) -> Result<TestServer, ServerError> {
        self.try_run_version(data, MACHINE_VERSION).await
    }

    /// Starts a server that supports state machine versions up to `supports`.
    async fn try_run_version(&self, data: PathBuf, supports: u32) -> Result<TestServer, ServerError> {
        let rules = ReplicaTiming { upkeep_every_ms: 200, watch_before_ms: 500, ..ReplicaTiming::default() };
        let config = ServerConfig { rules, supports, ..ServerConfig::new(data) };
        let server = TestServer::start(config, Arc::new(self.log.clone()))?;
        server.ready().await?;
        Ok(server)
    }

    async fn run(&self, data: PathBuf) -> TestServer {
        self.try_run(data).await.expect("becomes ready")
    }

    async fn servers(&self) -> Vec<ServerStatus> {
        self.admin().await.status(&self.log).await.expect("a server answers").servers
    }

    async fn active_server(&self) -> ServerId {
        let servers = self.servers().await;
        let active_server = servers.iter().find(|server| server.role == Role::Answering).expect("one answers");
        crate::text::unhex(&active_server.server).map(ServerId).expect("an id")
    }

    pub(super) fn id(&self, data: &Path) -> ServerId {
        Identity::read(data, None).expect("reads").server
    }

    /// Polls until the condition holds, or panics with `what`.
    pub(super) async fn until(&self, what: &str, holds: impl AsyncFn(&Fixture) -> bool) {
        let deadline = Instant::now() + WAIT;
        while !holds(self).await {
            assert!(Instant::now() < deadline, "{what}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[kfs_macros::simulated_test]
async fn a_standby_sends_the_outstanding_replies_of_a_crashed_server() {
    let fixture = Fixture::new();
    let (first, second) = (fixture.data(), fixture.joined(2));
    let a = fixture.run(first.clone()).await;
    let b = fixture.run(second.clone()).await;
    fixture.add_user("ann", b"secret").await;
    assert_eq!(fixture.active_server().await, fixture.id(&first));
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    assert!(matches!(client.call(mkdir(root, "a")).await.result, Ok(Outcome::Entry(_))));
    let chunk = client.upload(&[7; 100_000]).await;
    assert_eq!(client.download(chunk).await.0, Served::Chunk(chunk));

    // This client never retries, so the reply must come from the standby's buffer.
    a.crash().await;
    let crashed = Instant::now();
    let reply = client.call(mkdir(root, "b")).await;
    assert!(matches!(reply.result, Ok(Outcome::Entry(_))), "{reply:?}");
    assert!(crashed.elapsed() < FAILOVER_TIMEOUT, "{:?}", crashed.elapsed());
    assert_eq!(fixture.active_server().await, fixture.id(&second));
    assert_eq!(client.download(chunk).await.0, Served::Chunk(chunk));
    assert!(login(&fixture.log, "ann", b"secret").await.is_ok());
    let is_request =
        |record: &Record| Frame::parse(record.value.clone()).is_ok_and(|f| f.header().kind == Kind::Request);
    let records = fixture.log.records(Topic::Requests, client.done.partition);
    let repeated = records.into_iter().rfind(is_request).expect("the last request").value;
    let hash = record_hash(&repeated);
    fixture.log.append(Topic::Requests, client.done.partition, repeated).await.expect("appends");
    let (key, partition) = (client.key.clone(), client.done.replies_partition);
    let again: (Reply, Bytes) =
        next_reply(&mut client.replies, Kind::Answer, &key, Topic::Replies, partition, hash).await;
    assert!(matches!(again.0.result, Ok(Outcome::Entry(_))), "a repeat is answered as before: {:?}", again.0);

    // The first server returns as a standby, and becomes active when the second one stops.
    let a = fixture.run(first.clone()).await;
    assert_eq!(fixture.active_server().await, fixture.id(&second));
    let same = async |fixture: &Fixture| fixture.servers().await.iter().any(|server| server.state == Agreement::Same);
    fixture.until("their states are compared", same).await;
    b.stop().await.expect("stops cleanly");
    let ended = Instant::now();
    assert!(matches!(client.call(mkdir(root, "c")).await.result, Ok(Outcome::Entry(_))));
    assert!(ended.elapsed() < Duration::from_millis(1_500), "nobody waits for silence: {:?}", ended.elapsed());
    assert_eq!(fixture.active_server().await, fixture.id(&first));
    a.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn servers_that_begin_an_empty_log_together_agree() {
    let fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2), fixture.joined(3)];
    let servers = futures_util::future::join_all(dirs.map(|dir| fixture.run(dir))).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    assert!(client.root().await.result.is_ok());
    let settled = async |fixture: &Fixture| {
        let servers = fixture.servers().await;
        let count = |role| servers.iter().filter(|server| server.role == role).count();
        let agreed = servers.iter().filter(|server| server.state == Agreement::Same).count();
        (count(Role::Answering), count(Role::Quiet), agreed) == (1, 2, 2)
    };
    fixture.until("one answers and all agree", settled).await;
    for server in servers {
        server.stop().await.expect("stops cleanly");
    }
}

#[kfs_macros::simulated_test]
async fn a_server_whose_state_differs_stops() {
    let fixture = Fixture::new();
    let a = fixture.run(fixture.data()).await;
    let epoch = data::epoch(&fixture.data()).expect("known");
    let cluster = Arc::new(Identity::read(&fixture.data(), None).expect("reads").cluster_key.clone());
    let other = OwnRecords::new(Arc::new(fixture.log.clone()), cluster, RunId::random());
    // The fake server has the lowest possible id, so the real one yields to it.
    let server = ServerId([0; 16]);
    other.open(0, epoch, ServerRecord::Incarnation { server, supports: 1 }).appended.await.expect("appends");
    let (_, end) = fixture.log.bounds(Topic::Requests, 3).expect("bounds");
    let wrong = Progress { partition: 3, hash_at: end, hash: [9; 32], ..Progress::default() };
    for partitions in [vec![], vec![wrong]] {
        let heartbeat = Heartbeat { answers: true, ends: false, partitions };
        other.append(0, ServerRecord::Heartbeat(heartbeat)).appended.await.expect("appends");
    }
    let error = a.failed().await.to_string();
    assert!(
        error.contains("the state hash of partition 3 before offset") && error.contains("0909090909090909"),
        "{error}"
    );
}

#[kfs_macros::simulated_test]
async fn server_records_stored_twice_change_nothing() {
    let fixture = Fixture::new();
    let a = fixture.run(fixture.data()).await;
    let b = fixture.run(fixture.joined(2)).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    for partition in [0, client.done.partition] {
        for record in fixture.log.records(Topic::Requests, partition) {
            let is_server = Frame::parse(record.value.clone()).is_ok_and(|f| f.header().kind == Kind::Server);
            if is_server {
                fixture.log.append(Topic::Requests, partition, record.value).await.expect("appends");
            }
        }
    }
    assert!(client.root().await.result.is_ok());
    let same = async |fixture: &Fixture| fixture.servers().await.iter().any(|server| server.state == Agreement::Same);
    fixture.until("their states are compared", same).await;
    a.stop().await.expect("stops cleanly");
    b.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn of_two_servers_with_one_id_the_earlier_one_stops() {
    let fixture = Fixture::new();
    let a = fixture.run(fixture.data()).await;
    let copy = fixture.dir.path().join("copy");
    std::fs::create_dir(&copy).expect("a directory");
    for file in ["cluster.key", "recovery.pub", "server.toml"] {
        std::fs::copy(fixture.data().join(file), copy.join(file)).expect("copies");
    }
    let b = fixture.run(copy).await;
    let error = a.failed().await.to_string();
    assert!(error.contains("with a copy of this data directory"), "{error}");
    assert!(b.failure().is_none());
    b.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn the_log_is_trimmed_behind_all_registered_servers_and_no_further() {
    let fixture = Fixture::new();
    fixture.log.set_time(1_000_000);
    let dirs = [fixture.data(), fixture.joined(2)];
    let a = fixture.run(dirs[0].clone()).await;
    let b = fixture.run(dirs[1].clone()).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    let partition = client.done.partition;
    for n in 0..40 {
        assert!(client.call(mkdir(root, &format!("d{n}"))).await.result.is_ok());
    }
    let (chunk, last) = (client.upload(&[7; 10_000]).await, client.upload(&[8; 10_000]).await);
    for chunk in [chunk, last] {
        assert_eq!(client.download(chunk).await.0, Served::Chunk(chunk));
    }
    let first = |fixture: &Fixture, topic| fixture.log.bounds(topic, partition).expect("bounds").0;
    assert!(first(&fixture, Topic::Requests) < 10, "only their openings are checkpointed yet");
    // A clean stop writes checkpoints.
    b.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
    let a = fixture.run(dirs[0].clone()).await;
    let b = fixture.run(dirs[1].clone()).await;
    let trimmed = async |fixture: &Fixture| first(fixture, Topic::Requests) > 40 && first(fixture, Topic::Chunks) > 0;
    fixture.until("the log is trimmed", trimmed).await;

    // Both servers restart after a crash, and still serve chunks that were trimmed from the log.
    a.crash().await;
    b.crash().await;
    let a = fixture.run(dirs[0].clone()).await;
    let b = fixture.run(dirs[1].clone()).await;
    assert_eq!(client.download(chunk).await.0, Served::Chunk(chunk));
    assert_eq!(client.call(mkdir(root, "d7")).await.result, Err(proto::message::Refusal::Exists));

    // The log is retained for a stopped server until it is deregistered.
    b.stop().await.expect("stops cleanly");
    let at = first(&fixture, Topic::Requests);
    for n in 0..40 {
        assert!(client.call(mkdir(root, &format!("e{n}"))).await.result.is_ok());
    }
    a.stop().await.expect("stops cleanly");
    let a = fixture.run(dirs[0].clone()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(first(&fixture, Topic::Requests) < at + 30, "the other one needs what came after");
    fixture.log.set_time(1_000_000 + 25 * 3_600_000);
    fixture.until("it is deregistered", async |fixture| fixture.servers().await.len() == 1).await;
    fixture.until("the log is trimmed", async |fixture| first(fixture, Topic::Requests) >= at + 39).await;
    let error = fixture.try_run(dirs[1].clone()).await.err().expect("it cannot go on").to_string();
    assert!(error.contains("snapshot"), "{error}");
    // A new server cannot start either. Above all it must not begin an epoch, which would discard all data.
    for on_new_log in [NewLog::Refuse, NewLog::NewEpochOnly, NewLog::NewEpochAnyway] {
        let config = ServerConfig { on_new_log, ..ServerConfig::new(fixture.joined(3)) };
        let error =
            TestServer::start(config, Arc::new(fixture.log.clone())).err().expect("it cannot begin").to_string();
        assert!(error.contains("this server is new") && error.contains("bootstrap"), "{error}");
    }
    a.stop().await.expect("stops cleanly");
}

impl Fixture {
    pub(super) async fn bootstrap(&self, data: &Path) -> Result<CopyStats, StateCopyError> {
        let (config, log) = (ServerConfig::new(data), Arc::new(self.log.clone()));
        take(&config, log, tokio::runtime::Handle::current(), |_| ()).await
    }
}

/// A write of one piece that the record itself carries, too large for the rows.
fn inline_write(ino: Ino, len: u32) -> Op {
    use proto::chunk::WrappedKey;
    use proto::message::{Piece, Source, Upload, WriteAt};
    let key = WrappedKey { key_epoch: 1, wrapped: [7; WrappedKey::BYTES] };
    let source = Source::Inline { payload_from: 0, payload_len: len };
    let piece = Piece { offset: 0, len, source, chunk_from: 0, key };
    Op::Upload(Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false })
}

#[kfs_macros::simulated_test]
async fn a_new_server_bootstraps_from_a_busy_cluster_and_becomes_active() {
    let fixture = Fixture::new();
    let (first, new) = (fixture.data(), fixture.joined(2));
    let a = fixture.run(first.clone()).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    for n in 0..200 {
        assert!(client.call(mkdir(root, &format!("{n:0>200}"))).await.result.is_ok());
    }
    let Ok(Outcome::Entry(file)) = client.call(create(root, "f")).await.result else { panic!("created") };
    client.number += 1;
    let acked = Acked { floor: RequestNo(client.number - 1), also: Vec::new() };
    let request = Request::bare(acked, Time::from_millis(0), inline_write(file.ino, 50_000));
    let written = client.send(Kind::Request, client.number, &request, &[5; 50_000]).await;
    assert!(written.result.is_ok(), "{written:?}");
    let mut chunks = Vec::new();
    for n in 0..30 {
        let name = client.upload(&vec![n; 300_000]).await;
        assert_eq!(client.download(name).await.0, Served::Chunk(name));
        chunks.push(name);
    }
    a.stop().await.expect("stops cleanly");
    let a = fixture.run(first.clone()).await;
    let partition = client.done.partition;
    let gone = async |fixture: &Fixture| fixture.log.bounds(Topic::Requests, partition).expect("bounds").0 > 200;
    fixture.until("the log is trimmed", gone).await;
    let error = fixture.try_run(new.clone()).await.err().expect("it has nothing to begin with").to_string();
    assert!(error.contains("kfs-server bootstrap"), "{error}");

    // The cluster keeps working during the copy, and the new server gets those changes from the log.
    let (stats, ()) = tokio::join!(fixture.bootstrap(&new), async {
        for n in 0..20 {
            assert!(client.call(mkdir(root, &format!("meanwhile-{n}"))).await.result.is_ok());
        }
    });
    let stats = stats.expect("takes it");
    assert_eq!(stats.of, fixture.id(&first));
    assert!(stats.chunks >= 31 && stats.rows > 200, "{stats:?}");
    let late = client.upload(&[77; 20_000]).await;
    let b = fixture.run(new.clone()).await;
    let same = async |fixture: &Fixture| fixture.servers().await.iter().any(|server| server.state == Agreement::Same);
    fixture.until("their states are compared", same).await;
    a.crash().await;
    let again = client.call(mkdir(root, "meanwhile-19")).await;
    assert_eq!(again.result, Err(proto::message::Refusal::Exists));
    for name in chunks.into_iter().chain([late]) {
        assert_eq!(client.download(name).await.0, Served::Chunk(name));
    }
    let Reply { at, .. } = written;
    let inline = ChunkName {
        topic: Topic::Requests,
        epoch: at.epoch,
        partition,
        offset: at.offset,
        index: 0,
        session: client.done.session,
        hash: hash_of(&[5; 50_000]),
    };
    assert_eq!(client.download(inline).await, (Served::Chunk(inline), Bytes::from(vec![5; 50_000])));
    b.stop().await.expect("stops cleanly");
    let report = crate::state::check::check(&new, None, &Disk::default()).expect("checks");
    assert_eq!(report.violations().count, 0, "{report}");
}

#[kfs_macros::simulated_test]
async fn the_log_is_retained_during_a_state_copy_that_takes_days() {
    let fixture = Fixture::new();
    let (first, new) = (fixture.data(), fixture.joined(2));
    let a = fixture.run(first).await;
    // The receiver can report progress once per checkpointed record. Each status query adds two records, and a new user
    // triggers a checkpoint.
    for _ in 0..50 {
        fixture.servers().await;
    }
    fixture.add_user("ann", b"secret").await;
    // An open session makes heartbeats frequent.
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let begun = Instant::now();
    while fixture.servers().await[0].partitions[0].checkpointed < 100 {
        assert!(client.root().await.result.is_ok());
        assert!(begun.elapsed() < Duration::from_secs(300), "{:?}", fixture.servers().await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let active_server = fixture.servers().await.remove(0).server;
    let rules = ReplicaTiming { deregister_after_ms: 2_400, ..ReplicaTiming::default() };
    let config = ServerConfig { rules, ..ServerConfig::new(&new) };
    let far = |log: &Arc<dyn Log>, topic, partition, value| -> Appended {
        let appended = log.append(topic, partition, value);
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            appended.await
        })
    };
    let log = Arc::new(Altered::new(Arc::new(fixture.log.clone())).appends(far));
    let has_begun = AtomicBool::new(false);
    let on_progress = |_: &CopyStats| has_begun.store(true, Ordering::Relaxed);
    let mut hours = 0;
    // Advance the log's clock only while the new server's last progress is under 12 hours old, so the machine's speed
    // does not matter.
    let clock = async {
        loop {
            let servers = fixture.servers().await;
            let new = servers.iter().find(|server| server.server != active_server);
            let is_heard = new.is_none_or(|new| new.checkpoint_age_ms < 12 * 3_600_000);
            if has_begun.load(Ordering::Relaxed) && is_heard {
                hours += 2;
                fixture.log.set_time(1 + hours * 3_600_000);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        stats = take(&config, log, tokio::runtime::Handle::current(), on_progress) => drop(stats.expect("takes it")),
        () = clock => unreachable!("it goes on for ever"),
    }
    assert!(hours > 48, "{hours}");
    assert_eq!(fixture.servers().await.len(), 2, "it would find the log trimmed");
    a.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn an_incomplete_state_copy_prevents_the_start() {
    let fixture = Fixture::new();
    let a = fixture.run(fixture.data()).await;
    let dir = fixture.joined(2);
    data::DataDir::open(&dir, None).and_then(|data| data.begin_state_copy()).expect("begins");
    let error = fixture.try_run(dir.clone()).await.err().expect("refused").to_string();
    assert!(error.contains("kfs-server bootstrap"), "{error}");
    fixture.bootstrap(&dir).await.expect("takes it");
    let b = fixture.run(dir.clone()).await;
    b.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn only_a_running_server_is_chosen_as_the_source() {
    let fixture = Fixture::new();
    let a = fixture.run(fixture.data()).await;
    fixture.run(fixture.joined(2)).await.stop().await.expect("stops cleanly");
    for new in [3, 4] {
        assert_eq!(fixture.bootstrap(&fixture.joined(new)).await.expect("takes it").of, fixture.id(&fixture.data()));
    }
    assert_eq!(fixture.servers().await.iter().filter(|server| server.role == Role::Down).count(), 3);
    a.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_state_copy_that_cannot_start_keeps_the_local_state() {
    let fixture = Fixture::new();
    let a = fixture.run(fixture.data()).await;
    let dir = fixture.joined(2);
    fixture.run(dir.clone()).await.stop().await.expect("stops cleanly");
    let unread = Altered::new(Arc::new(fixture.log.clone())).reads(|log, starts| match starts[0].0 {
        Topic::Bulk => Err(LogError::Refused { tried: "read it".into(), reason: "no right to".into() }),
        _ => log.read_from(starts),
    });
    let config = ServerConfig::new(&dir);
    let error = take(&config, Arc::new(unread), tokio::runtime::Handle::current(), |_| ()).await.err();
    assert!(matches!(error, Some(StateCopyError::Log(LogError::Refused { .. }))), "{error:?}");
    fixture.run(dir).await.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
}

/// Runs `work` while advancing the log's clock, which otherwise stands still.
pub(super) async fn while_time_passes<T>(log: &MemoryLog, work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let mut work = std::pin::pin!(work);
    loop {
        log.set_time(1 + begun.elapsed().as_millis() as i64);
        if let Ok(done) = tokio::time::timeout(Duration::from_millis(100), &mut work).await {
            return done;
        }
    }
}

/// Otherwise a loss of the log could leave a user's files without the user, and the next new user would get them.
#[kfs_macros::simulated_test]
async fn a_new_user_is_on_disk_soon() {
    let fixture = Fixture::new();
    let server = fixture.run(fixture.data()).await;
    let checkpointed = async |fixture: &Fixture| fixture.servers().await[0].partitions[0].checkpointed;
    fixture.until("its opening is on disk", async |fixture| checkpointed(fixture).await > 0).await;
    let (_, before) = fixture.log.bounds(Topic::Requests, 0).expect("bounds");
    fixture.add_user("ann", b"secret").await;
    fixture.until("the user is on disk", async |fixture| checkpointed(fixture).await > before).await;
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn an_epoch_from_an_outdated_server_must_be_forced() {
    start_epoch_from_outdated_server(|_| NewLog::NewEpochAnyway).await;
}

/// After an interrupted epoch start, the server's offsets may belong to the new log and cannot be compared with the
/// others'.
#[kfs_macros::simulated_test]
async fn an_interrupted_epoch_is_finished_even_if_another_server_had_more() {
    start_epoch_from_outdated_server(|dir| {
        data::DataDir::open(dir, None).expect("opens").begin_epoch(proto::Epoch(2)).expect("noted");
        NewLog::NewEpochOnly
    })
    .await;
}

/// Asserts that an epoch from an outdated server is refused, and then succeeds in the mode that `how` returns.
async fn start_epoch_from_outdated_server(how: fn(&Path) -> NewLog) {
    let fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2)];
    let (a, b) = (fixture.run(dirs[0].clone()).await, fixture.run(dirs[1].clone()).await);
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    b.stop().await.expect("stops cleanly");
    let root = Ino::root(client.done.namespace);
    for n in 0..50 {
        assert!(client.call(mkdir(root, &n.to_string())).await.result.is_ok());
    }
    a.stop().await.expect("stops cleanly");
    // Run the server again, because only its next start reports its final checkpoints.
    fixture.run(dirs[0].clone()).await.stop().await.expect("stops cleanly");
    let partition = client.done.partition;
    let (_, end) = fixture.log.bounds(Topic::Requests, partition).expect("bounds");
    fixture.log.trim(Topic::Requests, partition, end).expect("trimmed");

    let begin = |on_new_log| {
        TestServer::start(ServerConfig { on_new_log, ..ServerConfig::new(&dirs[1]) }, Arc::new(fixture.log.clone()))
    };
    let error = begin(NewLog::NewEpochOnly).err().expect("refused").to_string();
    assert!(error.contains("another server had more") && error.contains("--anyway"), "{error}");
    let server = begin(how(&dirs[1])).expect("begins");
    server.ready().await.expect("becomes ready");
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn after_log_loss_one_server_starts_an_epoch_and_the_other_bootstraps() {
    let mut fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2)];
    let (a, b) = (fixture.run(dirs[0].clone()).await, fixture.run(dirs[1].clone()).await);
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    client.call(mkdir(root, "a")).await;
    b.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
    let begin = async |fixture: &Fixture| -> Result<TestServer, ServerError> {
        let config = ServerConfig { on_new_log: NewLog::NewEpochOnly, ..ServerConfig::new(fixture.data()) };
        let server = TestServer::start(config, Arc::new(fixture.log.clone()))?;
        server.ready().await?;
        Ok(server)
    };
    let error = begin(&fixture).await.err().expect("needs none").to_string();
    assert!(error.contains("no new epoch is needed"), "{error}");

    fixture.log = stamping_log();
    let error = fixture.try_run(dirs[0].clone()).await.err().expect("refused").to_string();
    assert!(error.contains("kfs-server epoch --from"), "{error}");
    begin(&fixture).await.expect("begins").stop().await.expect("stops cleanly");

    // An interrupted epoch start must be finished first, and gets a new epoch number.
    let mark = dirs[0].join("epoch.begun");
    assert!(!mark.exists());
    std::fs::write(&mark, "6\n").expect("written");
    let error = fixture.try_run(dirs[0].clone()).await.err().expect("refused").to_string();
    assert!(error.contains("kfs-server epoch --from"), "{error}");
    begin(&fixture).await.expect("begins").stop().await.expect("stops cleanly");
    assert_eq!(crate::storage::data::epoch(&dirs[0]).expect("noted"), proto::Epoch(7));
    assert!(!mark.exists());

    let a = fixture.run(dirs[0].clone()).await;
    assert!(fixture.try_run(dirs[1].clone()).await.is_err());
    fixture.bootstrap(&dirs[1]).await.expect("takes it");
    let b = fixture.run(dirs[1].clone()).await;
    // No session opens until the leases of the previous epoch have expired.
    let mut client = while_time_passes(&fixture.log, Client::open(&fixture.log, "ann", b"secret")).await;
    assert_eq!(client.call(mkdir(root, "a")).await.result, Err(proto::message::Refusal::Exists));
    let same = async |fixture: &Fixture| fixture.servers().await.iter().any(|server| server.state == Agreement::Same);
    fixture.until("their states are compared", same).await;
    b.stop().await.expect("stops cleanly");
    a.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_rolling_upgrade_raises_the_version_after_the_last_server() {
    let fixture = Fixture::new();
    let dirs = [fixture.data(), fixture.joined(2)];
    let (old, new) = (MACHINE_VERSION, MACHINE_VERSION + 1);
    let run = async |n: usize, version| fixture.try_run_version(dirs[n].clone(), version).await.expect("becomes ready");
    let (a, b) = (run(0, old).await, run(1, old).await);
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    let version = async |fixture: &Fixture| fixture.admin().await.status(&fixture.log).await.expect("answers").version;

    b.stop().await.expect("stops cleanly");
    let b = run(1, new).await;
    assert!(client.call(mkdir(root, "a")).await.result.is_ok());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(version(&fixture).await, old, "one of them cannot run it yet");
    a.stop().await.expect("stops cleanly");
    let a = run(0, new).await;
    fixture.until("the version is raised", async |fixture| version(fixture).await == new).await;
    let before = fixture.servers().await.iter().flat_map(|server| &server.partitions).map(|of| of.agreed).sum::<u64>();
    assert!(client.call(mkdir(root, "b")).await.result.is_ok());
    let compared = async |fixture: &Fixture| {
        let servers = fixture.servers().await;
        servers.iter().flat_map(|server| &server.partitions).map(|of| of.agreed).sum::<u64>() > before
    };
    fixture.until("they still agree", compared).await;

    // The old program refuses a state of the new version.
    a.stop().await.expect("stops cleanly");
    let error = fixture.try_run_version(dirs[0].clone(), old).await.err().expect("it cannot run it").to_string();
    assert!(error.contains("run a newer kfs-server"), "{error}");
    b.stop().await.expect("stops cleanly");
}
