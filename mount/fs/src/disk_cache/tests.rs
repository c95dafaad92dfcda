//! Tests of the disk cache's persistence, integrity and size limits.

use super::*;
use proto::log::Topic;
use proto::{Epoch, SessionId};

const WAIT: Duration = Duration::from_secs(30);

fn config(dir: &Path, max_bytes: u64) -> DiskCacheConfig {
    DiskCacheConfig { dir: dir.join("cache"), max_bytes }
}

/// A cache without a free-space limit, because the test machine's disk may be nearly full.
fn disk_cache(dir: &Path, max_bytes: u64) -> DiskCache {
    DiskCache::with_free_space_divisor(&config(dir, max_bytes), u64::MAX).expect("starts")
}

/// Some content and its name.
fn chunk(number: u32, len: usize) -> (ChunkName, Bytes) {
    let content: Bytes = number.to_le_bytes().into_iter().cycle().take(len).collect();
    let hash = *blake3::hash(&content).as_bytes();
    let (epoch, session) = (Epoch(1), SessionId::default());
    (ChunkName { topic: Topic::Chunks, epoch, partition: 0, offset: 0, index: 0, session, hash }, content)
}

/// Queues chunks and waits until they are written.
async fn put(disk_cache: &DiskCache, chunks: &[(ChunkName, Bytes)]) {
    for (name, content) in chunks {
        disk_cache.put(name, content);
    }
    let (last, _) = chunks.last().expect("there is one");
    let written = async {
        while !disk_cache.cache_dir.path(&last.hash).exists() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(WAIT, written).await.expect("is written");
}

fn bytes_in(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).expect("is a directory").map(|entry| entry.expect("is there"));
    entries
        .map(|entry| if entry.path().is_dir() { bytes_in(&entry.path()) } else { entry.metadata().unwrap().len() })
        .sum()
}

#[tokio::test]
async fn later_and_concurrent_mounts_find_cached_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = (disk_cache(dir.path(), 1 << 30), disk_cache(dir.path(), 1 << 30));
    let chunks: Vec<_> = [1, 4096, 500_000].iter().map(|len| chunk(7, *len)).collect();
    assert_eq!(one.get(&chunks[0].0).await, None);
    put(&one, &chunks).await;
    drop(one);
    let three = disk_cache(dir.path(), 1 << 30);
    for disk_cache in [&two, &three] {
        for (name, content) in &chunks {
            assert_eq!(disk_cache.get(name).await.as_ref(), Some(content));
        }
        assert_eq!(disk_cache.seen(&[chunks[0].0, chunk(8, 1).0]).await, [true, false]);
        assert_eq!((disk_cache.status().hits, disk_cache.status().misses), (3, 0));
    }
}

#[tokio::test]
async fn damaged_chunks_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let disk_cache = disk_cache(dir.path(), 1 << 30);
    let chunks: Vec<_> = (0..3).map(|number| chunk(number, 5000)).collect();
    put(&disk_cache, &chunks).await;
    let path = |number: usize| disk_cache.cache_dir.path(&chunks[number].0.hash);
    fs::write(path(0), b"short").unwrap();
    fs::write(path(1), vec![0; SEALED_MAX_BYTES * 3]).unwrap();
    for (number, (name, content)) in chunks.iter().enumerate() {
        let expected = (number == 2).then_some(content);
        assert_eq!(disk_cache.get(name).await.as_ref(), expected);
        assert_eq!(path(number).exists(), number == 2);
    }
    put(&disk_cache, &chunks[..2]).await;
    assert_eq!(disk_cache.get(&chunks[0].0).await.as_ref(), Some(&chunks[0].1), "it can be kept again");
}

