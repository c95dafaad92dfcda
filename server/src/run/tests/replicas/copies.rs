//! Copying between servers: resumed state copies, repairs and backups.

use super::super::content::{
    collect, file, first_pack, flip_a_bit, flip_a_bit_in, maintenance, reference, upload_one_pack,
};
use super::*;
use crate::backup::manifest::Manifest;
use crate::backup::restore::Restore;
use crate::backup::{Backup, progress};
use crate::storage::packs::PACK_BYTES;
use std::fs;
use tokio::sync::Notify;

async fn new_client(fixture: &Fixture) -> Client {
    fixture.add_user("ann", b"secret").await;
    Client::open(&fixture.log, "ann", b"secret").await
}

/// Two servers with one pack each, whose chunks Kafka no longer has.
async fn trimmed_pair(fixture: &Fixture) -> ([TestServer; 2], Client, Vec<(ChunkName, Vec<u8>)>) {
    let servers = [fixture.run(fixture.data()).await, fixture.run(fixture.joined(2)).await];
    let mut client = new_client(fixture).await;
    let chunks = upload_one_pack(&mut client).await;
    let (last, _) = chunks.last().unwrap();
    for server in &servers {
        server.packs.read_when_there(last).await.unwrap();
        server.packs.flush().unwrap();
    }
    fixture.log.trim(Topic::Chunks, last.partition, last.offset + 1).unwrap();
    (servers, client, chunks)
}

async fn back_up(fixture: &Fixture, dir: &Path, log: impl Log) -> Manifest {
    let backup = Backup::open(dir, &fixture.data(), None, Arc::new(log)).unwrap();
    backup.run(None, &Arc::new(progress::Progress::new())).await.unwrap()
}

#[kfs_macros::simulated_test]
async fn an_interrupted_bootstrap_fetches_only_missing_and_damaged_chunks() {
    const PER_PACK: u64 = (PACK_BYTES / CHUNK_BYTES) as u64;
    const REST: u64 = 10;
    let fixture = Fixture::new();
    let _server = fixture.start().await;
    let mut client = new_client(&fixture).await;
    let ino = file(&mut client).await;
    for n in 0..PER_PACK + REST {
        let name = client.upload(&vec![n as u8; CHUNK_BYTES]).await;
        assert!(client.call(reference(ino, n * 1000, name)).await.result.is_ok());
    }
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());

    let (config, interrupt) = (ServerConfig::new(fixture.joined(2)), Notify::new());
    let watch = |stats: &CopyStats| {
        if stats.chunks > PER_PACK {
            interrupt.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = interrupt.notified() => {}
        stats = take(&config, Arc::new(fixture.log.clone()), tokio::runtime::Handle::current(), watch) => panic!("{stats:?}"),
    }
    flip_a_bit_in(&config.data);
    let stats = fixture.bootstrap(&config.data).await.unwrap();
    assert_eq!((stats.chunks, stats.left_out, stats.bytes / CHUNK_BYTES as u64), (PER_PACK + REST, 0, REST + 1));
}

#[kfs_macros::simulated_test]
async fn a_reader_waits_while_a_lost_pack_is_repaired_from_the_standby() {
    let fixture = Fixture::new();
    let ([active, _standby], mut client, chunks) = trimmed_pair(&fixture).await;
    flip_a_bit_in(&fixture.joined(2));
    fs::remove_file(first_pack(&fixture)).unwrap();
    let maintenance = maintenance(&fixture, &active);
    let mut download = async |name: ChunkName| {
        for _ in 0..60 {
            match tokio::time::timeout(Duration::from_millis(500), client.download(name)).await {
                Ok(reply) => return reply,
                Err(_) => maintenance.repair_damaged().await.unwrap(),
            }
        }
        panic!("no reply for {name}");
    };
    for (name, content) in &chunks[1..] {
        assert!(download(*name).await == (Served::Chunk(*name), content.clone().into()), "{name}");
    }
    let (first, _) = chunks[0];
    assert_eq!(download(first).await.0, Served::Missing(first), "both copies are damaged");
    flip_a_bit_in(&fixture.joined(2));
    let is_repaired =
        async |_: &Fixture| maintenance.repair_damaged().await.is_ok() && active.packs.read(&first).await.is_ok();
    fixture.until("a later attempt repairs it", is_repaired).await;
    active.packs.flush().unwrap();
}

#[kfs_macros::simulated_test]
async fn a_backup_reports_damage_only_if_no_server_has_the_chunk() {
    let fixture = Fixture::new();
    let (_servers, ..) = trimmed_pair(&fixture).await;
    flip_a_bit(&fixture);
    flip_a_bit_in(&fixture.joined(2));
    let damage = back_up(&fixture, &fixture.dir.path().join("damaged"), fixture.log.clone()).await.damage.unwrap();
    assert!(damage.starts_with("1 problems") && damage.contains("missing"), "{damage}");
    // The standby, which serves the state copy, stays damaged.
    flip_a_bit(&fixture);
    assert_eq!(back_up(&fixture, &fixture.dir.path().join("whole"), fixture.log.clone()).await.damage, None);
    flip_a_bit_in(&fixture.joined(2));
}

