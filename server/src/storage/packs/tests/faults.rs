//! Write failures: unwritten content never counts as durable, and a restart resumes the ingest.

use super::garbage::{filled, free};
use super::*;
use crate::storage::disk::full::FaultyDisk;
use crate::storage::packs::buffers::JobKind;
use std::time::Duration;

fn ingest_range(packs: &Packs, from: u64, to: u64, bytes: usize) -> Result<(), PackError> {
    for offset in from..to {
        packs.ingest(3, at(offset + 1), Some(as_upload(&chunk(offset, bytes))))?;
    }
    packs.flush()
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_that_cannot_be_written_stop_the_packs() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let place = dir.path().join("objects");
    std::fs::create_dir(&place).expect("a directory");
    let objects = object_store::local::LocalFileSystem::new_with_prefix(&place).expect("a store");
    let disk = Disk { objects: Some(Arc::new(objects)), ..Disk::default() };
    let open = || Packs::open(dir.path(), CLUSTER, &disk, tokio::runtime::Handle::current()).expect("opens");

    let packs = open();
    ingest_range(&packs, 0, 2, TAIL_BYTES).expect("kept");
    // Simulate a lost disk. Even root cannot create files below a regular file.
    std::fs::rename(&place, dir.path().join("away")).expect("renames");
    std::fs::write(&place, "").expect("writes");
    assert!(matches!(ingest_range(&packs, 2, 4, TAIL_BYTES), Err(PackError::Write { .. })));
    assert!(packs.keep(chunk(9, 10).0, chunk(9, 10).1).is_err(), "nothing is taken any more");
    drop(packs);

    std::fs::remove_file(&place).expect("removes");
    std::fs::rename(dir.path().join("away"), &place).expect("renames");
    let packs = open();
    assert_eq!(packs.ingested().expect("reads")[&3], at(2));
    ingest_range(&packs, 2, 4, TAIL_BYTES).expect("kept");
    drop(packs);
    let names: Vec<_> = (0..4).map(|offset| chunk(offset, TAIL_BYTES).0).collect();
    let report = check(dir.path(), CLUSTER, &disk, &names).expect("checks");
    assert_eq!((report.violations.told, report.chunks), (Vec::new(), 4));
}

/// A later rewrite can still reclaim the space.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_rewrite_is_not_fatal() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let [place, away] = ["objects", "away"].map(|name| dir.path().join(name));
    std::fs::create_dir(&place).expect("a directory");
    let objects = object_store::local::LocalFileSystem::new_with_prefix(&place).expect("a store");
    let disk = Disk { objects: Some(Arc::new(objects)), ..Disk::default() };
    let open = || Packs::open(dir.path(), CLUSTER, &disk, tokio::runtime::Handle::current()).expect("opens");
    let packs = open();
    let chunks = filled(&packs);
    free(&packs, &chunks[..6], 40);
    let sparse = packs.sparse().await.expect("reads").expect("is mostly unused");
    std::fs::rename(&place, &away).expect("renames");
    std::fs::write(&place, "").expect("writes");
    packs.rewrite(sparse).expect("goes on");
    packs.keep(chunk(9, 10).0, chunk(9, 10).1).expect("kept");
    packs.flush().expect("flushed");

    std::fs::remove_file(&place).expect("removes");
    std::fs::rename(&away, &place).expect("renames");
    assert!(packs.sparse().await.expect("reads").is_none(), "not so soon");
    drop(packs);
    let packs = open();
    let sparse = packs.sparse().await.expect("reads").expect("is still mostly unused");
    assert_eq!(packs.rewrite(sparse).expect("writes").packs, 1);
    assert_eq!(packs.read(&chunks[7].0).await.expect("reads"), Some(chunks[7].1.clone()));
    assert!(packs.sparse().await.expect("reads").is_none());
}

/// A panic would poison a lock that other threads need to see the failure.
#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_the_index_becomes_an_error() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let packs = open(dir.path());
    let read = packs.shared.index.run("read", || -> Result<(), redb::Error> { panic!("a damaged page") });
    assert!(read.expect_err("an error").to_string().contains("a damaged page"));
}

#[test]
fn uploads_do_not_starve_index_tasks() {
    let (mut buffers, mut count) = (Buffers::default(), 0);
    let mut come = |buffers: &mut Buffers| {
        count += 1;
        buffers.add(chunk(count, 0).0, Bytes::from(vec![0; PACK_BYTES]));
    };
    buffers.queue_task(IndexTask::Delete);
    for _ in 0..2 {
        come(&mut buffers);
        let pack = buffers.next().expect("there is enough");
        assert!(matches!(pack.kind, JobKind::Pack(_)));
        come(&mut buffers);
        buffers.done(pack, Ok(()));
        let task = buffers.next().expect("it waits");
        assert!(matches!(task.kind, JobKind::IndexTask(IndexTask::Delete)));
        buffers.done(task, Ok(()));
        buffers.queue_task(IndexTask::Delete);
        let pack = buffers.next().expect("there is enough");
        buffers.done(pack, Ok(()));
        let task = buffers.next().expect("it waits");
        buffers.done(task, Ok(()));
        buffers.queue_task(IndexTask::Delete);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_that_cannot_be_written_stops_the_packs() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let full = FaultyDisk::default();
    let open = || Packs::open(dir.path(), CLUSTER, &full.disk(), tokio::runtime::Handle::current()).expect("opens");
    let mut packs = open();
    ingest_range(&packs, 0, 2, 100).expect("kept");
    // A small flush is staged in the index, and a large one becomes a pack. Both write to the index.
    for bytes in [100, TAIL_BYTES] {
        full.set(true);
        assert!(matches!(ingest_range(&packs, 2, 4, bytes), Err(PackError::Index { .. })));
        assert!(packs.flush().is_err());
        drop(packs);
        full.set(false);
        packs = open();
        assert_eq!(packs.ingested().expect("reads")[&3], at(2));
        assert_eq!(packs.read(&chunk(2, bytes).0).await.expect("reads"), None);
    }
    ingest_range(&packs, 2, 4, TAIL_BYTES).expect("kept");
    drop(packs);
    let names: Vec<_> = (0..4).map(|offset| chunk(offset, if offset < 2 { 100 } else { TAIL_BYTES }).0).collect();
    let report = check(dir.path(), CLUSTER, &Disk::default(), &names).expect("checks");
    assert_eq!(report.violations.told, Vec::<String>::new());
}

/// Otherwise the server could not stop until the wait timed out.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_failure_wakes_tasks_that_wait_for_ingest() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let full = FaultyDisk::default();
    let packs = Packs::open(dir.path(), CLUSTER, &full.disk(), tokio::runtime::Handle::current()).expect("opens");
    let packs = Arc::new(packs);
    let waits = tokio::spawn({
        let packs = packs.clone();
        async move { while let Ok(false) = packs.ingested_before(3, Epoch(1), 9).await {} }
    });
    full.set(true);
    assert!(ingest_range(&packs, 0, 2, TAIL_BYTES).is_err());
    tokio::time::timeout(Duration::from_secs(10), waits).await.expect("at once").expect("no panic");
}
