//! The cost of small reads at random places in a file that exceeds the cache.

use super::{CHUNK, cost};
use crate::content::make;
use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::{CreateHow, Fs};
use proto::log::Topic;
use std::ops::Range;

const SIZE: u64 = 32 << 20;
const PAGE: u64 = 4096;

struct Large {
    cluster: TestCluster,
    ino: u64,
    content: Vec<u8>,
}

impl Large {
    /// Each byte has only the random bits of `mask`.
    async fn write(mask: u8) -> Large {
        let mut content = vec![0; SIZE as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut content);
        content.iter_mut().for_each(|byte| *byte &= mask);
        let cluster = TestCluster::with_durable_log().await;
        let fs = cluster.fs().await;
        let (ino, handle) = make(&fs, "large", CreateHow::default()).await;
        for (index, chunk) in (0..).zip(content.chunks(CHUNK as usize)) {
            fs.files().write(handle, index * CHUNK, chunk, &wait_limit()).await.expect("writes");
        }
        fs.files().fsync(handle, &wait_limit()).await.expect("syncs");
        fs.files().release(handle).expect("closes");
        Large { cluster, ino, content }
    }

    async fn open(&self, cache_bytes: u64) -> (Fs, u64) {
        let fs = self.cluster.fs_with(|config| config.cache_bytes = cache_bytes as usize).await;
        let handle = fs.files().open(self.ino, false, &wait_limit()).await.expect("opens").handle;
        (fs, handle)
    }

    /// Reads a page at each offset. Returns the KiB and the requests that this took per page.
    async fn read(&self, (fs, handle): &(Fs, u64), offsets: Vec<u64>) -> (f64, f64) {
        let before = self.cluster.bytes_in(Topic::Bulk);
        let reads = async {
            for &offset in &offsets {
                let page = fs.files().read(*handle, offset, PAGE as u32, &wait_limit()).await.expect("reads");
                assert!(page == self.content[offset as usize..][..PAGE as usize], "at {offset}");
            }
        };
        let (requests, pages) = (cost(fs, reads).await.1.reads, offsets.len() as f64);
        ((self.cluster.bytes_in(Topic::Bulk) - before) as f64 / 1024.0 / pages, requests as f64 / pages)
    }
}

/// Far apart and at uneven distances, so that nothing is prefetched. Some pages cross a chunk's end.
fn scattered(steps: Range<u64>) -> Vec<u64> {
    let within = |step: u64| if step % 16 == 5 { CHUNK - 100 } else { step * step * 5003 % (CHUNK - PAGE) };
    steps.map(|step| (step + 1) * 23 % 63 * CHUNK + within(step)).collect()
}

#[kfs_macros::simulated_test]
async fn a_random_read_downloads_a_few_blocks() {
    // Raw and compressed content, with the KiB per read in new chunks and in those that were read before.
    for (mask, first_kib, later_kib) in [(0xff, 24.0, 16.0), (0x07, 64.0, 40.0)] {
        let file = Large::write(mask).await;
        let reader = file.open(SIZE / 4).await;
        let (first, later) = (file.read(&reader, scattered(0..63)).await, file.read(&reader, scattered(63..126)).await);
        assert!(first.0 <= first_kib && later.0 <= later_kib && later.1 <= 1.1, "{mask}: {first:?}, then {later:?}");
        assert!(first.1 <= 1.15, "{mask}: {first:?}");
    }
}

#[kfs_macros::simulated_test]
async fn hot_chunks_and_files_that_fit_are_cached_whole() {
    let file = Large::write(0xff).await;
    let hot = || Vec::from_iter((0..16).map(|step| (10 + step % 2 * 20) * CHUNK + step * PAGE));
    for (cache_bytes, offsets) in [(SIZE / 4, hot()), (2 * SIZE, scattered(0..8))] {
        let reader = file.open(cache_bytes).await;
        assert!(file.read(&reader, offsets.clone()).await.0 > 0.0);
        assert_eq!(file.read(&reader, offsets).await, (0.0, 0.0), "with a cache of {cache_bytes} bytes");
    }
}

#[kfs_macros::simulated_test]
async fn two_interleaved_streams_download_their_chunks_about_once() {
    const READ: u64 = 128 << 10;
    const STREAM: u64 = 8 * CHUNK;
    let file = Large::write(0xff).await;
    let (fs, handle) = file.open(SIZE / 4).await;
    let before = file.cluster.bytes_in(Topic::Bulk);
    for offset in (0..STREAM).step_by(READ as usize).flat_map(|at| [10 * CHUNK + at, 40 * CHUNK + at]) {
        let data = fs.files().read(handle, offset, READ as u32, &wait_limit()).await.expect("reads");
        assert!(data == file.content[offset as usize..][..READ as usize], "at {offset}");
    }
    let overhead = (file.cluster.bytes_in(Topic::Bulk) - before) as f64 / (2 * STREAM) as f64;
    assert!(overhead < 1.5, "{overhead}");
}

#[kfs_macros::simulated_test]
async fn a_lost_partial_download_is_requested_again() {
    let file = Large::write(0xff).await;
    let (fs, held) = file.cluster.fs_held_with(Topic::Reads, |config| config.cache_bytes = SIZE as usize / 4).await;
    let handle = fs.files().open(file.ino, false, &wait_limit()).await.expect("opens").handle;
    let reader = (fs.clone(), handle);
    // A held record is never sent, because nobody awaits its append.
    held.send_replace(true);
    let requests = || fs.client().status().counters.reads;
    let before = requests();
    let release = async {
        assert!(super::bulk::reaches(before + 2, requests).await);
        held.send_replace(false);
    };
    let ((kib, _), ()) = tokio::join!(file.read(&reader, scattered(0..1)), release);
    assert!((4.0..64.0).contains(&kib), "{kib}");
}

#[kfs_macros::simulated_test]
async fn a_file_of_scattered_writes_is_downloaded_about_once_even_beyond_the_cache() {
    const PAGES: u64 = 4096;
    let content = kfs_support::random::Random::new(1).bytes((PAGES * PAGE) as usize);
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let (ino, handle) = make(&fs, "image", CreateHow::default()).await;
    for count in 1..=PAGES {
        // An odd factor visits each page once.
        let offset = count * 1237 % PAGES * PAGE;
        fs.files().write(handle, offset, &content[offset as usize..][..PAGE as usize], &wait_limit()).await.unwrap();
        // Small batches travel inside their requests.
        if count % if count <= PAGES / 2 { 16 } else { 128 } == 0 {
            fs.files().fsync(handle, &wait_limit()).await.expect("syncs");
        }
    }
    fs.files().release(handle).expect("closes");
    let file = Large { cluster, ino, content };
    for cache_bytes in [4 * PAGES * PAGE, PAGES * PAGE / 4] {
        let offsets = Vec::from_iter((0..PAGES).map(|page| page * PAGE));
        let (kib, _) = file.read(&file.open(cache_bytes).await, offsets).await;
        assert!(kib <= 6.0, "{kib} KiB for each page of 4 KiB, with a cache of {cache_bytes} bytes");
    }
}