#[tokio::test]
async fn eviction_keeps_the_limit_and_recently_used_chunks() {
    const MAX: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let foreign = ["notes.txt", "kfs-content/notes.txt", "kfs-content/etc/notes.txt", "kfs-content/ab/notes.txt"];
    let foreign = foreign.map(|name| dir.path().join("cache").join(name));
    let caches = [0, 1].map(|_| disk_cache(dir.path(), MAX));
    for file in &foreign {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, b"not ours").unwrap();
    }
    let used = chunk(1_000_000, 32_768);
    put(&caches[0], std::slice::from_ref(&used)).await;
    for number in 0..200 {
        let old = SystemTime::now() - TOUCH_INTERVAL * 3;
        let one = chunk(number, 32_768);
        put(&caches[number as usize % 2], std::slice::from_ref(&one)).await;
        File::open(caches[0].cache_dir.path(&one.0.hash))
            .unwrap()
            .set_modified(old + Duration::from_secs(number.into()))
            .unwrap();
        assert!(bytes_in(&caches[0].cache_dir.dir) <= MAX + 2 * (MAX / 16 + 32_768), "after {number}");
    }
    assert_eq!(caches[1].get(&used.0).await, Some(used.1), "the most recently used chunk stays");
    assert_eq!(caches[1].get(&chunk(0, 32_768).0).await, None);
    assert_eq!(caches[1].get(&chunk(199, 32_768).0).await, Some(chunk(199, 32_768).1));
    assert!(foreign.iter().all(|file| file.exists()));
}

#[tokio::test]
async fn eviction_works_after_the_lock_file_was_removed() {
    const MAX: u64 = 1 << 18;
    let dir = tempfile::tempdir().unwrap();
    let disk_cache = disk_cache(dir.path(), MAX);
    fs::remove_file(disk_cache.cache_dir.dir.join("lock")).unwrap();
    for number in 0..20 {
        put(&disk_cache, &[chunk(number, 32_768)]).await;
    }
    assert!(bytes_in(&disk_cache.cache_dir.dir) <= MAX + 32_768);
}

#[tokio::test]
async fn the_cache_shrinks_on_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let chunks: Vec<_> = (0..16).map(|number| chunk(number, 4096)).collect();
    let plenty = disk_cache(dir.path(), 1 << 30);
    put(&plenty, &chunks).await;
    let count = || chunks.iter().filter(|(name, _)| plenty.cache_dir.path(&name.hash).exists()).count();
    assert_eq!(count(), 16);
    // With a divisor of 1, the disk always counts as full.
    let why =
        expect_store_failure(&DiskCache::with_free_space_divisor(&config(dir.path(), 1 << 30), 1).unwrap(), || {})
            .await;
    assert_eq!(why, "less than 1/1 of the disk is free");
    assert!((8..16).contains(&count()), "{}", count());
}

#[tokio::test]
async fn a_directory_that_cannot_be_used_is_named_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cache"), b"a file").unwrap();
    let error = DiskCache::start(&config(dir.path(), MAX_CHUNKS as u64)).expect_err("it is a file").to_string();
    assert!(error.contains("/cache: ") && error.contains("cache_dir="), "{error}");
    fs::remove_file(dir.path().join("cache")).unwrap();
    // Rename instead of deleting, because the writer thread may be creating the lock file.
    expect_store_failure(&disk_cache(dir.path(), 1 << 30), || {
        fs::rename(dir.path().join("cache"), dir.path().join("gone")).unwrap()
    })
    .await;
}

/// Asserts that storing a chunk fails, and returns the reported reason.
async fn expect_store_failure(disk_cache: &DiskCache, before: impl FnOnce()) -> String {
    before();
    let (name, content) = chunk(1, 10);
    disk_cache.put(&name, &content);
    let failed = async {
        loop {
            if let Some(why) = disk_cache.status().broken {
                return why;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let why = tokio::time::timeout(WAIT, failed).await.expect("the failure is reported");
    assert_eq!(disk_cache.get(&name).await, None);
    why
}

#[tokio::test]
async fn seeded_damage_to_a_cached_chunk_is_a_miss() {
    let dir = tempfile::tempdir().unwrap();
    let (disk_cache, (name, content)) = (disk_cache(dir.path(), 1 << 30), chunk(7, 5000));
    disk_cache.store(&name, content).await.unwrap();
    let path = disk_cache.cache_dir.path(&name.hash);
    kfs_support::damage::for_each(&path, 50, |_| {
        assert!(disk_cache.cache_dir.read(&name.hash).is_none() && !path.exists())
    });
    assert!(disk_cache.cache_dir.read(&name.hash).is_some());
}
