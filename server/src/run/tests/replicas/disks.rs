//! Failover from servers whose disks hang or fail.

use super::*;
use crate::storage::disk::full::FaultyDisk;
use crate::storage::packs::PACK_BYTES;

/// The server's heartbeats continue, because applying the log does not need the pack files at once.
/// Virtual time would stand still during the hung read.
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_disk_causes_a_failover() {
    let fixture = Fixture::new();
    let (first, second) = (fixture.data(), fixture.joined(2));
    // In real time, the first server could trim the log before the second has registered.
    let run = async |data: &PathBuf| {
        let log = Arc::new(Altered::untrimmed(Arc::new(fixture.log.clone())));
        let server = TestServer::start(ServerConfig::new(data), log).expect("starts");
        server.ready().await.expect("becomes ready");
        server
    };
    let a = run(&first).await;
    let b = run(&second).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let mut chunk = client.upload(&[0; CHUNK_BYTES]).await;
    for n in 1..=(TAIL_BYTES / CHUNK_BYTES) as u8 {
        chunk = client.upload(&[n; CHUNK_BYTES]).await;
    }
    assert_eq!(client.download(chunk).await.0, Served::Chunk(chunk));
    a.stop().await.expect("stops cleanly");

    // Replace the packs with FIFOs, so that opening them blocks.
    let files = std::fs::read_dir(first.join("packs")).expect("reads").map(|entry| entry.expect("reads").path());
    let packs: Vec<PathBuf> = files.filter(|path| path.extension().is_none_or(|end| end != "redb")).collect();
    assert!(!packs.is_empty());
    let aside = |pack: &Path| fixture.dir.path().join(pack.file_name().expect("a name"));
    for pack in &packs {
        std::fs::rename(pack, aside(pack)).expect("moves away");
        let mode = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
        rustix::fs::mknodat(rustix::fs::CWD, pack, rustix::fs::FileType::Fifo, mode, 0).expect("makes a pipe");
    }
    let a = run(&first).await;
    b.stop().await.expect("stops cleanly");
    let _b = run(&second).await;
    assert_eq!(fixture.active_server().await, fixture.id(&first));
    let served = async {
        let again = Duration::from_secs(2);
        while tokio::time::timeout(again, client.download(chunk)).await.is_err() {}
    };
    tokio::time::timeout(WAIT, served).await.expect("the other one serves it");
    // The standby may serve a forwarded request before it takes over.
    fixture.until("the standby takes over", async |fixture| fixture.active_server().await == fixture.id(&second)).await;
    // Unblock the readers and restore the packs for their retry, so that the server can exit.
    for pack in &packs {
        let pipe = std::fs::OpenOptions::new().read(true).write(true).open(pack).expect("opens");
        std::fs::rename(aside(pack), pack).expect("moves back");
        drop(pipe);
    }
    let error = a.failed().await.to_string();
    assert!(error.contains("stopped so that a standby can take over"), "{error}");
}

/// Otherwise the server would count as a usable standby until its next checkpoint, a minute later (seed 61023047 of
/// `sim-many`).
#[kfs_macros::simulated_test]
async fn a_server_whose_packs_cannot_be_written_stops_though_nothing_more_comes() {
    let (fixture, disk) = (Fixture::new(), FaultyDisk::default());
    let before = fixture.run(fixture.data()).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    before.stop().await.expect("no checkpoint is due any more");

    let config = ServerConfig { disk: disk.disk(), ..ServerConfig::new(fixture.data()) };
    let server = TestServer::start(config, Arc::new(fixture.log.clone())).expect("starts");
    server.ready().await.expect("becomes ready");
    let has_opened = async |fixture: &Fixture| {
        let servers = fixture.servers().await;
        servers[0].partitions.last().is_some_and(|last| last.checkpointed == last.applied)
    };
    fixture.until("its opening is on disk", has_opened).await;
    for _ in 1..PACK_BYTES / CHUNK_BYTES {
        let chunk = client.upload(&[7; CHUNK_BYTES]).await;
        assert_eq!(client.download(chunk).await.0, Served::Chunk(chunk));
    }
    disk.set(true);
    client.upload(&[7; CHUNK_BYTES]).await;
    let error = server.failed().await;
    assert!(matches!(error, ServerError::Packs(_)), "{error}");
}
