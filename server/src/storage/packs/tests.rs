//! Tests of storing, reading and damaging packs on a disk.

mod blocks;
mod bucket;
mod faults;
mod garbage;

use super::*;
use crate::storage::disk::Databases;
use crate::storage::disk::full::FaultyDisk;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use proto::SessionId;
use proto::log::Topic;

const CLUSTER: [u8; 16] = [7; 16];

fn chunk(offset: u64, bytes: usize) -> (ChunkName, Bytes) {
    let content: Bytes = (0..bytes).map(|i| (i as u64 ^ offset) as u8).collect();
    let hash = *blake3::hash(&content).as_bytes();
    let at = (Topic::Chunks, Epoch(1), 3);
    (
        ChunkName { topic: at.0, epoch: at.1, partition: at.2, offset, index: 0, session: SessionId([1; 16]), hash },
        content,
    )
}

fn open(dir: &Path) -> Packs {
    Packs::open(dir, CLUSTER, &Disk::default(), tokio::runtime::Handle::current()).expect("opens")
}

/// An ingest position at this offset of epoch 1.
fn at(next_offset: u64) -> IngestPosition {
    IngestPosition { epoch: Epoch(1), next_offset, last: Some([next_offset as u8; 32]) }
}

/// A chunk in the form that `Packs::ingest` takes.
fn as_upload((name, content): &(ChunkName, Bytes)) -> (NamespaceId, ChunkName, Bytes) {
    (NamespaceId(3), *name, content.clone())
}

/// In-memory storage without a writer thread, as in the simulator.
fn inline() -> Disk {
    struct Memory;
    impl Databases for Memory {
        fn exists(&self, _: &Path) -> bool {
            true
        }

        fn open(&self, _: &Path, cache_bytes: usize) -> Result<redb::Database, redb::DatabaseError> {
            let backend = redb::backends::InMemoryBackend::new();
            redb::Database::builder().set_cache_size(cache_bytes).create_with_backend(backend)
        }
    }
    let objects = Arc::new(object_store::memory::InMemory::new());
    Disk { databases: Arc::new(Memory), objects: Some(objects), inline: true }
}