#[kfs_macros::simulated_test]
async fn a_backup_is_whole_although_its_source_drops_chunks_during_the_copy() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    let mut client = new_client(&fixture).await;
    let (ino, old) = (file(&mut client).await, client.upload(&[7; 100_000]).await);
    assert!(client.call(reference(ino, 0, old)).await.result.is_ok());
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());

    // The copy pauses once the source holds a checkpoint that references the old chunk.
    let (dir, (resume, resumed)) = (fixture.dir.path().join("backup"), watch::channel(false));
    let has_begun = dir.join("snapshot");
    let paused = Altered::new(Arc::new(fixture.log.clone())).appends(move |log, topic, partition, value| {
        let (appended, must_wait, mut resumed) =
            (log.append(topic, partition, value), has_begun.exists(), resumed.clone());
        Box::pin(async move {
            drop(resumed.wait_for(|resumed| *resumed || !must_wait).await);
            appended.await
        })
    });
    let (manifest, new) = tokio::join!(back_up(&fixture, &dir, paused), async {
        fixture.until("the copy begins", async |_| dir.join("snapshot").exists()).await;
        assert!(Backup::open(&dir, &fixture.data(), None, Arc::new(fixture.log.clone())).is_err(), "it is locked");
        let new = client.upload(&[8; 100_000]).await;
        assert!(client.call(reference(ino, 0, new)).await.result.is_ok());
        fixture.until("the old chunk is dropped", async |_| collect(&server) == 1).await;
        resume.send_replace(true);
        new
    });
    assert_eq!((&manifest.damage, fixture.servers().await.len()), (&None, 1));

    let (data, progress) = (fixture.dir.path().join("restored"), progress::Progress::new());
    Restore { data: &data, objects: None, progress: &progress }.copy_backup(&dir, &manifest, false).unwrap();
    let restored = TestServer::start(ServerConfig::embedded(data), Arc::new(stamping_log())).unwrap();
    restored.ready().await.unwrap();
    assert!(restored.packs.read(&old).await.unwrap().is_none() && restored.packs.read(&new).await.unwrap().is_some());
}

#[kfs_macros::simulated_test]
async fn a_bootstrap_batches_pages_on_a_reserved_partition_and_survives_a_lost_one() {
    let fixture = Fixture::new();
    let _server = fixture.start().await;
    let mut client = new_client(&fixture).await;
    let ino = file(&mut client).await;
    for n in 0..24u64 {
        let name = client.upload(&vec![n as u8; CHUNK_BYTES]).await;
        assert!(client.call(reference(ino, n * 1000, name)).await.result.is_ok());
    }
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    let lossy = Altered::new(Arc::new(fixture.log.clone())).reads(|log, starts| {
        let mut consumer = log.read_from(starts)?;
        let [(Topic::Bulk, ..)] = starts else { return Ok(consumer) };
        let (sender, records) = tokio::sync::mpsc::channel(1);
        tokio::spawn(async move {
            let mut pages = 0;
            while let Some(Ok(record)) = consumer.next().await {
                pages += u32::from(record.value.len() > CHUNK_BYTES);
                if pages != 6 {
                    let _ = sender.send(Ok(record)).await;
                }
            }
        });
        Ok(Consumer::queue(records))
    });
    let config = ServerConfig::new(fixture.joined(2));
    let stats = take(&config, Arc::new(lossy), tokio::runtime::Handle::current(), |_| ()).await.unwrap();
    assert_eq!((stats.chunks, stats.left_out), (24, 0));
    let reserved = (60..64).flat_map(|partition| fixture.log.records(Topic::Bulk, partition));
    let pages = reserved.filter(|record| record.value.len() > CHUNK_BYTES);
    let mut requests: Vec<u64> = pages.map(|page| Frame::parse(page.value).unwrap().header().number).collect();
    requests.dedup();
    assert!((1..20).contains(&requests.len()), "{requests:?}");
}

#[kfs_macros::simulated_test]
async fn an_unreferenced_upload_is_copied_once_and_kept_while_the_source_has_it() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    let mut client = new_client(&fixture).await;
    let chunk = client.upload(&[7; CHUNK_BYTES]).await;
    server.packs.read_when_there(&chunk).await.unwrap();
    let ino = file(&mut client).await;
    assert!(client.call(Op::Session(SessionOp::Sync)).await.result.is_ok());
    let copy = fixture.joined(2);
    for transferred in [1, 0, 0] {
        let stats = fixture.bootstrap(&copy).await.unwrap();
        assert_eq!((stats.chunks, stats.bytes / CHUNK_BYTES as u64), (1, transferred));
    }

    let other = client.upload(&[8; 100_000]).await;
    for name in [chunk, other] {
        assert!(client.call(reference(ino, 0, name)).await.result.is_ok());
    }
    let purge = proto::message::Extension::History(proto::message::HistoryRequest::Purge { before: None });
    let request = Request::bare(Acked::default(), Time::from_millis(0), proto::message::Extension::CARRIER);
    client.number += 1;
    client
        .append(Kind::Request, Topic::Requests, client.number, &proto::message::Envelope::new(request, purge), &[])
        .await;
    fixture.until("the source drops it", async |_| collect(&server) == 1).await;
    fixture.bootstrap(&copy).await.unwrap();
    let cluster = Identity::read(&copy, None).unwrap().cluster_key.id();
    let packs =
        Packs::open(&copy.join("packs"), cluster.0, &Disk::default(), tokio::runtime::Handle::current()).unwrap();
    assert!(packs.read(&chunk).await.unwrap().is_none());
}