fn packs_in(dir: &Path) -> usize {
    let names = std::fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").file_name());
    names.filter(|name| name.to_string_lossy().ends_with(".pack")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn flushed_content_survives_and_unflushed_does_not() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (small, large, lost) = (chunk(1, 10), chunk(2, TAIL_BYTES), chunk(3, 10));
    let packs = open(dir.path());
    packs.ingest(3, at(2), Some(as_upload(&small))).expect("kept");
    packs.flush().expect("flushed");
    assert_eq!(packs_in(dir.path()), 0, "little content waits in the index");
    packs.ingest(3, at(3), Some(as_upload(&large))).expect("kept");
    packs.flush().expect("flushed");
    assert_eq!(packs_in(dir.path()), 1);
    packs.ingest(3, at(4), Some(as_upload(&lost))).expect("kept");
    assert_eq!(packs.read(&lost.0).await.expect("reads"), Some(lost.1), "readable before it is flushed");
    drop(packs);

    let packs = open(dir.path());
    assert_eq!(packs.ingested().expect("reads"), BTreeMap::from([(3, at(3))]));
    assert_eq!(packs.read(&small.0).await.expect("reads"), Some(small.1));
    assert_eq!(packs.read(&large.0).await.expect("reads"), Some(large.1));
    assert_eq!(packs.read(&lost.0).await.expect("reads"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn partly_written_packs_are_deleted_at_startup() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let large = chunk(1, TAIL_BYTES);
    let packs = open(dir.path());
    packs.keep(large.0, large.1.clone()).expect("kept");
    packs.flush().expect("flushed");
    drop(packs);
    let unfinished = ["000000000001.pack#1", "000000000007.pack#12"].map(|name| dir.path().join(name));
    unfinished.iter().for_each(|path| std::fs::write(path, b"half").expect("writes"));
    let packs = open(dir.path());
    assert!(unfinished.iter().all(|path| !path.exists()));
    assert_eq!(packs.read(&large.0).await.expect("reads"), Some(large.1));
}

#[tokio::test(flavor = "multi_thread")]
async fn staged_chunks_survive_a_restart_and_join_a_pack_later() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (small, large) = (chunk(1, 10), chunk(2, TAIL_BYTES));
    let packs = open(dir.path());
    packs.keep(small.0, small.1.clone()).expect("kept");
    packs.flush().expect("flushed");
    drop(packs);

    let packs = open(dir.path());
    assert_eq!(packs.read(&small.0).await.expect("reads"), Some(small.1.clone()));
    packs.keep(small.0, small.1.clone()).expect("known already");
    packs.keep(large.0, large.1).expect("kept");
    packs.flush().expect("flushed");
    assert_eq!(packs.shared.index.staged().expect("reads"), []);
    assert_eq!(packs.read(&small.0).await.expect("reads"), Some(small.1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_staged_chunk_is_not_served() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ((damaged, _), whole) = (chunk(1, 10), chunk(2, 10));
    let packs = open(dir.path());
    packs.keep(damaged, Bytes::from_static(b"other bytes")).expect("kept");
    packs.keep(whole.0, whole.1.clone()).expect("kept");
    packs.flush().expect("flushed");
    drop(packs);

    let packs = open(dir.path());
    let read = packs.read(&damaged).await;
    assert!(matches!(read, Err(PackError::Damaged { .. })), "{read:?}");
    assert_eq!(packs.read(&whole.0).await.expect("reads"), Some(whole.1));
}

#[tokio::test(flavor = "multi_thread")]
async fn full_buffers_become_packs_by_themselves_and_memory_stays_bounded() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let packs = open(dir.path());
    let bytes = 512 << 10;
    let count = (3 * PACK_BYTES / bytes) as u64;
    let hashes: Vec<_> = (0..count)
        .map(|offset| {
            let (name, content) = chunk(offset, bytes);
            packs.ingest(3, at(offset + 1), Some(as_upload(&(name, content)))).expect("kept");
            let buffers = packs.shared.lock();
            assert!(buffers.filling_bytes() <= PACK_BYTES + bytes);
            name
        })
        .collect();
    packs.flush().expect("flushed");
    assert!(packs_in(dir.path()) >= 3);
    for name in hashes {
        assert!(packs.read(&name).await.expect("reads").is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_blocks_uploads_but_not_inline_chunks() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let slow = FaultyDisk::default();
    let packs = Packs::open(dir.path(), CLUSTER, &slow.disk(), tokio::runtime::Handle::current()).expect("opens");
    let packs = Arc::new(packs);
    // Grow the database file first, because growing it blocks readers.
    packs.ingest(3, at(1), Some(as_upload(&chunk(0, TAIL_BYTES)))).expect("kept");
    packs.flush().expect("flushed");
    let stuck = slow.block_syncs();
    // The writer takes the first of these, the other one fills the next buffer.
    for offset in 1..3 {
        packs.ingest(3, at(offset + 1), Some(as_upload(&chunk(offset, PACK_BYTES)))).expect("kept");
        while offset == 1 && packs.shared.lock().is_full() {
            std::thread::yield_now();
        }
    }
    let uploads = packs.clone();
    let upload = std::thread::spawn(move || uploads.ingest(3, at(4), Some(as_upload(&chunk(3, 10)))));
    for small in 100..200 {
        let (name, content) = chunk(small, 10);
        packs.keep(name, content).expect("kept");
    }
    assert!(!packs.has_ingested(3, Epoch(1), 4), "an upload waits");
    drop(stuck);
    upload.join().expect("no panic").expect("kept");
    packs.flush().expect("flushed");
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_noticed_when_read() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (name, content) = chunk(1, TAIL_BYTES);
    let packs = open(dir.path());
    packs.keep(name, content).expect("kept");
    packs.flush().expect("flushed");
    let path = dir.path().join(pack_path(1).as_ref());
    let mut bytes = std::fs::read(&path).expect("reads");
    bytes[1000] ^= 1;
    std::fs::write(&path, bytes).expect("writes");
    assert!(matches!(packs.read(&name).await, Err(PackError::Damaged { pack: 1, .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_waits_for_a_chunk_to_arrive() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let packs = Arc::new(open(dir.path()));
    let (name, content) = chunk(1, 10);
    let waiting = tokio::spawn({
        let packs = packs.clone();
        async move { packs.read_when_there(&name).await }
    });
    tokio::task::yield_now().await;
    packs.keep(name, content.clone()).expect("kept");
    assert_eq!(waiting.await.expect("runs").expect("reads"), content);
}

#[tokio::test]
async fn without_a_writer_the_caller_writes() {
    let disk = inline();
    let packs = Packs::open(Path::new("nowhere"), CLUSTER, &disk, tokio::runtime::Handle::current()).expect("opens");
    assert!(packs.writer.is_none());
    let bytes = 512 << 10;
    let count = (2 * PACK_BYTES / bytes) as u64;
    for offset in 0..count {
        packs.ingest(3, at(offset + 1), Some(as_upload(&chunk(offset, bytes)))).expect("kept");
    }
    packs.keep(chunk(count, 10).0, chunk(count, 10).1).expect("kept");
    packs.flush().expect("flushed");
    assert_eq!(packs.ingested().expect("reads"), BTreeMap::from([(3, at(count))]));
    for offset in 0..count {
        let (name, content) = chunk(offset, bytes);
        assert_eq!(packs.read(&name).await.expect("reads"), Some(content));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_copy_keeps_only_the_local_chunks_that_it_needs() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let packs = open(dir.path());
    // Enough chunks for a pack, and two staged ones, of which one sorts first.
    let chunks: Vec<_> = (1..=20).map(|offset| chunk(offset, 300_000)).collect();
    chunks.iter().for_each(|one| packs.ingest(3, at(one.0.offset + 1), Some(as_upload(one))).expect("kept"));
    packs.flush().expect("written");
    let late = [chunk(0, 10), chunk(30, 10)];
    late.iter().for_each(|one| packs.keep(one.0, one.1.clone()).expect("kept"));
    packs.flush().expect("written");
    let offsets = |packs: &Packs, bytes| {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let (listed, end) = packs.list(after, bytes).expect("listed");
            after = listed.last().map(|(name, _)| *name);
            all.extend(listed.iter().map(|(name, _)| name.offset));
            if end {
                return all;
            }
        }
    };
    let all: Vec<u64> = (0..=20).chain([30]).collect();
    assert_eq!([1, 700_000, usize::MAX].map(|bytes| offsets(&packs, bytes)), [all.clone(), all.clone(), all]);
    drop(packs);

    let mut needed = NeededChunks::default();
    chunks.iter().chain(&late).filter(|(name, _)| name.offset % 3 == 0).for_each(|(name, _)| needed.add(name));
    let mut spare = SpareUploads::default();
    assert_eq!(spare.reuse(dir.path(), CLUSTER, &Disk::default(), &needed, None).expect("it is sound"), None);
    let packs = open(dir.path());
    spare.drop_unconfirmed(&packs).expect("dropped");
    assert_eq!(offsets(&packs, usize::MAX), [0, 3, 6, 9, 12, 15, 18, 30]);
    assert_eq!(packs.read(&chunks[2].0).await.expect("readable"), Some(chunks[2].1.clone()));
    assert!(packs.ingested().expect("readable").is_empty());
    drop(packs);

    std::fs::write(dir.path().join(INDEX_FILE), vec![7; 1 << 20]).expect("written");
    let error = spare.reuse(dir.path(), CLUSTER, &Disk::default(), &needed, None).err();
    assert!(matches!(error, Some(PackError::IndexDamaged { .. })), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_that_was_read_twice_is_served_from_memory() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (twice, once) = (chunk(1, 10), chunk(2, TAIL_BYTES));
    let packs = open(dir.path());
    for (name, content) in [&twice, &once] {
        packs.keep(*name, content.clone()).expect("kept");
    }
    packs.flush().expect("flushed");
    for name in [twice.0, once.0, twice.0] {
        packs.read(&name).await.expect("reads");
    }
    let pack = packs.shared.index.find(&once.0).expect("reads").expect("is packed").pack;
    packs.shared.objects.delete(&pack_path(pack)).await.expect("deletes");
    assert_eq!(packs.read(&twice.0).await.expect("reads"), Some(twice.1));
    assert!(packs.read(&once.0).await.is_err());
}

/// Otherwise no client could read later uploads, although another server has them.
#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_write_that_blocks_uploads_counts_as_a_hung_disk() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    // Slow down only the packs. A hung index blocks the apply loop too, so its missing heartbeats already cause a
    // failover.
    let slow = ThrottleConfig { wait_put_per_call: Duration::from_secs(3), ..ThrottleConfig::default() };
    let disk = Disk { objects: Some(Arc::new(ThrottledStore::new(InMemory::new(), slow))), ..Disk::default() };
    let packs = Packs::open(dir.path(), CLUSTER, &disk, tokio::runtime::Handle::current()).expect("opens");
    let chunks = [0, 1, 2].map(|offset| chunk(offset, PACK_BYTES));
    // A hang is reported only when a second check confirms it.
    let hangs_at = |at: Instant| packs.hangs_for(at).or(packs.hangs_for(at + Duration::from_secs(2))).is_some();
    std::thread::scope(|scope| {
        let begun = Instant::now();
        let ingests = scope.spawn(|| {
            for chunk in &chunks {
                packs.ingest(3, at(chunk.0.offset + 1), Some(as_upload(chunk))).expect("kept");
            }
        });
        loop {
            assert!(!ingests.is_finished(), "it is not seen");
            std::thread::sleep(Duration::from_millis(10));
            assert!(!hangs_at(begun + 2 * READ_TIMEOUT), "writing may take longer than reading");
            if hangs_at(Instant::now() + WRITE_TIMEOUT) {
                break;
            }
        }
    });
    assert!(!hangs_at(Instant::now() + WRITE_TIMEOUT));
}
